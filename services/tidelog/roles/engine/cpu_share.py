"""Shares an engine's CPU time between the partitions that it serves, its takeovers and its copies.

Threads do the work of takeovers and copies. But after each of its system calls, the event loop has to wait
for the interpreter lock, and the wait grows with the number of busy threads.
"""

import asyncio
import time
from bisect import bisect
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import thread_time
from typing import Final

_SIZE_CLASSES: Final = (5_000, 50_000, 500_000)
"""The numbers of waiting jobs that divide small backlogs from larger ones."""
_IDLE_SHARE: Final = 0.5
"""After a part that took a second to write, copies wait until the event loop has been idle for this long."""
_TAKEOVER_SECONDS: Final = 1.0
"""Copies wait this long for a takeover, which makes many requests."""
_LOOK_SECONDS: Final = 0.02


class CpuShare:
    """Limits the busy threads of one engine."""

    def __init__(self) -> None:
        self._restoring = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._copying = asyncio.Lock()
        self._owed = 0.0

    def to_restore(self, backlog: int) -> asyncio.Lock:
        """Let one partition of each size restore its state, so that none waits for a much larger one.

        Partitions of the same size would gain nothing from running concurrently: all would finish last.
        """
        return self._restoring[bisect(_SIZE_CLASSES, backlog)]

    @asynccontextmanager
    async def to_copy(self) -> AsyncIterator[None]:
        """Let one copy at a time write a part, once the event loop has had time to spare since the last."""
        async with self._copying:
            while self._owed > _LOOK_SECONDS:
                began, used = time.monotonic(), thread_time()
                await asyncio.sleep(_LOOK_SECONDS)
                self._owed -= time.monotonic() - began - (thread_time() - used)
            began = time.monotonic()
            yield
            self._owed += _IDLE_SHARE * (time.monotonic() - began)

    def note_takeover(self) -> None:
        """Make the copies wait for a takeover that begins."""
        self._owed = max(self._owed, _TAKEOVER_SECONDS)
