"""Turns a source's record into an enqueue, and the end of a job into records. The harness does the same."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b
from typing import Any, Final, TypeGuard, cast

from tidelog.client.building.ids import new_id
from tidelog.encryption import DataKeyErased
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.topics import Sink, Source
from tidelog.log.port import Record
from tidelog.observer.context import FindJob
from tidelog.topics.aliases import OutputAliases
from tidelog.topics.groups import group_id
from tidelog.topics.output_record import OutputRecord
from tidelog.topics.requests import SourceReplay
from tidelog.topics.source_record import SourceRecord, StoredRecord, payload_of
from tidelog.values.codec import ValueCodec
from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS, MAX_PAYLOAD_BYTES, cut_text
from tidelog_events.commands import Enqueue
from tidelog_events.errors import TidelogError
from tidelog_events.identity import OF_SOURCE, CommandId, JobId
from tidelog_events.jsontext import NULL, loads
from tidelog_events.specs import traceparent_in
from tidelog_events.transitions import (
    DeadLettered,
    JobEvent,
    LeaseExpired,
    Quarantined,
    Succeeded,
    Transition,
)
from tidelog_events.unset_fields import complete_text

_logger: Final = logging.getLogger("tidelog.observer")

_TOPIC_CHARS: Final = 50
"""How much of a topic's name fits into a job's key, beside the largest partition and offset."""
_CAUSE_BYTES: Final = 1_000
SKIP_ACTOR: Final = "dead-letter-topic"
"""Who has skipped a failed job, in the audit."""


def job_id_prefix(job: AnyJobDefinition, source: Source) -> str:
    """How the ids of a source's jobs begin. The partition follows."""
    return f"{job.queue}/{source.topic[:_TOPIC_CHARS]}:"


class SourceJobs:
    """Makes the jobs of one source.

    Args:
        topic_id: tells the topic from an earlier one with the same name.
        replays: the ranges of records that an operator runs again.
    """

    def __init__(
        self,
        job: AnyJobDefinition,
        source: Source,
        topic_id: str,
        codec: ValueCodec,
        replays: Iterable[SourceReplay] = (),
    ) -> None:
        own = (each for each in replays if (each.topic, each.topic_id) == (source.topic, topic_id))
        self._replays = sorted(own, reverse=True)
        self._job = job
        self._options: dict[str, Any] = job.job_type.options.constants
        self._source = source
        self._codec, self._key = codec, codec.key
        bound = codec.bound(MAX_PAYLOAD_BYTES)
        self._max_bytes = bound if self._key is None else self._key.capacity(bound)
        self._prefix = job_id_prefix(job, source)
        self._name = group_id("", job.wire_name)
        self._origin = f"{self._name} {source.topic} {topic_id}"

    def enqueue_of(self, record: Record) -> Enqueue:
        """The enqueue of a record. Each process gives it the same job id, however often it reads it."""
        tokens = (f" {each.token}" for each in self._replays if each.covers(record.partition, record.offset))
        replay = next(tokens, "")
        # The time tells two records at one offset apart, even if the brokers have no topic ids.
        digest = blake2b(f"{self._origin} {record.written_at}{replay}".encode(), digest_size=8).hexdigest()
        is_ordered = self._source.ordered and record.key is not None
        is_exact = self._source.dead_letter_topic is not None
        command = Enqueue(
            command_id=CommandId(new_id()),
            job_id=JobId(f"{self._prefix}{record.partition}:{record.offset}:{digest}"),
            wire_name=self._job.wire_name,
            payload=payload_of(
                record, self._max_bytes, is_json=self._source.decode is None, is_exact=is_exact
            ),
            order_key=self._order_key(record.key or b"") if is_ordered else None,
            trace_context=traceparent_in(record.headers),
            **self._options,
        )
        return self._codec.encrypt_command(command)

    def _order_key(self, key: bytes) -> str:
        """The order key for the key of a record.

        It includes the job type, so that a failed job does not stop the jobs of another type. Order keys are
        never encrypted, so an application with encryption gets a digest instead.
        """
        readable = f"{self._name}:{key.decode(errors='surrogateescape')}"
        if self._key is None and len(readable) <= MAX_CONTROL_KEY_CHARS and readable.isprintable():
            return readable
        return "#" + blake2b(b"%b:%b" % (self._name.encode(), key), digest_size=16).hexdigest()


