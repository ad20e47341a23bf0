"""Collects events for a moment before they are written, so that a short job is one insert and no update."""

from typing import TYPE_CHECKING, Final

from tidelog.util.clock import unless_stopped

if TYPE_CHECKING:
    import asyncio

    from tidelog.log.port import Reader, Record
    from tidelog_projections.wakeups import Listener

READ_SECONDS: Final = 1.0
"""How long an idle projector takes to notice that its partitions have changed."""
_FETCH_SECONDS: Final = 0.02
"""After a wait, a reader of Kafka has only the first new records. It gets this long to fetch the others."""
_FULL_BYTES: Final = 2 * 1024 * 1024
"""Logs return fewer records if these are large. So a batch of this size is full too."""


class Batcher:
    """Reads the batches of a projector. It does not wait during a backlog, or while a reader waits.

    Args:
        listener: is notified when a reader waits.
        delay: how long to collect events, in seconds.
        max_records: the most records in a batch.
    """

    def __init__(self, listener: Listener, delay: float, max_records: int) -> None:
        self._listener = listener
        self._delay = delay
        self.max_records = max_records
        self.was_full = False
        self._was_woken = False

    async def read(self, reader: Reader, stop: asyncio.Event) -> list[Record]:
        """The next batch, which may be empty. The caller has written the last one."""
        if self._was_woken:  # the rest of what was held back
            self._was_woken = False
            records = await reader.read(max_records=self.max_records, timeout=_FETCH_SECONDS)
        else:
            await self._listener.release()
            first = reader.read(max_records=self.max_records, timeout=READ_SECONDS)
            records = await unless_stopped(stop, first) or []
            if records and self._delay and not (self.was_full or self._is_full(records)):
                await self._collect(reader, records, stop)
        self.was_full = self._is_full(records)
        return records

    async def _collect(self, reader: Reader, records: list[Record], stop: asyncio.Event) -> None:
        if not await self._listener.hold():
            return
        self._was_woken = bool(await unless_stopped(stop, self._listener.wait(self._delay)))
        for timeout in (0,) if self._was_woken else (0, _FETCH_SECONDS):
            if not self._is_full(records):
                records += await reader.read(max_records=self.max_records - len(records), timeout=timeout)

    def _is_full(self, records: list[Record]) -> bool:
        return (
            len(records) >= self.max_records
            or sum(len(record.value or b"") for record in records) >= _FULL_BYTES
        )
