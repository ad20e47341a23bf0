"""Keeps a reserve of disk space for an engine's own partitions: copies exist only while it is free."""

from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from tidelog.roles.engine import disk
from tidelog.roles.engine.replica import in_thread
from tidelog.roles.engine.store import StoreFailed, delete_unused

_RESERVE_BYTES: Final = 1024**3
"""The room for compactions and growth. If all stores together are smaller, their size is enough."""
_UNUSED_SECONDS: Final = 1_800.0
"""A store that the engine does not need is kept this long, because a rollout may bring its partition back."""


class DiskReserve:
    """Measures the stores in a folder, deletes the unused ones, and refuses copies that have no room.

    Args:
        spared: returns the partitions whose closed stores must stay, or None if all must.
        grace: for how many seconds a closed store stays even on a short disk. Another engine that shares the
            folder may be between two terms.

    Attributes:
        sizes: the bytes of each partition's store, as last measured.
    """

    def __init__(
        self, folder: Path | None, prefix: str, spared: Callable[[], Collection[int] | None], grace: float
    ) -> None:
        self.sizes = Counter[int]()
        self._folder, self._prefix, self._spared, self._grace = folder, prefix, spared, grace

    async def measure(self) -> None:
        """Look which stores are on the disk."""
        if self._folder is not None:
            self.sizes = await in_thread(disk.store_sizes, self._folder, self._prefix)

    async def tidy(self) -> None:
        """Delete the stores that are not needed, and measure the others."""
        if self._folder is not None and (spared := self._spared()) is not None:
            seconds = _UNUSED_SECONDS if disk.room(self._folder).free >= _RESERVE_BYTES else self._grace
            await in_thread(delete_unused, self._folder, self._prefix, seconds, spared)
            await self.measure()

    async def check(self, more: float, *, is_incoming: bool) -> None:
        """Raise `StoreFailed` unless the reserve and `more` bytes are free, once unused stores are deleted.

        The copy of an incoming partition may use half of the reserve, so that other copies give way first.
        """
        if self._folder is None or disk.room(self._folder).free >= _RESERVE_BYTES + more:
            return
        await self.tidy()
        reserve = min(_RESERVE_BYTES, self.sizes.total()) // (2 if is_incoming else 1)
        if (free := disk.room(self._folder).free) < reserve + more:
            raise StoreFailed(
                f"Only {free / 1e6:,.0f} MB are free on the disk of {self._folder}. Make room on it, or set"
                " TIDELOG_STORE to a folder on a larger disk."
            )
