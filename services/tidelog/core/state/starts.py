"""Counts the recent starts of a queue or a key, so that no window of a strict rate holds too many.

One time for each start would take too much memory, so the starts within a fiftieth of a window form a group.
A group counts as if all its jobs had started with its last one. So the count is never too low, and a start
holds its place at most 2 % longer than it must.
"""

from itertools import groupby, takewhile
from struct import Struct
from typing import Final

import msgspec

from tidelog_events.instants import Instant, Micros

_GROUP: Final = Struct("<qI")
"""The time of a group's last start, and the number of its starts."""
_GROUPS_PER_WINDOW: Final = 50


class RecentStarts(msgspec.Struct, frozen=True, gc=False):
    """The starts that a rate may still have to count.

    Attributes:
        span: how long a start is kept. It is the longest window since this was last empty, so that an
            override with a shorter window forgets nothing that the declared rate counts.
        groups: the packed groups, oldest first. There is at least one.
    """

    span: Micros
    groups: bytes

    @classmethod
    def first(cls, now: Instant, window: Micros) -> RecentStarts:
        """A single start."""
        return cls(window, _GROUP.pack(now, 1))

    @property
    def forgotten_at(self) -> Instant:
        """When the last start is too old to count."""
        return Instant(self._last_group()[0] + self.span)

    def count(self, now: Instant, window: Micros) -> int:
        """How many jobs have started in the window that ends now."""
        begin = now - window
        return sum(number for at, number in _GROUP.iter_unpack(self.groups) if at > begin)

    def below(self, limit: int, now: Instant, window: Micros) -> Instant:
        """From when on the window holds fewer than `limit` starts."""
        for at, number in reversed(list(_GROUP.iter_unpack(self.groups))):
            limit -= number
            if limit <= 0:
                return max(now, Instant(at + window))
        return now

    def with_start(self, now: Instant, window: Micros) -> RecentStarts:
        """These starts, and one more."""
        at, number = self._last_group()
        if _slot(at, window) == _slot(now, window):
            return RecentStarts(self.span, self.groups[: -_GROUP.size] + _GROUP.pack(now, number + 1))
        kept = self.for_window(now, window)
        if kept is None:
            return self.first(now, window)
        return RecentStarts(kept.span, kept.groups + _GROUP.pack(now, 1))

    def for_window(self, now: Instant, window: Micros) -> RecentStarts | None:
        """What a rate with this window keeps of these starts. None if all are too old."""
        span, begin = max(self.span, window), now - min(self.span, window)
        older = list(takewhile(lambda group: group[0] <= begin, _GROUP.iter_unpack(self.groups)))
        kept = [group for group in older if group[0] + self.span > now]
        groups = _merged(kept, span) + self.groups[len(older) * _GROUP.size :]
        return RecentStarts(span, groups) if groups else None

    def _last_group(self) -> tuple[int, int]:
        return _GROUP.unpack_from(self.groups, len(self.groups) - _GROUP.size)


def _slot(at: int, window: Micros) -> int:
    return at * _GROUPS_PER_WINDOW // window


def _merged(groups: list[tuple[int, int]], window: Micros) -> bytes:
    """The same starts, packed in the groups of a longer window."""
    slots = (list(members) for _, members in groupby(groups, lambda group: _slot(group[0], window)))
    return b"".join(_GROUP.pack(members[-1][0], sum(number for _, number in members)) for members in slots)
