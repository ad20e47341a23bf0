"""Parses cron expressions, and finds the local times that match them (docs/how-to/schedules.md).

cronsim parses the fields and says which days match. Times are counted and searched here, because cronsim can
only step from one to the next, and a year of ticks every second has 31 million of them.
"""

import re
from bisect import bisect_left
from collections.abc import Sequence
from datetime import date, datetime
from typing import Final, NewType

from cronsim import CronSim, CronSimError

from tidelog_events.bounds import MAX_CRON_CHARS
from tidelog_events.spellings import expand_cron
from tidelog_events.zones import BUNDLED, DAY

LocalTime = NewType("LocalTime", int)
"""What the clocks of a time zone show, as whole seconds since they showed 1970-01-01 00:00:00."""

_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
_FIRST_YEAR: Final = 1
_LAST_YEAR: Final = 9_999
_ANY_DAY: Final = datetime(2000, 1, 1)  # noqa: DTZ001  cronsim requires a start, which is not used here
_BLANKS: Final = " \t"
_FIELDS: Final = ("second", "minute", "hour", "day-of-month", "month", "day-of-week")
_INVALID_CHARACTER: Final = re.compile(r"[^0-9A-Za-z*,/#-]", re.ASCII)
_NO_NAME: Final = "for an interval write for example '*/5 * * * *', or every(minutes=5) in Python"
_SAMPLE_YEARS: Final = range(2000, 2028)
"""These include all 14 kinds of years: January 1st on each weekday, with and without a leap day."""


class NotACron(ValueError):
    """The text is not a cron expression, or it never fires. The message names the invalid field."""


