"""Computes when a cron expression fires in a time zone (docs/how-to/schedules.md).

Changes of the clocks are handled as in Debian's cron. An expression is *fixed-time* if neither its minute nor
its hour starts with a star:

- If a change skips a time of a fixed-time expression, the expression fires once, at the first instant after
  the change. If a time occurs twice, it fires the first time only.
- Any other expression fires whenever the local clocks show a matching time.
- A change of more than three hours is a correction of the clocks. No times are made up for it or left out.

Ticks are counted and searched in periods with a constant offset from UTC, so a year of missed seconds takes
milliseconds.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from tidelog_events.cronfields import CronFields, LocalTime, NotACron
from tidelog_events.instants import SECOND, Instant
from tidelog_events.zones import (
    BUNDLED,
    DAY,
    FIRST_TIME,
    LAST_TIME,
    OffsetChange,
    UnixTime,
    UnknownZone,
    Zone,
    ZoneDatabase,
)

__all__ = ["BUNDLED", "Cron", "NotACron", "UnknownZone", "ZoneDatabase", "cron_fields", "read_cron"]

_LARGEST_CHANGE = 3 * 3_600
"""In seconds. A larger change is a correction."""
_WINDOW = 366 * DAY
_WINDOWS = 100
"""An expression that does not fire within a hundred years never does."""


@dataclass(frozen=True, slots=True)
class _Period:
    """A period from `first` to before `end` with a constant offset from UTC, in seconds.

    `is_catch_up` marks the second after a change of the clocks that stands for the skipped times.
    """

    first: UnixTime
    end: UnixTime
    offset: int
    is_catch_up: bool = False


@dataclass(frozen=True, slots=True)
class Cron:
    """A cron expression in a time zone."""

    fields: CronFields
    zone: Zone

    def next_after(self, instant: Instant) -> Instant | None:
        """The next tick after an instant, or None if there is none within a hundred years."""
        first = _first_second_after(instant)
        for _ in range(_WINDOWS):
            end = UnixTime(min(first + _WINDOW, LAST_TIME))
            for period in self._periods(first, end):
                found = self._next(period)
                if found is not None:
                    return _instant(found)
            first = end
        return None

    def last_ticks(self, after: Instant, until: Instant, limit: int) -> list[Instant]:
        """The last `limit` ticks later than `after` and not later than `until`, in order of time."""
        first, end = _bounds(after, until)
        found: list[Instant] = []
        while first < end and len(found) < limit:
            start = UnixTime(max(first, end - _WINDOW))
            for period in reversed(list(self._periods(start, end))):
                self._collect(period, found, limit)
                if len(found) == limit:
                    break
            end = start
        found.reverse()
        return found

    def count(self, after: Instant, until: Instant) -> int:
        """Count the ticks later than `after` and not later than `until`."""
        return sum(self._count(period) for period in self._periods(*_bounds(after, until)))

    def _count(self, period: _Period) -> int:
        return 1 if period.is_catch_up else self.fields.count(*_local(period))

    def _next(self, period: _Period) -> UnixTime | None:
        if period.is_catch_up:
            return period.first
        found = self.fields.next(*_local(period))
        return None if found is None else UnixTime(found - period.offset)

    def _collect(self, period: _Period, found: list[Instant], limit: int) -> None:
        """Append the ticks of a period, the latest first."""
        if period.is_catch_up:
            found.append(_instant(period.first))
            return
        first, end = _local(period)
        while len(found) < limit:
            latest = self.fields.previous(first, end)
            if latest is None:
                return
            found.append(_instant(UnixTime(latest - period.offset)))
            end = latest

    def _periods(self, first: UnixTime, end: UnixTime) -> Iterator[_Period]:
        """The periods from `first` to before `end` in which the expression can fire, in order."""
        if end <= first:
            return
        # A change shortly before `first` may repeat local times after it.
        early = UnixTime(first - _LARGEST_CHANGE)
        start, offset = early, self.zone.offset_at(early)
        for change in self.zone.changes(UnixTime(early + 1), end):
            yield from _within(_Period(start, change.at, offset), first, end)
            start, offset = change.at, change.after
            if self.fields.is_fixed_time and abs(change.after - change.before) <= _LARGEST_CHANGE:
                if change.after < change.before:
                    start = UnixTime(change.at + change.before - change.after)
                elif self._skips_times(change):
                    catch_up = _Period(change.at, UnixTime(change.at + 1), offset, is_catch_up=True)
                    yield from _within(catch_up, first, end)
                    start = catch_up.end
        yield from _within(_Period(start, end, offset), first, end)

    def _skips_times(self, change: OffsetChange) -> bool:
        return (
            self.fields.count(LocalTime(change.at + change.before), LocalTime(change.at + change.after)) > 0
        )


def _within(period: _Period, first: UnixTime, end: UnixTime) -> Iterator[_Period]:
    start, stop = UnixTime(max(period.first, first)), UnixTime(min(period.end, end))
    if start < stop:
        yield _Period(start, stop, period.offset, period.is_catch_up)


def _local(period: _Period) -> tuple[LocalTime, LocalTime]:
    return LocalTime(period.first + period.offset), LocalTime(period.end + period.offset)


def _first_second_after(instant: Instant) -> UnixTime:
    return UnixTime(max(instant // SECOND + 1, FIRST_TIME))


def _bounds(after: Instant, until: Instant) -> tuple[UnixTime, UnixTime]:
    return _first_second_after(after), UnixTime(min(until // SECOND + 1, LAST_TIME))


def _instant(time: UnixTime) -> Instant:
    return Instant(time * SECOND)


@lru_cache(maxsize=1_024)
def cron_fields(expression: str) -> CronFields:
    """Parse a cron expression. Raises `NotACron`."""
    return CronFields(expression)


def read_cron(expression: str, time_zone: str, zones: ZoneDatabase = BUNDLED) -> Cron:
    """Parse a cron expression for a time zone.

    Raises:
        NotACron: the expression is invalid, or names a day that never occurs.
        UnknownZone: the database has no such zone.
    """
    return Cron(cron_fields(expression), zones.zone(time_zone))
