"""`every`, `daily`, `weekly` and `monthly` return cron expressions (docs/how-to/schedules.md).

Cron steps start again with each minute, hour and day: `*/7` in the minutes means 0, 7, …, 56 and then 0, four
minutes later. Intervals that would be uneven are rejected.
"""

import re
from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

from tidelog.handler.signature import DefinitionError

Weekday: TypeAlias = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
"""A day for `weekly`."""

_WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_TIME: Final = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d))?", re.ASCII)
_MINUTE: Final = 60
_HOUR: Final = 3_600
_MAX_DAY: Final = 31
_INTERVALS: Final = sorted(
    unit * number
    for unit, turn in ((1, 60), (_MINUTE, 60), (_HOUR, 24))
    for number in range(1, turn + (unit == _HOUR))
    if turn % number == 0
)
"""Seconds that divide a minute, an hour or a day."""


def every(*, hours: int = 0, minutes: int = 0, seconds: int = 0) -> str:
    """A cron expression for a fixed interval: `every(minutes=5)`.

    The interval must divide a minute, an hour or a day evenly. It starts at the full minute, hour or day.
    Intervals of hours follow the local time, so one is longer or shorter when daylight saving time changes.

    Args:
        hours: added to the other two.
        minutes: added to the other two.
        seconds: added to the other two.

    Raises:
        DefinitionError: cron cannot express the interval. The message names the nearest possible ones.
    """
    given = {"hours": hours, "minutes": minutes, "seconds": seconds}
    text = ", ".join(f"{unit}={number!r}" for unit, number in given.items() if number != 0)
    for unit, number in given.items():
        if type(number) is not int or number < 0:
            raise DefinitionError(f"every({text}): {unit} must be a whole number, 0 or more.")
    total = hours * _HOUR + minutes * _MINUTE + seconds
    expression = _expression(total)
    if expression is None:
        near = " or ".join(_call_text(length) for length in _nearest(total))
        raise DefinitionError(
            f"every({text}) is not possible in cron: the interval must divide a minute, an hour or a "
            f"day evenly. Nearest: {near}."
        )
    return expression


def _expression(total: int) -> str | None:
    """The expression for an interval in seconds. None if there is none."""
    if total not in _INTERVALS:
        return None
    if total % _HOUR == 0:
        return f"0 {_every(total // _HOUR, 24)} * * *"
    if total % _MINUTE == 0:
        return f"{_every(total // _MINUTE, 60)} * * * *"
    return f"{_every(total, 60)} * * * * *"


def _every(step: int, turn: int) -> str:
    if step == 1:
        return "*"
    return "0" if step == turn else f"*/{step}"


def _nearest(total: int) -> list[int]:
    """The next shorter and the next longer interval that are possible."""
    below = [length for length in _INTERVALS if length < total][-1:]
    return below + [length for length in _INTERVALS if length > total][:1]


def _call_text(length: int) -> str:
    for unit, seconds in (("hours", _HOUR), ("minutes", _MINUTE)):
        if length % seconds == 0:
            return f"every({unit}={length // seconds})"
    return f"every(seconds={length})"


def daily(at: str) -> str:
    """A cron expression for each day at a time: `daily("03:00")`.

    Args:
        at: `HH:MM`, or `HH:MM:SS`.

    Raises:
        DefinitionError: `at` is not a time.
    """
    return f"{_clock(at)} * * *"


def weekly(days: Weekday | Sequence[Weekday], at: str) -> str:
    """A cron expression for days of the week: `weekly("mon", "03:00")`, `weekly(["mon", "fri"], "03:00")`.

    Args:
        days: `mon`, `tue`, `wed`, `thu`, `fri`, `sat`, `sun`.
        at: `HH:MM`, or `HH:MM:SS`.

    Raises:
        DefinitionError: a day is unknown, there is none, or `at` is not a time.
    """
    named = [days] if isinstance(days, str) else list(days)
    for day in named:
        if day not in _WEEKDAYS:
            raise DefinitionError(f"{day!r} is not a day of the week. Use {', '.join(_WEEKDAYS)}.")
    if not named:
        raise DefinitionError("weekly() needs at least one day of the week.")
    chosen = ",".join(day for day in _WEEKDAYS if day in named)
    return f"{_clock(at)} * * {chosen}"


def monthly(day: int | Literal["last"], at: str) -> str:
    """A cron expression for a day of the month: `monthly(1, "03:00")`, `monthly("last", "03:00")`.

    Args:
        day: 1 to 31, or `"last"` for the last day of each month. Months without the day are skipped.
        at: `HH:MM`, or `HH:MM:SS`.

    Raises:
        DefinitionError: the day does not exist, or `at` is not a time.
    """
    if day == "last":
        return f"{_clock(at)} L * *"
    if type(day) is not int or not 1 <= day <= _MAX_DAY:
        raise DefinitionError(f"{day!r} is not a day of the month. Use 1 to {_MAX_DAY}, or 'last'.")
    return f"{_clock(at)} {day} * *"


def _clock(at: object) -> str:
    """The cron fields of a time: optional seconds, minute and hour."""
    found = _TIME.fullmatch(at) if isinstance(at, str) else None
    if found is None:
        raise DefinitionError(f"{at!r} is not a time of day. Use HH:MM or HH:MM:SS, such as '03:00'.")
    hour, minute, second = found.groups()
    fields = f"{int(minute)} {int(hour)}"
    return fields if second is None else f"{int(second)} {fields}"
