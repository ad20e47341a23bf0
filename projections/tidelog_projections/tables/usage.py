"""Adds events to `usage_by_hour` and `usage_by_day`, and says in `usage_coverage` what these tables lack.

Usage outlasts the log, and an earlier release moves `projection_position` without counting. So usage has a
position of its own, which every write compares and moves in the statement that adds the rows. Each event is
therefore counted once, whether a batch of the projector brings it, or `roles/projector/usage_repair.py`.

That position is the time and the sequence of an event, and no offset. It stays valid if the log is moved,
restored or replaced, since whatever such a log gains is later than all that was counted.

An event that is missing or lacks the facts is never guessed. Its hours become a *gap*.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from tidelog_events.identity import Partition, Sequence
from tidelog_events.instants import SECOND, Instant
from tidelog_events.transitions import JOB_EVENT_CLASSES, AttemptEnd, Enqueued, JobTransition
from tidelog_events.usage import Usage, has_usage_facts, usage_of
from tidelog_postgres.statements import storable
from tidelog_projections.tables.position import LogEntry, LoggedEvent, ProjectionPosition

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

HOUR: Final = 3_600 * SECOND
DAY: Final = 24 * HOUR
DAYS_KEPT: Final = 450
LATEST_COMMIT: Final = 300 * SECOND
"""An event is in the log this soon after its time, even if the clocks of the hosts differ."""

HOURS: Final = "usage_by_hour"
DAYS: Final = "usage_by_day"
COVERAGE: Final = "usage_coverage"

_COUNTED: Final = frozenset(cls for cls in JOB_EVENT_CLASSES if issubclass(cls, Enqueued | AttemptEnd))

_NAMES: Final = "concurrency_key, queue, wire_name, partition"
KEY_COLUMNS: Final = f"window_start, {_NAMES}"
COUNTS: Final = ("jobs", "succeeded", "failed", "cancelled", "attempts", "failed_attempts")
_LONGEST: Final = "longest_wait_seconds"
DURATIONS: Final = ("wait_seconds", _LONGEST, "work_seconds")
FIGURES: Final = (*COUNTS, *DURATIONS)


def total(figure: str) -> str:
    """SQL that aggregates a figure over rows."""
    return f"max({figure})" if figure == _LONGEST else f"sum({figure})"


def _adding_to(table: str, rows: str) -> str:
    sums = (
        f"{name} = greatest(known.{name}, excluded.{name})"
        if name == _LONGEST
        else f"{name} = known.{name} + excluded.{name}"
        for name in FIGURES
    )
    return (
        f"INSERT INTO {table} AS known ({KEY_COLUMNS}, {', '.join(FIGURES)}) {rows}"
        f" ON CONFLICT ({KEY_COLUMNS}) DO UPDATE SET {', '.join(sums)}"
    )


def days_of(hours: str) -> str:
    """A query for the sums of each day in a relation of hours."""
    totals = ", ".join(map(total, FIGURES))
    day = "date_bin('1 day', window_start, 'epoch')"
    return f"SELECT {day}, {_NAMES}, {totals} FROM {hours} GROUP BY 1, {_NAMES}"


def adding_hours(schema: str = "") -> str:
    """Two parts of a WITH, which add the rows of a query `hours` to both tables. `schema` ends with a dot."""
    return (
        f"by_hour AS ({_adding_to(schema + HOURS, 'SELECT * FROM hours')}),"
        f" by_day AS ({_adding_to(schema + DAYS, days_of('hours'))})"
    )


_SENT: Final = ("hour", "concurrency_key", "queue", "wire_name", *FIGURES)
# Each column is sent as JSON, because asyncpg takes longer to encode an array than we take to count it.
_SENT_COLUMNS: Final = ", ".join(f"json_array_elements_text(${9 + number})" for number in range(len(_SENT)))
_ADD: Final = f"""
WITH moved AS (
    UPDATE {COVERAGE} SET
        sequence = $4, last_event_at = $5, complete_until = greatest(complete_until, $5),
        first_event_at = coalesce(first_event_at, $6),
        gaps = coalesce(gaps + (
            SELECT range_agg(tstzrange(since, until))
            FROM unnest($7::timestamptz[], $8::timestamptz[]) AS gap (since, until)
        ), gaps)
    WHERE partition = $1 AND sequence = $2 AND last_event_at IS NOT DISTINCT FROM $3
    RETURNING partition
), hours AS (
    SELECT to_timestamp(hour::bigint * 3600) AS window_start, {_NAMES},
        {", ".join(f"{name}::bigint" for name in COUNTS)},
        {", ".join(f"{name}::bigint * 0.000001 AS {name}" for name in DURATIONS)}
    FROM moved, ROWS FROM ({_SENT_COLUMNS}) AS new ({", ".join(_SENT)})
), {adding_hours()}
SELECT count(*) FROM moved
"""
_POSITION: Final = (
    f"SELECT partition, sequence, last_event_at, complete_until FROM {COVERAGE} WHERE partition = $1"
)
_BEGIN: Final = f"""
INSERT INTO {COVERAGE} (partition, sequence) SELECT unnest($1::integer[]), $2 ON CONFLICT DO NOTHING
"""
# The server's clock must agree, because nothing takes back what a projector with a wrong clock has confirmed.
_CONFIRM: Final = f"""
UPDATE {COVERAGE} SET complete_until = greatest(
    complete_until, least($2, date_bin('1 hour', now() - interval '{LATEST_COMMIT} us', 'epoch'))
) WHERE partition = $1
"""

_EXPIRED: Final = "tstzmultirange(tstzrange(NULL, $1))"
UNNOTED_EXPIRIES: Final = (
    f"SELECT partition FROM {COVERAGE} WHERE first_event_at < $1 AND NOT gaps @> {_EXPIRED}"
)
"""Finds the partitions that have had events before its argument, and in which that time is no gap yet."""
NOTE_EXPIRY: Final = (
    f"UPDATE {COVERAGE} SET gaps = gaps + {_EXPIRED} WHERE partition = ({UNNOTED_EXPIRIES} LIMIT 1)"
)
"""Makes the time before its argument a gap, in one of these partitions."""


def hour_of(at: int) -> Instant:
    """The start of the hour."""
    return Instant(at - at % HOUR)


def day_of(at: int) -> Instant:
    """The start of the day in UTC."""
    return Instant(at - at % DAY)


def oldest_day(now: Instant) -> Instant:
    """The start of the rows that are kept."""
    return day_of(now - DAYS_KEPT * DAY)


class UsagePosition(NamedTuple):
    """The last event of a partition that the tables of usage include, and up to when they are complete."""

    partition: Partition
    sequence: Sequence
    last_event_at: Instant | None
    complete_until: Instant

    def has_reached(self, position: ProjectionPosition) -> bool:
        """Whether usage includes all events that the other tables include."""
        if position.last_event_at is None:
            return self.sequence >= position.sequence
        return (self.last_event_at or 0, self.sequence) >= (position.last_event_at, position.sequence)


@dataclass(frozen=True, slots=True)
class _Gap:
    since: Instant | None
    until: Instant


class _Sums(Usage, gc=False):
    """The figures of one row, with durations in microseconds."""

    longest_wait: int = 0


_FIGURE_GETTERS: Final = tuple(
    attrgetter("enqueued" if name == "jobs" else name.removesuffix("_seconds")) for name in FIGURES
)


class UsageChanges:
    """What the events after a position add."""

    def __init__(self, start: UsagePosition) -> None:
        self._start = start
        self._sequence = start.sequence
        self._first_event_at: Instant | None = None
        self._last_event_at = start.last_event_at
        self._gaps: set[_Gap] = set()
        self._sums: dict[tuple[int, str, str, str], _Sums] = {}

    @property
    def position(self) -> UsagePosition:
        """The position after these changes."""
        at = self._last_event_at
        return UsagePosition(
            self._start.partition, self._sequence, at, max(self._start.complete_until, at or Instant(0))
        )

    def add(self, entries: Iterable[LogEntry]) -> None:
        """Count the next records of the partition, except for those that were counted before."""
        sequence, at = self._sequence, self._last_event_at
        for entry in entries:
            if not isinstance(entry, LoggedEvent):
                if entry.reason is None and entry.sequence == sequence + 1:  # a new type, which adds nothing
                    sequence = entry.sequence
                continue
            event: Any = entry.event
            if at is None:
                self._first_event_at = event.at
                if event.sequence > 0:
                    self._add_missing(at, event.at)
            elif event.sequence != sequence + 1:
                if (event.at, event.sequence) <= (at, sequence):
                    continue
                if event.sequence > sequence:
                    self._add_missing(at, event.at)
            sequence, at = event.sequence, event.at
            if type(event) not in _COUNTED:
                continue
            if has_usage_facts(event):
                self._count(event)
            else:
                self._gaps.add(_Gap(hour_of(at), hour_of(at + HOUR)))
        self._sequence, self._last_event_at = sequence, at

    def skip_to(self, position: ProjectionPosition, now: Instant) -> None:
        """Give up on the events up to a position of the other tables, which the log no longer has."""
        self._add_missing(self._last_event_at, position.last_event_at or now)
        self._sequence = position.sequence
        self._first_event_at = position.last_event_at
        self._last_event_at = position.last_event_at or self._last_event_at

    def _add_missing(self, after: Instant | None, until: Instant) -> None:
        since = hour_of(min(until, max(after or 0, self._start.complete_until)))
        self._gaps.add(_Gap(since or None, hour_of(until + HOUR)))

    def _count(self, event: JobTransition) -> None:
        if (usage := usage_of(event)) is None:
            return
        name = (event.at // HOUR, event.concurrency_key or "", event.queue, storable(event.wire_name))
        sums = self._sums.get(name)
        if sums is None:
            sums = self._sums[name] = _Sums()
        sums.add(usage)
        if usage.wait > sums.longest_wait:
            sums.longest_wait = usage.wait

    async def write(self, connection: Connection) -> bool:
        """Write it all in one statement. Returns False, and writes nothing, if the position has moved."""
        names = list(zip(*self._sums, strict=True)) or [()] * 4
        figures = (list(map(getter, self._sums.values())) for getter in _FIGURE_GETTERS)
        moved = await connection.fetchval(
            _ADD,
            *(self._start.partition, self._start.sequence, self._start.last_event_at),
            *(self._sequence, self._last_event_at, self._first_event_at),
            [gap.since for gap in self._gaps],
            [gap.until for gap in self._gaps],
            *map(orjson.dumps, (*names, *figures)),
        )
        return bool(moved)


async def add_batch(connection: Connection, start: ProjectionPosition, entries: Collection[LogEntry]) -> None:
    """Count the records that follow a position of the other tables, unless usage is behind that position."""
    if (at := start.last_event_at) is not None:
        usual = UsagePosition(start.partition, start.sequence, at, at)  # trying it saves a query
        if await _add_after(connection, usual, entries):
            return
    while (stored := await _position_of(connection, start.partition)) and stored.has_reached(start):
        if await _add_after(connection, stored, entries):
            return


async def _add_after(connection: Connection, position: UsagePosition, entries: Iterable[LogEntry]) -> bool:
    changes = UsageChanges(position)
    changes.add(entries)
    return await changes.write(connection)


async def begin_partitions(connection: Connection, partitions: Iterable[int], sequence: int = -1) -> None:
    """Give each partition a position, unless it has one. Readers see by these rows which partitions exist."""
    await connection.execute(_BEGIN, list(partitions), sequence)


async def _position_of(connection: Connection, partition: Partition) -> UsagePosition | None:
    row = await connection.fetchrow(_POSITION, partition)
    return None if row is None else UsagePosition(*row)


async def confirm_quiet(connection: Connection, partition: Partition, until: Instant) -> None:
    """Note that a partition has no further event before a time."""
    await connection.execute(_CONFIRM, partition, until)
