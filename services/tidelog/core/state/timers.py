"""Timers for leases, parked claims, queues and schedules."""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Any, Final, Generic, TypeVar

from tidelog_events.instants import Instant

K = TypeVar("K", bound=Any)

MIN_STALE: Final = 64
"""A heap with fewer stale entries is not rebuilt."""


def earliest(one: Instant | None, other: Instant | None) -> Instant | None:
    """The earlier of two timers, where None is a timer that is not set."""
    if one is None or other is None:
        return other if one is None else one
    return min(one, other)


class Timers(Generic[K]):
    """One timer for each key. Timers that are due together fire in the order of their keys."""

    __slots__ = ("_due", "_heap")

    def __init__(self) -> None:
        self._due: dict[K, Instant] = {}
        self._heap: list[tuple[Instant, K]] = []

    def set(self, key: K, due: Instant | None) -> None:
        """Set or move the timer of a key; None removes it."""
        if due is None:
            self._due.pop(key, None)
        elif self._due.get(key) != due:
            self._due[key] = due
            heappush(self._heap, (due, key))
            if len(self._heap) > 2 * len(self._due) + MIN_STALE:
                self._heap = [(due, key) for key, due in self._due.items()]
                heapify(self._heap)

    def first(self) -> Instant | None:
        """When the first timer is due."""
        heap = self._heap
        while heap and self._due.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0][0] if heap else None

    def take_due(self, now: Instant, limit: int | None = None) -> list[K]:
        """Remove the timers that are due, the earliest first, at most `limit`. Returns their keys, sorted."""
        due: list[K] = []
        while len(due) != limit and (first := self.first()) is not None and first <= now:
            key = heappop(self._heap)[1]
            del self._due[key]
            due.append(key)
        return sorted(due)

    def each_due(self, now: Instant, limit: int) -> Iterator[K]:
        """As `take_due`, but a timer is removed only when its turn comes. So the caller may stop early."""
        due: dict[K, Instant] = {}
        while len(due) != limit and (first := self.first()) is not None and first <= now:
            due[heappop(self._heap)[1]] = first
        for key, first in due.items():
            heappush(self._heap, (first, key))
        for key in sorted(due):
            if self._due.get(key, now + 1) <= now:  # the cascade of an earlier one may have removed it
                del self._due[key]
                yield key
