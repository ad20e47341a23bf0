"""Keeps the bookmarks of a running observer, and warns if its offsets have expired."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Final

from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Log, LogError, TopicPartition
from tidelog.log.tail import bounds_of, first_records
from tidelog.log.topics import Topics
from tidelog.observer.bookmarks import Bookmark, OffsetGap, read_bookmarks, write_bookmark
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import listed, plural

_logger: Final = logging.getLogger("tidelog.observer")

_BOOKMARK_SECONDS: Final = 24 * 3_600.0


class ExpiryWatch:
    """Watches the offsets of one observer. Its failures are logged, and never stop the observer."""

    def __init__(self, log: Log, topics: Topics, observer_id: str) -> None:
        self._log, self._topics, self._observer_id = log, topics, observer_id
        self._marked: Mapping[int, int] = {}
        self._due = 0.0

    async def mark(self, offsets: Mapping[int, int], *, is_last: bool = False) -> None:
        """Bookmark committed offsets: for new partitions, once a day, and when the process stops."""
        is_due = is_last or time.monotonic() >= self._due or not offsets.keys() <= self._marked.keys()
        if offsets and is_due and offsets != self._marked:
            self._marked, self._due = offsets, time.monotonic() + _BOOKMARK_SECONDS
            await write_bookmark(self._log, self._topics, self._observer_id, Bookmark(dict(offsets)))

    async def check(self, starts: Mapping[int, int]) -> None:
        """Warn if it has read any of these partitions before. They have no committed offset."""
        try:
            known = (await read_bookmarks(self._log, self._topics))[self._observer_id].offsets
            if not (expired := starts.keys() & known.keys()):
                return
            gap = await self._gap({each: (known[each], starts[each]) for each in expired})
            outcome = "It skips no event, but may repeat some."
            if gap.events:
                outcome = f"It skips up to {plural(gap.events, 'event')}. {gap.advice(self._observer_id)}"
            _logger.warning(
                "The offsets of observer %s have expired in %s, so it begins at its declared start. %s",
                *(self._observer_id, listed(expired), outcome),
            )
            if gap.events:
                bookmark = Bookmark(dict(starts), [gap])
                await write_bookmark(self._log, self._topics, self._observer_id, bookmark)
        except LogError as error:
            _logger.warning("Observer %s could not check for expired offsets: %s", self._observer_id, error)

    async def _gap(self, moves: Mapping[int, tuple[int, int]]) -> OffsetGap:
        """The events between the old and the new offset of each partition."""
        spans = {TopicPartition(self._topics.transitions, each): move for each, move in moves.items()}
        bounds = await bounds_of(self._log, spans)
        kept = {tp: (max(old, bounds[tp][0]), new) for tp, (old, new) in spans.items() if old < new}
        first = await first_records(self._log, kept, timeout=LOG_TIMEOUT)
        times = [1_000 * each.written_at for each in first.values() if each.written_at]
        skipped = sum(max(new - old, 0) for old, new in moves.values())
        return OffsetGap(skipped, min(times, default=None), int(wall_clock()))
