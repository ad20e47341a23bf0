"""Counts and durations by queue, job type and minute, in `queue_activity` (docs/postgres.md)."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from tidelog_events.causes import is_dropped
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    DeadLettered,
    Enqueued,
    JobSignalled,
    JobTransition,
    Leased,
    LeaseExpired,
    Rescheduled,
    RetryScheduled,
    Succeeded,
)
from tidelog_postgres.statements import Row, names, storable, unnest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidelog_events.identity import JobId, QueueName
    from tidelog_postgres.connection import Connection

_MINUTE: Final = 60 * SECOND
_HOUR: Final = 60 * _MINUTE
_MINUTES_KEPT: Final = 48 * _HOUR
HOURS_KEPT: Final = 30 * 24 * _HOUR

# The function `percentile` in the schema has the same limits.
# fmt: off
BUCKET_SECONDS: Final = (
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 7200, 21600,
)
# fmt: on
"""The longest duration in each bucket of a histogram. The last bucket has no limit."""
_BUCKETS: Final = tuple(round(seconds * SECOND) for seconds in BUCKET_SECONDS)

_COUNTS: Final = (
    "enqueued",
    "started",
    "succeeded",
    "failed",
    "expired",
    "dead_lettered",
    "quarantined",
    "cancelled",
    "dropped",
)
_COUNTS_OF_TYPE: Final[dict[type[JobTransition], tuple[str, ...]]] = {
    Enqueued: ("enqueued",),
    Leased: ("started",),
    RetryScheduled: ("failed",),
    DeadLettered: ("failed",),
    LeaseExpired: ("failed", "expired"),
}
_RUN_ENDS: Final = frozenset({Succeeded, RetryScheduled, DeadLettered})
_COUNT_OF_STATE: Final = {
    JobState.SUCCEEDED: "succeeded",
    JobState.DEAD_LETTERED: "dead_lettered",
    JobState.QUARANTINED: "quarantined",
    JobState.CANCELLED: "cancelled",
}

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_COLUMNS: Final = (
    ("window_start", "timestamptz"),
    ("window_seconds", "integer"),
    ("queue", "text"),
    ("wire_name", "text"),
    *((name, "bigint") for name in _COUNTS),
    ("wait", "text"),  # histograms are sent as text, because `unnest` flattens nested arrays
    ("run", "text"),
)
_MERGE: Final = (
    "ON CONFLICT (window_start, window_seconds, queue, wire_name) DO UPDATE SET "
    + ", ".join(f"{name} = known.{name} + excluded.{name}" for name in _COUNTS)
    + ", wait = add_histograms(known.wait, excluded.wait), run = add_histograms(known.run, excluded.run)"
)
ADD_ACTIVITY: Final = f"""
INSERT INTO queue_activity AS known ({names(_COLUMNS)})
SELECT {names(_COLUMNS[:-2])}, wait::bigint[], run::bigint[] FROM {unnest(_COLUMNS)} {_MERGE}
"""
"""Adds the rows of `ActivityChanges`, in the schema of the search path."""
ADD_MINUTES_TO_HOURS: Final = f"""
INSERT INTO queue_activity AS known ({names(_COLUMNS)})
SELECT date_bin('1 hour', window_start, 'epoch'), 3600, queue, wire_name,
    {", ".join(f"sum({name})" for name in _COUNTS)}, sum_histograms(wait), sum_histograms(run)
FROM minutes GROUP BY 1, queue, wire_name {_MERGE}
"""
"""Adds the rows of a query named `minutes` to their hours."""

OTHER: Final = "_other"


class NameLimit:
    """Keeps tables with a row for each job type or error small, even if every job has a new one.

    The first `MAX_NAMES` of each queue in an hour have their own rows. The others share a row, `OTHER`.
    """

    MAX_NAMES: Final = 200

    def __init__(self) -> None:
        self._newest: dict[tuple[str, QueueName], tuple[int, set[str]]] = {}

    def keeps(self, table: str, queue: QueueName, name: str, at: Instant) -> bool:
        """Whether a name gets its own row in a table."""
        hour = at // _HOUR
        known = self._newest.get((table, queue))
        if known is None or known[0] < hour:
            known = self._newest[table, queue] = hour, set()
        names = known[1]
        if len(names) < self.MAX_NAMES:
            names.add(name)
        return name in names


class Histogram(tuple[int, ...]):
    """How many durations are in each bucket of `BUCKET_SECONDS`, and in the last one without a limit."""

    __slots__ = ()

    def percentile(self, share: float) -> float | None:
        """The percentile in seconds for a share from 0 to 1, as the SQL function `percentile` computes it."""
        wanted, shortest = share * sum(self), 0.0
        for count, longest in zip(self, (*BUCKET_SECONDS, BUCKET_SECONDS[-1]), strict=True):
            if count and count >= wanted:
                return shortest + (longest - shortest) * wanted / count
            wanted -= count
            shortest = longest
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """What happened to jobs within a window of time. The counts are those of `queue_stats`.

    Attributes:
        queue, wire_name: None if it is the sum of several.
        wait: from due to lease. None if it was not asked for.
        run: from lease to success or failure. None if it was not asked for.
    """

    start: Instant
    queue: QueueName | None
    wire_name: str | None
    enqueued: int
    started: int
    succeeded: int
    failed: int
    expired: int
    dead_lettered: int
    quarantined: int
    cancelled: int
    dropped: int = 0
    wait: Histogram | None = None
    run: Histogram | None = None


def _sum(histogram: str) -> str:
    """SQL that adds histograms. It is faster than `sum_histograms`."""
    buckets = range(1, len(BUCKET_SECONDS) + 2)
    return f"ARRAY[{', '.join(f'sum({histogram}[{number}])::bigint' for number in buckets)}] AS {histogram}"


_SUMS: Final = [f"sum({name})::bigint AS {name}" for name in _COUNTS]
_HISTOGRAMS: Final = [_sum("wait"), _sum("run")]


async def activity(
    connection: Connection,
    *,
    since: Instant,
    until: Instant,
    step: int | None = None,
    by: Collection[Literal["queue", "wire_name"]] = (),
    queue: QueueName | None = None,
    wire_name: str | None = None,
    histograms: bool = False,
) -> list[Activity]:
    """What happened in a period of time, by time. Windows without events are missing.

    Args:
        since, until: windows that start in this period count. Those older than two days are an hour long.
        step: the length of each window in seconds, at least 60. None: one window.
        by: a row for each queue or job type, or each pair of them.
        queue, wire_name: count only these.
        histograms: whether to read them. A day with 60 job types then takes 0.3 s instead of 0.1 s.
    """
    start = "$1::timestamptz" if step is None else f"date_bin('{step:d} s', window_start, $1)"
    keys = [name if name in by else f"NULL::text AS {name}" for name in ("queue", "wire_name")]
    columns = [*keys, *_SUMS, *(_HISTOGRAMS if histograms else ())]
    query = f"""
