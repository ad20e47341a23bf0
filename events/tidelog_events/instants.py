"""Times and durations: microseconds in memory, RFC 3339 and seconds in JSON (docs/protocol/commands.md)."""

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache


class Instant(int):
    """A point in time: microseconds since 1970-01-01T00:00:00Z. In JSON, an RFC 3339 time."""

    __slots__ = ()

    def to_datetime(self) -> datetime:
        """This time as an aware datetime in UTC, as in `job.enqueued_at.to_datetime()`."""
        return to_datetime(self)


class Micros(int):
    """A duration in microseconds. In JSON, a number of seconds."""

    __slots__ = ()


SECOND = 1_000_000
MAX_SECONDS = 1_000_000_000
"""The longest duration in a command."""

_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_HOUR_AND_MINUTE = r"(?:[01]\d|2[0-3]):[0-5]\d"
TIME_PATTERN = (
    rf"\d{{4}}-\d{{2}}-\d{{2}}[Tt]{_HOUR_AND_MINUTE}:[0-5]\d(?:\.\d{{1,9}})?(?:[Zz]|[+-]{_HOUR_AND_MINUTE})"
)
"""Checks only the form of a time, so February 30th matches too."""
_RFC_3339 = re.compile(TIME_PATTERN, re.ASCII)
_BASIC = str.maketrans("", "", "-:")
_ONE_MICROSECOND = timedelta(microseconds=1)
FIRST_INSTANT = Instant((datetime.min.replace(tzinfo=UTC) - _UNIX_EPOCH) // _ONE_MICROSECOND)
LAST_INSTANT = Instant((datetime.max.replace(tzinfo=UTC) - _UNIX_EPOCH) // _ONE_MICROSECOND)
"""The end of the year 9999."""


class NotAnInstant(ValueError):
    """A time is malformed, has no time zone, or is outside the years 0001 to 9999 in UTC."""


@lru_cache(maxsize=4_096)  # the jobs of a claim have the same lease expiry
def parse_instant(text: str) -> Instant:
    """Parse an RFC 3339 time. Digits beyond the microsecond are cut off.

    Raises:
        NotAnInstant: the text has another form, no offset, more than nine fraction digits, hour 24, second
            60, or a day that does not exist.
    """
    if _RFC_3339.fullmatch(text) is None:
        raise NotAnInstant(
            "not an RFC 3339 time with an offset and at most nine fraction digits (2026-01-31T09:00:00Z)"
        )
    try:
        micros = (datetime.fromisoformat(text.upper()) - _UNIX_EPOCH) // _ONE_MICROSECOND
    except (ValueError, OverflowError) as error:
        raise NotAnInstant(f"not a valid time: {error}") from None
    return _checked(micros)


def _checked(micros: int) -> Instant:
    # The offset of a valid datetime can move it out of these years.
    if not FIRST_INSTANT <= micros <= LAST_INSTANT:
        raise NotAnInstant("a time outside the years 0001 to 9999 in UTC")
    return Instant(micros)


@lru_cache(maxsize=4_096)  # the events of a batch have the same time
def format_instant(instant: Instant) -> str:
    """Format an instant as RFC 3339 in UTC, with a fraction only if there is one."""
    return f"{to_datetime(instant).replace(tzinfo=None).isoformat()}Z"


def format_basic(instant: Instant) -> str:
    """Format an instant as `YYYYMMDDTHHMMSSZ`, which is valid in a job id. Drops the fraction."""
    return f"{to_datetime(instant).replace(tzinfo=None, microsecond=0).isoformat()}Z".translate(_BASIC)


def to_datetime(instant: Instant) -> datetime:
    """Convert an instant to an aware datetime in UTC."""
    return _UNIX_EPOCH + timedelta(microseconds=instant)


def from_datetime(moment: datetime) -> Instant:
    """Convert an aware datetime to an instant.

    Raises:
        NotAnInstant: the datetime has no time zone, or is outside the years 0001 to 9999 in UTC.
    """
    if moment.tzinfo is None or moment.utcoffset() is None:
        raise NotAnInstant(f"{moment!r} has no time zone; give one, for example datetime.now(UTC)")
    return _checked((moment - _UNIX_EPOCH) // _ONE_MICROSECOND)


def later(instant: Instant, delay: Micros) -> Instant:
    """Add a delay to an instant. The result is at most `LAST_INSTANT`."""
    return Instant(min(instant + delay, LAST_INSTANT))


def from_seconds(seconds: float) -> Micros:
    """Convert seconds to a duration, rounded to microseconds (docs/protocol/commands.md)."""
    if isinstance(seconds, int):
        return Micros(seconds * SECOND)
    return Micros(round(seconds * SECOND))


def to_seconds(micros: Micros) -> int | float:
    """Convert a duration to seconds, as an integer if there is no fraction."""
    whole, rest = divmod(micros, SECOND)
    return micros / SECOND if rest else whole
