"""Notices that a topic was deleted and created again while it is read.

Kafka's clients fetch by name. So a reader continues at its old offset as soon as the new topic is that long.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from math import inf
from typing import Final

from tidelog.log.port import Log, OffsetOutOfRange

_CHECK_SECONDS: Final = 0.5
"""The interval between checks: a request after each read would slow every job down. A topic that is deleted,
created and filled beyond the reader's offset within this time is noticed at the next check."""
_IDLE_CHECK_SECONDS: Final = 30.0
"""The interval for a reader without records, which can do no harm."""


class TopicReplaced(OffsetOutOfRange):
    """The topic with this name is not the one that the offsets belong to."""


class TopicWatch:
    """Compares the ids of topics with those that a reader's offsets belong to.

    Args:
        log: the log.
        ids: by topic, as `Log.topic_ids` returned them. Without any, nothing is checked.
    """

    def __init__(self, log: Log, ids: Mapping[str, str]) -> None:
        self._log = log
        self._ids = ids
        self._checked_at = -inf

    async def check(self, *, is_idle: bool = False) -> None:
        """Check the ids before the records of a read are used. Raises `TopicReplaced`, `LogUnavailable`."""
        now = time.monotonic()
        if not self._ids or now - self._checked_at < (_IDLE_CHECK_SECONDS if is_idle else _CHECK_SECONDS):
            return
        # A missing topic does not count: a broker that has just started reports none.
        for topic, found in (await self._log.topic_ids(list(self._ids))).items():
            if is_another(self._ids[topic], found):
                raise TopicReplaced(f"The topic {topic} was deleted and created again.")
        self._checked_at = now


def is_another(known: str | None, found: str | None) -> bool:
    """Whether two ids are of different topics. False if one of them is unknown."""
    return bool(known and found and known != found)
