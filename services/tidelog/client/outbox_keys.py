"""Encrypts a job for an outbox or for Django's table of tasks, whose senders need not reach the log."""

import time
from functools import partial
from typing import Final

from tidelog.client.building.newjob import NewJob, started_for
from tidelog.client.building.starter import Starter, current_starter
from tidelog.client.freshness import Writes
from tidelog.client.invalid import InvalidCommand
from tidelog.client.reading import ReadModel, Reads
from tidelog.client.sending.encoding import check_plain_jobs
from tidelog.client.sending.key_choice import KeyChooser, KeyRequest, key_at_hand
from tidelog.client.sending.key_lookup import keys_in_tables
from tidelog.encryption import Encryption
from tidelog.values.cipher import STORE_SECONDS
from tidelog_events.commands import DescribeDataKeys
from tidelog_events.replies import DataKeysReply

_PAUSES: Final = (0.05, 0.1, 0.25, 0.5, 1.0, 1.0, 2.0)
"""Between the lookups of a batch that the tables do not have yet, in seconds."""


def blocks_for_key(encryption: Encryption | None, job: NewJob) -> bool:
    """Whether `job_for_outbox` has to ask Postgres or the key store."""
    if encryption is None or job.is_encrypted:
        return False
    return key_at_hand(encryption, KeyRequest.of_job(job), current_starter()) is None


def job_for_outbox(encryption: Encryption | None, job: NewJob) -> NewJob:
    """As `encoded_jobs`, without a client and the store of large values. A second call changes nothing."""
    if (starter := current_starter()) is not None:
        job = started_for(job, starter.tag)
    if job.is_encrypted:
        return job
    if encryption is None:
        check_plain_jobs([job], starter)
        return job
    request = KeyRequest.of_job(job)
    if (key := key_at_hand(encryption, request, starter)) is None:
        return _encrypted_by_client(encryption, job, starter)
    if request.is_batch:
        encryption.batch_keys.note(job.job_id, key.id, key.data_key)
    return job.encrypted(key)


def _encrypted_by_client(encryption: Encryption, job: NewJob, starter: Starter | None) -> NewJob:
    if encryption.client is None:
        raise ValueError("data_key needs the encryption of an App, whose settings say where Postgres is")
    client = encryption.client(STORE_SECONDS)
    chooser = KeyChooser(client.codec.cipher, partial(_keys_in_tables, client.reads))
    if (batch_id := KeyRequest.of_job(job).batch_to_follow(starter)) is not None:
        pauses = iter(_PAUSES)
        while not client.wait_in_thread(chooser.knows_batch(batch_id, STORE_SECONDS), STORE_SECONDS):
            if (pause := next(pauses, None)) is None:
                raise _unknown_batch(batch_id)
            time.sleep(pause)
    jobs: list[NewJob] = client.wait_in_thread(
        chooser.encrypted([job], starter, STORE_SECONDS), STORE_SECONDS
    )
    return jobs[0]


async def _keys_in_tables(
    reads: Reads[ReadModel], question: DescribeDataKeys, timeout: float
) -> DataKeysReply:
    tables = await reads.showing(Writes.NONE, None, timeout)
    return await keys_in_tables(tables.job, question)


def _unknown_batch(batch_id: str) -> InvalidCommand:
    return InvalidCommand(
        "member_of",
        f"the tables do not have the batch {batch_id}, so its data key is unknown. If the batch exists, "
        "check that a projector runs, or pass the member's data_key, which may be False",
    )
