"""Finds the data keys of other jobs, for their signals and members (docs/how-to/encryption.md#data-keys).

An engine knows all jobs, so it is asked first. A job never changes its key, so the tables can stand in for an
engine that is away or too old, if they have the job. Only an engine knows which jobs a `signal` would reach.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog.client.sending.key_choice import AskEngine
from tidelog.log.port import LogUnavailable
from tidelog_events.commands import DescribeDataKeys
from tidelog_events.completion import data_key_of
from tidelog_events.errors import TidelogError
from tidelog_events.identity import NO_SEQUENCE, JobId, Partition
from tidelog_events.record import JobRecord
from tidelog_events.replies import DataKeysReply, JobDataKey, Result

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

OpenTables: TypeAlias = "Callable[[], Awaitable[Projection]]"

_ENGINE_SECONDS: Final = 1.0
"""How long a sender waits for an engine before it reads the tables."""
_TABLE_SECONDS: Final = 3.0


async def look_up_keys(
    ask_engine: AskEngine, open_tables: OpenTables | None, question: DescribeDataKeys, timeout: float
) -> DataKeysReply | None:
    """Returns and raises as `ask_engine`, unless the tables can answer in its place."""
    if open_tables is None or question.signal is not None:
        return await ask_engine(question, timeout)
    deadline, third = time.monotonic() + timeout, timeout / 3
    try:
        reply = await ask_engine(question, min(_ENGINE_SECONDS, third))
    except LogUnavailable:
        found = await _if_in_tables(open_tables, question, third)
        return found or await ask_engine(question, round(max(deadline - time.monotonic(), third), 2))
    return reply or await _if_in_tables(open_tables, question, third)


async def _if_in_tables(
    open_tables: OpenTables, question: DescribeDataKeys, timeout: float
) -> DataKeysReply | None:
    with suppress(TidelogError, TimeoutError):
        async with asyncio.timeout(min(_TABLE_SECONDS, timeout)):
            reply = await keys_in_tables((await open_tables()).job, question)
        if len(reply.jobs) == len(question.job_ids):
            return reply
    return None


async def keys_in_tables(
    read_job: Callable[[JobId], Awaitable[JobRecord | None]], question: DescribeDataKeys
) -> DataKeysReply:
    """The reply of an engine that knows only the jobs in the tables."""
    found = []
    for job_id in question.job_ids:
        if (job := await read_job(job_id)) is not None:
            key, name = data_key_of(job.payload) or (None, None)
            found.append(JobDataKey(job_id=job_id, key=key, data_key=name))
    return DataKeysReply(
        command_id=None,
        type=question.TYPE,
        result=Result.OK,
        partition=Partition(0),
        sequence=NO_SEQUENCE,
        jobs=tuple(found),
    )