class SinkOutputs:
    """Makes the records of one sink."""

    def __init__(self, job: AnyJobDefinition, sink: Sink, codec: ValueCodec) -> None:
        self._job = job
        self._sink = sink
        self._codec = codec
        self._aliases = OutputAliases(job.signature.result_schema)

    async def records_of(self, event: JobEvent, find_job: FindJob) -> list[OutputRecord]:
        """The records for an event of the job type. Only a success has any.

        Raises:
            Exception: what the sink's functions raise, or why the output or the job cannot be read.
        """
        sink = self._sink
        if not isinstance(event, Succeeded) or (event.output == NULL and sink.records is None):
            return []
        try:
            decoded = await self._codec.decode_or_guard(event)
            output = self._aliases.apply(bytes(complete_text(decoded.output)))
        except DataKeyErased:
            _logger.warning("The output of %s was erased, so %s does not get it.", event.job_id, sink.topic)
            return []
        # A newer release may have added a source.
        has_source = self._job.source is not None or OF_SOURCE.search(event.job_id)
        stored = await stored_record(find_job, self._codec) if has_source and sink.key is None else None
        if sink.records is not None:
            return _as_records(sink.records(loads(output), None if stored is None else stored.record))
        key = None if stored is None else stored.key
        if sink.key is not None and (chosen := sink.key(loads(output))) is not None:
            key = _as_bytes(str(chosen) if type(chosen) is int else chosen, "key")
        value = output if sink.encode is None else _as_bytes(sink.encode(loads(output)), "encode")
        return [OutputRecord(value, key=key)]


async def stored_record(find_job: FindJob, codec: ValueCodec) -> StoredRecord | None:
    """The record that a job was made of, if any. Raises `TidelogError` if the job cannot be read."""
    if (found := await find_job()) is None:
        raise TidelogError("the log no longer has the job, so its record and its key are unknown")
    try:
        return StoredRecord.parse((await codec.decode_or_guard(found)).payload)
    except DataKeyErased:  # the jobs of a source have no data key
        return None


def is_failure(event: Transition) -> TypeGuard[DeadLettered | Quarantined | LeaseExpired]:
    """Whether an event dead-letters or quarantines its job."""
    return isinstance(event, DeadLettered | Quarantined | LeaseExpired) and event.state.is_terminal


async def dead_letter_of(
    event: DeadLettered | Quarantined | LeaseExpired,
    stored: StoredRecord,
    fetch: Callable[[SourceRecord], Awaitable[Record | None]],
) -> OutputRecord:
    """The record of a failed job, with headers for its position and the cause.

    `fetch` reads it from its topic, if the job lacks a part of it. Raises `TidelogError` if that fails.
    """
    origin = stored.record
    if stored.is_whole:
        value = None if bytes(stored.value) == NULL else stored.data
        key, headers, timestamp = origin.key, origin.headers, stored.head.timestamp
    elif (record := await fetch(origin)) is not None and stored.is_made_of(record):
        value, key, headers, timestamp = record.value, record.key, record.headers, record.written_at
    else:
        raise TidelogError(f"the job lacks a part of {stored.position}, and the topic no longer has it")
    added = {
        "tidelog-topic": origin.topic,
        "tidelog-partition": str(origin.partition),
        "tidelog-offset": str(origin.offset),
        "tidelog-timestamp": str(timestamp),
        "tidelog-state": event.state.value,
        "tidelog-cause": cut_text(event.terminal_cause or "", _CAUSE_BYTES),
    }
    kept = [
        header for header in headers if header[0] not in added
    ]  # so a letter that fails again cannot grow
    return OutputRecord(value, key=key, headers=[*kept, *added.items()])


def _as_records(result: object) -> list[OutputRecord]:
    if result is None:
        return []
    is_single = isinstance(result, str | bytes | dict)
    records = list(result) if isinstance(result, Iterable) and not is_single else [result]
    for each in records:
        if not isinstance(each, OutputRecord):
            raise TypeError(f"the sink's `records` returned {type(each).__name__}, not OutputRecord")
    return cast("list[OutputRecord]", records)


def _as_bytes(result: object, function: str) -> bytes:
    if not isinstance(result, str | bytes | bytearray):
        raise TypeError(f"the sink's `{function}` returned {type(result).__name__}, not bytes or str")
    return result.encode() if isinstance(result, str) else bytes(result)
