"""Time zones: the IANA database that comes with Tidelog, and the times at which clocks change.

Zones are read from the package `tzdata` and never from the machine, so schedules tick at the same times on
every host. A zone is named by its key in that database, including old names (`EST`, `US/Eastern`). An offset
such as `+02:00` is not a key, but `Etc/GMT-2` is. Its sign is inverted, as in POSIX.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from importlib.metadata import version
from importlib.resources import files
from typing import NamedTuple, NewType
from zoneinfo import ZoneInfo

UnixTime = NewType("UnixTime", int)
"""Whole seconds since 1970-01-01T00:00:00Z."""

DAY = 86_400
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
FIRST_TIME = UnixTime((datetime.min.replace(tzinfo=UTC) - _EPOCH) // _SECOND + DAY)
LAST_TIME = UnixTime((datetime.max.replace(tzinfo=UTC) - _EPOCH) // _SECOND - DAY)
"""Between these two, the local year is 1 to 9999 in every zone, as `datetime` requires."""

_STEP = 3 * DAY
_CYCLE_START = 2_200
"""From this year on, every zone follows a yearly rule, so its changes repeat every 400 years."""
_CYCLE_YEARS = 400
_CYCLE_SECONDS = 146_097 * DAY


class UnknownZone(ValueError):
    """The database has no such zone."""


class OffsetChange(NamedTuple):
    """A change of a zone's clocks: when, and the offsets from UTC before and after it, in seconds."""

    at: UnixTime
    before: int
    after: int


@dataclass(frozen=True)
class Zone:
    """The offsets of a time zone from UTC."""

    info: ZoneInfo
    _changes: dict[int, tuple[OffsetChange, ...]] = field(default_factory=dict, compare=False)

    def offset_at(self, time: UnixTime) -> int:
        """The offset from UTC, in seconds."""
        clamped = min(max(time, FIRST_TIME), LAST_TIME)
        local = self.info.fromutc((_EPOCH + timedelta(seconds=clamped)).replace(tzinfo=self.info))
        offset = local.utcoffset()
        return 0 if offset is None else offset // _SECOND

    def changes(self, first: UnixTime, end: UnixTime) -> list[OffsetChange]:
        """The changes at `first` or later and before `end`, in order."""
        if end <= first:
            return []
        found = [change for year in range(_year(first), _year(end) + 1) for change in self._changes_in(year)]
        times = [change.at for change in found]
        return found[bisect_left(times, first) : bisect_left(times, end)]

    def _changes_in(self, year: int) -> tuple[OffsetChange, ...]:
        cycles = max((year - _CYCLE_START) // _CYCLE_YEARS, 0)
        same_year = year - cycles * _CYCLE_YEARS
        known = self._changes.get(same_year)
        if known is None:
            known = self._changes[same_year] = tuple(self._find_changes(same_year))
        if cycles == 0:
            return known
        return tuple(change._replace(at=UnixTime(change.at + cycles * _CYCLE_SECONDS)) for change in known)

    def _find_changes(self, year: int) -> list[OffsetChange]:
        """Compare the offsets of every third day: since 1970, no zone has changed twice within six days."""
        found: list[OffsetChange] = []
        start = _start_of(year)
        end = _start_of(year + 1)
        before = self.offset_at(UnixTime(start - 1))
        for day in range(start, end, _STEP):
            last = UnixTime(min(day + _STEP, end) - 1)
            after = self.offset_at(last)
            if after != before:
                first_after = bisect_right(
                    range(day, last), False, key=lambda at: self.offset_at(UnixTime(at)) != before
                )
                found.append(OffsetChange(UnixTime(day + first_after), before, after))
                before = after
        return found


def _year(time: UnixTime) -> int:
    return (_EPOCH + timedelta(seconds=min(max(time, FIRST_TIME), LAST_TIME))).year


def _start_of(year: int) -> int:
    return (datetime(year, 1, 1, tzinfo=UTC) - _EPOCH) // _SECOND if year <= 9999 else LAST_TIME


@dataclass(frozen=True)
class ZoneDatabase:
    """A release of the time zone database.

    Attributes:
        release: differs if schedules may tick at other times than with another release.
        keys: the names of the zones, each with the key of its data in `tzdata`.
    """

    release: str
    keys: Mapping[str, str]

    def zone(self, name: str) -> Zone:
        """Return a zone. Raises `UnknownZone`."""
        key = self.keys.get(name)
        if key is None:
            raise UnknownZone(_unknown(name, self.release))
        return _load(key)


def _unknown(name: str, release: str) -> str:
    if name[:1] in ("+", "-"):
        return f"{name[:80]!r} is an offset, not a time zone. For two hours ahead of UTC use Etc/GMT-2"
    return (
        f"{name[:80]!r} is not in the IANA time zone database ({release}). Use a name such as Europe/Berlin, "
        "America/New_York or UTC"
    )


@lru_cache(maxsize=1_024)
def _load(key: str) -> Zone:
    with files("tzdata").joinpath("zoneinfo", *key.split("/")).open("rb") as file:
        return Zone(ZoneInfo.from_file(file, key))


def _bundled() -> ZoneDatabase:
    keys = files("tzdata").joinpath("zones").read_text(encoding="ascii").split()
    # cronsim parses the expressions, so another release of it may also change when a schedule ticks.
    release = f"tzdata {version('tzdata')}, cronsim {version('cronsim')}"
    return ZoneDatabase(release, {key: key for key in keys if key != "Factory"})


BUNDLED = _bundled()
"""The database of the installed `tzdata`."""
