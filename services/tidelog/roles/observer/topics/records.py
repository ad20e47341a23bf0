"""Turns the end of a job into the records of a sink or a dead-letter topic. The harness does the same."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, TypeGuard, cast

from tidelog.encryption import DataKeyErased
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.topics import Sink
from tidelog.log.port import Record
from tidelog.observer.context import FindJob
from tidelog.topics.aliases import OutputAliases
from tidelog.topics.output_record import OutputRecord
from tidelog.topics.source_record import SourceRecord, StoredRecord
from tidelog.values.codec import ValueCodec
from tidelog_events.bounds import cut_text
from tidelog_events.errors import TidelogError
from tidelog_events.identity import OF_SOURCE
from tidelog_events.jsontext import NULL, loads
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

_CAUSE_BYTES: Final = 1_000
SKIP_ACTOR: Final = "dead-letter-topic"
"""Who has skipped a failed job, in the audit."""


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
        stored = None
        if has_source and sink.key is None:
            with suppress(DataKeyErased):
                stored = await stored_record(find_job, self._codec)
        if sink.records is not None:
            return _as_records(sink.records(loads(output), None if stored is None else stored.record))
        key = None if stored is None else stored.key
        if sink.key is not None and (chosen := sink.key(loads(output))) is not None:
            key = _as_bytes(str(chosen) if type(chosen) is int else chosen, "key")
        value = output if sink.encode is None else _as_bytes(sink.encode(loads(output)), "encode")
        return [OutputRecord(value, key=key)]


async def stored_record(find_job: FindJob, codec: ValueCodec) -> StoredRecord | None:
    """The record that a job was made of, if any.

    Raises:
        DataKeyErased: nobody may see the record any more.
        TidelogError: the job cannot be read.
    """
    if (found := await find_job()) is None:
        raise TidelogError("the log no longer has the job, so its record and its key are unknown")
    return StoredRecord.parse((await codec.decode_or_guard(found)).payload)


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
