"""Reads durations, times, rates, states, cron names and text files as people write them: one parser for each.

Commands and events have one strict form (`instants`, `cronfields`). These functions convert to it.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from fractions import Fraction
from math import ceil
from typing import Final, overload

from tidelog_events.bounds import MAX_TAG_CHARS
from tidelog_events.instants import MAX_SECONDS, SECOND, Instant, NotAnInstant, from_datetime, from_seconds
from tidelog_events.jsontext import Json
from tidelog_events.limits import Rate, with_strict_burst
from tidelog_events.states import JobState

_UNITS: Final = {
    name: seconds
    for seconds, names in {
        0.001: "ms",
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3_600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w week weeks",
    }.items()
    for name in names.split()
}
_NUMBER: Final = re.compile(r"\d+(\.\d+)?", re.ASCII)
_WINDOWS: Final = {"d": 86_400 * SECOND, "h": 3_600 * SECOND, "min": 60 * SECOND, "s": SECOND}
_PART: Final = re.compile(r"((?<!\d)\d++(?:\.\d++)?|\.\d++)\s*+([a-z]+)\s*", re.ASCII)
UNIT_ADVICE: Final = "such as 90min, 36h, 14d or 2w; m means minutes, so write months and years in days"
_NOT_A_TIME: Final = "not a time such as 2026-01-31T09:00:00Z, 2026-01-31 09:00+01:00 or 2026-01-31"
_STATES: Final = {state.lower(): state for state in JobState} | {
    "canceled": JobState.CANCELLED,
    "running": JobState.LEASED,  # these two are the words of the dashboard
    "waiting": JobState.AWAITING_PARENT,
}
_CRON_NAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class NotUtf8(ValueError):
    """A file has another encoding. The message continues the words "The file is"."""

    def __init__(self) -> None:
        super().__init__("not UTF-8. Save it as UTF-8")


@overload
def in_seconds(duration: float | timedelta) -> float: ...
@overload
def in_seconds(duration: float | timedelta | None) -> float | None: ...
def in_seconds(duration: float | timedelta | None) -> float | None:
    """The seconds of a timedelta, or of a string such as `5m`. Anything else is returned as it is."""
    given: object = duration
    if isinstance(given, str):
        try:
            return parse_duration(given)
        except ValueError as error:
            raise ValueError(f"the duration {given!r} {error}") from None
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def parse_duration(text: str) -> float:
    """The seconds of `90`, `5m`, `1h30m` or `2 weeks`. The caller checks the range. Raises `ValueError`."""
    try:
        return float(text)
    except ValueError:
        return _sum_of_parts(text, f"must be a number of seconds, or a duration {UNIT_ADVICE}")


def parse_retention(value: object) -> float:
    """The seconds after which something is deleted. The caller checks the range. Raises `ValueError`.

    A number needs a unit: if it were meant as days, the data would be lost within seconds.
    """
    if isinstance(value, timedelta):
        return value.total_seconds()
    text = str(value).strip()
    if _NUMBER.fullmatch(text):
        raise ValueError(f"needs a unit: {text}s for seconds, {text}h for hours, or {text}d for days")
    return _sum_of_parts(text, f"must be a duration with a unit, {UNIT_ADVICE}")


def _sum_of_parts(text: str, refusal: str) -> float:
    parts = _PART.findall(text)
    # Units are lower case: `1M` might be meant as a month.
    if not parts or _PART.sub("", text).strip() or any(unit not in _UNITS for _, unit in parts):
        raise ValueError(refusal) from None
    return sum(float(number) * _UNITS[unit] for number, unit in parts)


def parse_time(text: str) -> Instant:
    """Parse a time in ISO 8601. A date alone begins at 00:00 UTC.

    Raises:
        NotAnInstant: it is no time, or a time of day without an offset.
    """
    text = text.strip().upper()
    if text.isdecimal():  # Python would read some Unix times as dates
        raise NotAnInstant(_NOT_A_TIME)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise NotAnInstant(_NOT_A_TIME) from None
    if moment.tzinfo is not None:
        return from_datetime(moment)
    try:
        day = date.fromisoformat(text)
    except ValueError:
        raise NotAnInstant("a time without an offset. Add Z for UTC, or an offset such as +01:00") from None
    return from_datetime(datetime.combine(day, time.min, UTC))


def parse_time_or_duration(text: str, now: Instant, *, ago: bool = False) -> Instant:
    """Parse a time, or a duration with a unit. A duration counts forward from `now`, or back with `ago`."""
    try:
        return parse_time(text)
    except NotAnInstant:
        # A number without a unit might be a date or a Unix time.
        with suppress(ValueError):
            if text.rstrip()[-1:].isalpha() and 0 <= (seconds := parse_duration(text)) <= MAX_SECONDS:
                return Instant(now + from_seconds(-seconds if ago else seconds))
        raise


def rate_fields(text: object) -> dict[str, Json]:
    """The fields of a `Rate` such as `100/min`, `0.5/s` or `100/min burst 10`. Raises `ValueError`."""
    rate, has_burst, burst = str(text).partition(" burst ")
    try:
        limit, window = _parse_rate(rate)
        given_burst = int(burst) if has_burst else None
    except ValueError, OverflowError:
        raise ValueError(
            f'is {text!r}; write for example "100/min", "20/10s" or "100/min burst 10"'
        ) from None
    return with_strict_burst({"limit": limit, "window_seconds": window, "burst": given_burst})


def _parse_rate(text: str) -> tuple[int, float]:
    """The limit and the seconds of `100/min` or `100/5m`. A fraction becomes a whole number of jobs."""
    digits, _, window = map(str.strip, text.partition("/"))
    if not digits.replace(".", "", 1).isdecimal() or not window[-1:].isalpha():
        raise ValueError(text)
    number, seconds = Fraction(digits), parse_duration(f"1{window}" if window[0].isalpha() else window)
    if number.is_integer():
        return int(number), seconds
    limit = max(int(number), 1)
    return limit, ceil(round(seconds * SECOND) * limit / number) / SECOND


def spell_rate(rate: Rate) -> str:
    """A rate as people write it. `rate_fields` reads it back as exactly the same value."""
    burst = "" if rate.is_strict else f" burst {rate.burst}"
    return f"{rate.limit}/{_spell_window(rate.window_seconds)}{burst}"


def _spell_window(microseconds: int) -> str:
    for unit, length in _WINDOWS.items():
        if not microseconds % length:
            return unit if microseconds == length else f"{microseconds // length}{unit}"
    return f"{microseconds / SECOND:f}".rstrip("0") + "s"


def parse_state(text: str) -> JobState:
    """The state of `DeadLettered`, `dead-lettered` or `DEAD_LETTERED`. Raises `ValueError`."""
    state = _STATES.get(re.sub(r"[-_ ]", "", str(text).lower()))
    if state is None:
        raise ValueError(f"{text!r} is not a state of a job. Use {', '.join(JobState)}")
    return state


def expand_cron(expression: str) -> str:
    """The fields that `@daily` and similar names stand for. Any other value is returned as it is."""
    return _CRON_NAMES.get(str(expression).strip().lower(), expression)


def decode_text(content: bytes) -> str:
    """The text of a file in UTF-8, with or without a byte order mark. Raises `NotUtf8`."""
    if b"\0" in content:  # UTF-16 without a mark can be valid UTF-8
        raise NotUtf8
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise NotUtf8 from None


def matching_tags(text: str) -> tuple[str | tuple[str, str], ...]:
    """The tags that a filter means by this string. `KEY=VALUE` is a pair, or a label with an equals sign.

    The key may have one too: `a=b=c` is a pair in two ways.
    """
    places = range(max(1, len(text) - 1 - MAX_TAG_CHARS), min(len(text) - 1, MAX_TAG_CHARS + 1))
    return (text, *((text[:at], text[at + 1 :]) for at in places if text[at] == "="))
