"""Keeps the bookmark of a running observer up to date."""

import logging
import time
from collections.abc import Mapping
from math import inf
from typing import Final

from tidelog.log.port import Log, LogError
from tidelog.log.topics import Topics
from tidelog.observer.bookmarks import Bookmark, write_bookmark

_logger: Final = logging.getLogger("tidelog.observer")

_BOOKMARK_SECONDS: Final = 3_600.0
"""If the offsets expire after a crash, the events of this time are delivered again."""
_IDLE_SECONDS: Final = 24 * 3_600.0
"""Even a bookmark that has not changed is written again, so that the topic's retention does not take it."""


class Bookmarker:
    """Writes the bookmarks of one observer. A failure is logged, and never stops the observer."""

    def __init__(self, log: Log, topics: Topics, observer_id: str, application: str | None) -> None:
        self._log = log
        self._topics = topics
        self._observer_id = observer_id
        self._application = application
        self._marked: Mapping[int, int] = {}
        self._marked_at = -inf

    async def mark_if_due(self, offsets: Mapping[int, int]) -> None:
        """Bookmark committed offsets if they include a new partition, or the last bookmark is old."""
        may_lose_progress = self._log.is_shared and offsets != self._marked  # in Postgres, no offset expires
        interval = _BOOKMARK_SECONDS if may_lose_progress else _IDLE_SECONDS
        if not offsets.keys() <= self._marked.keys() or time.monotonic() - self._marked_at >= interval:
            await self.mark(offsets)

    async def mark(self, offsets: Mapping[int, int]) -> None:
        """Bookmark committed offsets."""
        if not offsets:
            return
        self._marked, self._marked_at = offsets, time.monotonic()
        bookmark = Bookmark(dict(offsets), owner=self._application)
        try:
            await write_bookmark(self._log, self._topics, self._observer_id, bookmark)
        except LogError as error:
            _logger.warning("The bookmark of observer %s was not saved: %s", self._observer_id, error)
