"""Finds and reads the events of a period in a partition: for timelines, deploy checks and what-ifs."""

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from tidelog.inspection.lag import next_records, sequence_and_time
from tidelog.log.scan import event_in, scan
from tidelog.log.tail import bounds_of
from tidelog_events.identity import ALL_QUEUES
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    Cancelled,
    DeadLettered,
    Enqueued,
    JobEvent,
    Leased,
    LeaseExpired,
    Quarantined,
    RetryScheduled,
    Returned,
    Succeeded,
    Transition,
)

if TYPE_CHECKING:
    from tidelog.log.port import Log, Record, TopicPartition
    from tidelog_events.identity import QueueName, Sequence

_PROBE_RECORDS: Final = 200
_AttemptEnd: TypeAlias = (
    Succeeded | RetryScheduled | LeaseExpired | Returned | DeadLettered | Quarantined | Cancelled
)
"""The transitions that can end an attempt. They name a worker if they do."""


class Position(NamedTuple):
    """When an event happened, and where it is."""

    at: Instant
    sequence: Sequence
    offset: int


class Part(NamedTuple):
    """One read of a span.

    Attributes:
        first: its first event, wanted or not.
        events: the wanted events that this release can read.
        records: how many records of the span have been read, including these.
    """

    first: Position
    events: list[Transition]
    records: int


async def offsets_at(log: Log, source: TopicPartition, times: Iterable[Instant]) -> list[int]:
    """For each time, the offset that divides earlier events from the others. Raises as the log does.

    `Log.offset_at` is only the first guess of a bisection. It knows when a record was appended, which is long
    after its event if the log was moved or imported.
    """
    start, end = (await bounds_of(log, [source]))[source]
    offsets, probes = [], dict[int, list[Position]]()
    reader = await log.reader({source: start})
    try:
        for at in times:
            low, high = start, end
            middle = max(start, min(end, await log.offset_at(source, at / SECOND)) - _PROBE_RECORDS // 2)
            while low < high:
                if middle not in probes:
                    reader.seek(source, middle)
                    records = await next_records(reader, source, end, _PROBE_RECORDS)
                    probes[middle] = list(filter(None, map(_position, records)))
                probe = probes[middle]
                if earlier := bisect_left(probe, at, key=lambda position: position.at):
                    low = probe[earlier - 1].offset + 1
                if not earlier or earlier < len(probe):
                    high = max(low, middle)
                middle = (low + high) // 2
            offsets.append(low)
    finally:
        await reader.close()
    return offsets


async def read_span(
    log: Log, source: TopicPartition, offsets: range, is_wanted: Callable[[Record], bool], max_records: int
) -> AsyncGenerator[Part]:
    """Read at most `max_records` records, and decode only the wanted ones. Raises as `scan`."""
    count = 0
    async with aclosing(scan(log, source, offsets.stop, begin=offsets.start)) as batches:
        async for batch, _ in batches:
            records = batch[: max_records - count]
            count += len(records)
            if first := next(filter(None, map(_position, records)), None):
                events = map(event_in, filter(is_wanted, records))
                yield Part(first, [event for event in events if event is not None], count)
            if count == max_records:
                return


def of_queue(queue: QueueName) -> Callable[[Record], bool]:
    """Selects the records about a queue, its jobs and its schedules, and the pauses of keys in all queues."""
    names = queue.encode(), ALL_QUEUES.encode()
    return lambda record: (record.key or b"").partition(b"/")[0] in names


def was_running(event: JobEvent) -> bool:
    """Whether a job was leased before an event. Its first event in a span shows if it ran at the start."""
    if isinstance(event, Enqueued | Leased):
        return False
    is_outcome = isinstance(event, _AttemptEnd) and event.worker_id is not None
    return is_outcome or event.state is JobState.LEASED


def _position(record: Record) -> Position | None:
    sequence, at = sequence_and_time(record)
    return None if sequence is None or at is None else Position(at, sequence, record.offset)