SELECT {start} AS start, {", ".join(columns)} FROM tidelog.queue_activity
WHERE window_start >= $1 AND window_start < $2
    AND ($3::text IS NULL OR queue = $3) AND ($4::text IS NULL OR wire_name = $4)
GROUP BY 1, 2, 3 ORDER BY 1, 2, 3
"""
    rows = await connection.fetch(query, since, until, storable(queue), storable(wire_name))
    found = []
    for row in rows:
        fields = dict(row)
        for name in ("wait", "run"):
            if name in fields:
                fields[name] = Histogram(fields[name])
        found.append(Activity(**fields))
    return found


class _Window:
    """What happened to the jobs of one queue and job type within a minute or an hour."""

    __slots__ = ("counts", "run", "wait")

    def __init__(self) -> None:
        self.counts = dict.fromkeys(_COUNTS, 0)
        self.wait = [0] * (len(_BUCKETS) + 1)
        self.run = [0] * (len(_BUCKETS) + 1)


class ActivityChanges:
    """What a batch of events adds to `queue_activity`.

    Args:
        due_or_leased_at: when each job fell due or, if it is running, was leased. The events update it.
        names: decides which job types get their own rows.
        now: events more than two days older are counted by the hour, all others by the minute. None: all by
            the minute.
    """

    def __init__(
        self, due_or_leased_at: dict[JobId, Instant], names: NameLimit, now: Instant | None = None
    ) -> None:
        self._names = names
        self._due_or_leased_at = due_or_leased_at
        self._minutes_from = 0 if now is None else oldest_minute(now)
        self._windows: defaultdict[tuple[int, int, QueueName, str], _Window] = defaultdict(_Window)
        self._of_minute: dict[tuple[int, QueueName, str], _Window] = {}

    def add(self, event: JobTransition) -> None:
        """Count the next event."""
        kind, key = type(event), (event.at // _MINUTE, event.queue, event.wire_name)
        window = self._of_minute.get(key) or self._of_minute.setdefault(key, self._window_of(event))
        ending = _COUNT_OF_STATE.get(event.state)
        if ending is not None:
            window.counts[ending] += 1
            if ending == "cancelled" and is_dropped(event):
                window.counts["dropped"] += 1
        # Up to this event, the job has either waited since its due time or run since its lease.
        since = self._due_or_leased_at.pop(event.job_id, None)
        if type(event) is DeadLettered and event.worker_id is None:
            return  # A timer has ended it, not an attempt.
        for name in _COUNTS_OF_TYPE.get(kind, ()):
            window.counts[name] += 1
        if since is not None and (kind is Leased or kind in _RUN_ENDS):
            histogram = window.wait if kind is Leased else window.run
            since = getattr(event, "started_at", None) or since  # an extra job starts after its lease
            histogram[bisect_left(_BUCKETS, event.at - since)] += 1
        if ending is None:
            next_since = event.at if kind is Leased else getattr(event, "due_time", None)
            if next_since is not None:
                self._due_or_leased_at[event.job_id] = next_since

    def _window_of(self, event: JobTransition) -> _Window:
        length = _MINUTE if event.at >= self._minutes_from else _HOUR
        name = storable(event.wire_name)
        if not self._names.keeps("queue_activity", event.queue, name, event.at):
            name = OTHER
        return self._windows[event.at - event.at % length, length // SECOND, event.queue, name]

    def reschedule(self, event: Rescheduled | JobSignalled) -> None:
        """Measure the waiting time from the new due time on."""
        if event.due_time is not None:
            self._due_or_leased_at[event.job_id] = event.due_time

    def rows(self) -> Iterator[Row]:
        """A row for each window, for `ADD_ACTIVITY`."""
        for key, window in self._windows.items():
            yield *key, *window.counts.values(), _array(window.wait), _array(window.run)


def _array(histogram: list[int]) -> str:
    return f"{{{','.join(map(str, histogram))}}}"


def oldest_minute(now: Instant) -> Instant:
    """The start of the windows of a minute. Everything before is counted by the hour."""
    start = now - _MINUTES_KEPT
    return Instant(start - start % _HOUR)