class CronFields:
    """The local times that match a cron expression.

    Attributes:
        is_fixed_time: whether neither the minute nor the hour starts with a star (see `cron`).
    """

    def __init__(self, expression: str) -> None:
        """Parse an expression. Raises `NotACron`."""
        fields = _split(expression)
        self._sim = _parse(fields)
        minute, hour = fields[1], fields[2]
        self.is_fixed_time = not minute.startswith("*") and not hour.startswith("*")
        self._hours = sorted(self._sim.hours)
        self._minutes = sorted(self._sim.minutes)
        self._seconds = sorted(self._sim.seconds)
        self._per_hour = len(self._minutes) * len(self._seconds)
        self._per_day = len(self._hours) * self._per_hour
        self._days: dict[tuple[int, bool], tuple[int, ...]] = {}
        if not any(self._days_of(year) for year in _SAMPLE_YEARS):
            raise NotACron("never fires: no month has such a day")

    def count(self, first: LocalTime, end: LocalTime) -> int:
        """Count the matching times at `first` or later and before `end`."""
        if end <= first:
            return 0
        first_day, first_second = divmod(first, DAY)
        end_day, end_second = divmod(end, DAY)
        count = self._count_days(first_day, end_day) * self._per_day
        if self._matches(first_day):
            count -= self._rank(first_second)
        if self._matches(end_day):
            count += self._rank(end_second)
        return count

    def next(self, first: LocalTime, end: LocalTime) -> LocalTime | None:
        """The earliest matching time at `first` or later and before `end`."""
        day, second = divmod(first, DAY)
        rank = self._rank(second)
        if rank == self._per_day or not self._matches(day):
            following = self._next_day(day + 1, -(-end // DAY))
            if following is None:
                return None
            day, rank = following, 0
        found = LocalTime(day * DAY + self._second_of_day(rank))
        return found if found < end else None

    def previous(self, first: LocalTime, end: LocalTime) -> LocalTime | None:
        """The latest matching time at `first` or later and before `end`."""
        day, second = divmod(end, DAY)
        rank = self._rank(second)
        if rank == 0 or not self._matches(day):
            preceding = self._previous_day(first // DAY, day - 1)
            if preceding is None:
                return None
            day, rank = preceding, self._per_day
        found = LocalTime(day * DAY + self._second_of_day(rank - 1))
        return found if found >= first else None

    def _rank(self, second: int) -> int:
        """Count the times of a matching day before this second of the day."""
        hour, rest = divmod(second, 3_600)
        minute, rest = divmod(rest, 60)
        hours = bisect_left(self._hours, hour)
        rank = hours * self._per_hour
        if hours < len(self._hours) and self._hours[hours] == hour:
            minutes = bisect_left(self._minutes, minute)
            rank += minutes * len(self._seconds)
            if minutes < len(self._minutes) and self._minutes[minutes] == minute:
                rank += bisect_left(self._seconds, rest)
        return rank

    def _second_of_day(self, rank: int) -> int:
        """The inverse of `_rank`."""
        hour, rest = divmod(rank, self._per_hour)
        minute, second = divmod(rest, len(self._seconds))
        return self._hours[hour] * 3_600 + self._minutes[minute] * 60 + self._seconds[second]

    def _days_of(self, year: int) -> Sequence[int]:
        """The matching days of a year, counted from 0."""
        first = date(year, 1, 1).toordinal()
        is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
        kind = first % 7, is_leap
        days = self._days.get(kind)
        if days is None:
            of_year = ((day, date.fromordinal(first + day)) for day in range(366 if is_leap else 365))
            days = self._days[kind] = tuple(
                day for day, on in of_year if on.month in self._sim.months and self._sim.match_day(on)
            )
        return days

    def _matches(self, day: int) -> bool:
        year, day_of_year = _split_day(day)
        days = self._days_of(year)
        index = bisect_left(days, day_of_year)
        return index < len(days) and days[index] == day_of_year

    def _count_days(self, first: int, end: int) -> int:
        first_year, first_day = _split_day(first)
        end_year, end_day = _split_day(end)
        in_years = sum(len(self._days_of(year)) for year in range(first_year, end_year))
        return (
            in_years
            - bisect_left(self._days_of(first_year), first_day)
            + bisect_left(self._days_of(end_year), end_day)
        )

    def _next_day(self, first: int, end: int) -> int | None:
        year, day_of_year = _split_day(first)
        while year <= _LAST_YEAR and _new_year(year) < end:
            days = self._days_of(year)
            index = bisect_left(days, day_of_year)
            if index < len(days):
                return _new_year(year) + days[index]
            year, day_of_year = year + 1, 0
        return None

    def _previous_day(self, first: int, last: int) -> int | None:
        year, day_of_year = _split_day(last)
        while year >= _FIRST_YEAR and _new_year(year) + 366 > first:
            days = self._days_of(year)
            index = bisect_left(days, day_of_year + 1)
            if index:
                return _new_year(year) + days[index - 1]
            year, day_of_year = year - 1, 366
        return None


def _split_day(day: int) -> tuple[int, int]:
    """Convert a day since 1970-01-01 to its year and its day of the year, counted from 0."""
    on = date.fromordinal(min(max(day + _EPOCH_ORDINAL, date.min.toordinal()), date.max.toordinal()))
    return on.year, day - _new_year(on.year)


def _new_year(year: int) -> int:
    """January 1st of a year, as a day since 1970-01-01."""
    return date(year, 1, 1).toordinal() - _EPOCH_ORDINAL


def _split(expression: str) -> list[str]:
    """Split an expression into six fields. If there are five, the seconds are 0."""
    if len(expression) > MAX_CRON_CHARS:
        raise NotACron(f"has {len(expression)} characters; at most {MAX_CRON_CHARS} are allowed")
    if not all(char.isprintable() or char in _BLANKS for char in expression):
        raise NotACron("must be one line: 5 fields, or 6 with leading seconds, separated by blanks")
    fields = re.findall(f"[^{_BLANKS}]+", expression)
    _reject_zone(fields)
    if fields and fields[0].startswith("@"):
        same = expand_cron(expression)
        raise NotACron(
            "must have 5 fields, or 6 with leading seconds; "
            + (
                f"commands do not take names such as @daily. Write {same!r}"
                if same != expression
                else _NO_NAME
            )
        )
    if len(fields) not in (5, 6):
        raise NotACron(f"must have 5 fields, or 6 with leading seconds, and has {len(fields)}")
    for name, field in zip(_FIELDS[-len(fields) :], fields, strict=True):
        if _INVALID_CHARACTER.search(field) is not None:
            raise NotACron(_invalid_field(name, field))
    return fields if len(fields) == 6 else ["0", *fields]


def _reject_zone(fields: Sequence[str]) -> None:
    """Raise `NotACron` for a time zone where other schedulers have it: before or after the fields."""
    for field in (*fields[:1], *fields[-1:]):
        prefix, _, zone = field.rpartition("=")
        if prefix.upper() in ("TZ", "CRON_TZ") or zone in BUNDLED.keys:
            raise NotACron(
                f"has a time zone in it. Remove {field!r}, and pass time_zone={zone!r} instead. Without that "
                "the schedule runs in UTC"
            )


def _parse(fields: Sequence[str]) -> CronSim:
    try:
        return CronSim(" ".join(fields), _ANY_DAY)
    except CronSimError:
        # The error names the wrong field only in its message, so try each field alone.
        pass
    for name, field in zip(_FIELDS, fields, strict=True):
        try:
            CronSim(" ".join(field if each == name else "*" for each in _FIELDS), _ANY_DAY)
        except CronSimError:
            raise NotACron(_invalid_field(name, field)) from None
    raise NotACron("never fires: none of its months has a day of the day-of-month field")


_VALID_VALUES: Final = {
    "second": "0-59",
    "minute": "0-59",
    "hour": "0-23",
    "day-of-month": "1-31, L or LW",
    "month": "1-12 or JAN-DEC",
    "day-of-week": "0-7 or SUN-SAT (0 and 7 are Sunday), 0L-7L (the last one), <day>#1 to <day>#5",
}


def _invalid_field(name: str, field: str) -> str:
    return (
        f"has an invalid {name} field {field[:40]!r}. Valid are {_VALID_VALUES[name]}, and lists, steps and "
        "ranges of them. Ranges must not wrap around"
    )
