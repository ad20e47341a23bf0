"""Keeps a slow network from looking like a silent server.

A fixed size under a fixed timeout fails on a slow network, and so does each retry. So the timeouts of a log
start again while their request still transfers data, and batches are as large as the network allows.
"""

import asyncio
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Any, Final, Self, TypeVar

_LOOK_SECONDS: Final = 1.0
_RECENT_SECONDS: Final = 5.0
_PROGRESS_BYTES: Final = 4_096
"""Less is no progress, because the kernel of a server that hangs still acknowledges small requests."""
_TCP_INFO: Final = struct.Struct("120xQQ")
"""`tcpi_bytes_acked` and `tcpi_bytes_received` in Linux's `tcp_info`."""
_FIRST_BYTES: Final = 256 * 1024
"""The limit when a network has just turned out to be slow."""
_LEAST_BYTES: Final = 64 * 1024
_GROWTH: Final = 16
_SLOWEST_RATE: Final = 125_000
_THROTTLED_SECONDS: Final = 60.0
"""A pause counts for this long after its end."""

T = TypeVar("T")


class BatchLimit:
    """The `size` that a transfer may have. By default it counts bytes.

    It shrinks only after a timeout, or while the network `is_slow`: a smaller batch does not help with a
    server that is slow or far. It aims at transfers of `seconds`, about a third of their timeout.
    """

    def __init__(
        self,
        size: int,
        is_slow: Callable[[], bool] = lambda: False,
        *,
        least: int = _LEAST_BYTES,
        seconds: float = 3.0,
    ) -> None:
        self._size, self._is_slow, self._least, self._seconds = size, is_slow, least, seconds

    @property
    def size(self) -> int:
        """The limit for the next transfer."""
        if self._size == sys.maxsize and self._is_slow():
            self._size = _FIRST_BYTES
        return self._size

    def shrink(self) -> None:
        """Keep the next transfer small."""
        self._size = min(self._size, _FIRST_BYTES)

    async def measure(self, transfer: Awaitable[T], size: int | Callable[[T], int]) -> T:
        """Return the result of a transfer, and learn from its duration. A timeout leaves the least size."""
        began = time.monotonic()
        try:
            result = await transfer
        except BaseException:
            if time.monotonic() - began > self._seconds:
                self._size = self._least
            raise
        share = max((time.monotonic() - began) / self._seconds, 1 / _GROWTH)
        if not self._is_slow():
            share = min(share, 0.5) if share <= 1 else 1  # a full batch in time at least doubles the limit
        fitting = int((size(result) if callable(size) else size) / share)
        self._size = max(self._least, min(self.size, fitting)) if share > 1 else max(self.size, fitting)
        return result


class Traffic:
    """What a log has seen of its network. All its connections share that network, and delay each other.

    Attributes:
        progressed_at: the monotonic time at which a slow request last transferred data. Only Linux tells.
        connected_at: the monotonic time at which a log in Postgres last connected again, as after a crash.
        reads: the limit for a read from Postgres, which occupies one of a few connections.
        transactions: the limit for an append of a `Writer`. Kafka aborts a slow one despite its progress.
    """

    def __init__(self) -> None:
        self.progressed_at = self.connected_at = -inf
        self._pauses: list[tuple[float, float]] = []
        """The seconds of each pause that no later one exceeds, and until when it counts."""
        self.reads = BatchLimit(sys.maxsize, lambda: self.is_slow)
        self.transactions = BatchLimit(sys.maxsize, lambda: self.is_slow)

    @property
    def is_slow(self) -> bool:
        """Whether a slow transfer is running, or has just ended."""
        return time.monotonic() - self.progressed_at < _RECENT_SECONDS

    @property
    def throttle_seconds(self) -> float:
        """The longest pause that a server has recently demanded, and otherwise 0."""
        while self._pauses and self._pauses[0][1] <= time.monotonic():
            del self._pauses[0]
        return self._pauses[0][0] if self._pauses else 0.0

    def note_throttle(self, seconds: float) -> None:
        """Note that a server demands a pause."""
        longer = [pause for pause in self._pauses if pause[0] > seconds]
        self._pauses = [*longer, (seconds, time.monotonic() + seconds + _THROTTLED_SECONDS)]

    def look(self, transport: asyncio.BaseTransport | None, before: int) -> int:
        """The bytes that a connection has transferred, or `before` if that is no progress. Begin with 0."""
        total = _transferred(transport)
        if before and total < before + _PROGRESS_BYTES:
            return before
        if before:
            self.progressed_at = time.monotonic()
        return total

    def seconds_left(self, seconds: float, since: float, size: int = 0) -> float:
        """What is left of a timeout that began at a monotonic time.

        Slow transfers extend it, by at most its own length and the time for `size` bytes at 1 Mbit/s.
        Throttling extends it by `throttle_seconds`.
        """
        excused = min(max(self.progressed_at - since, 0), seconds + size / _SLOWEST_RATE)
        return since + excused + seconds + self.throttle_seconds - time.monotonic()


class SilenceTimeout:
    """Like `asyncio.timeout`, but it goes by `Traffic.seconds_left`, and its own progress starts it again.

    Attributes:
        transport: the connection that the block waits for, if any. Its progress is reported to the traffic.
    """

    def __init__(
        self, traffic: Traffic, seconds: float, transport: asyncio.BaseTransport | None = None, size: int = 0
    ) -> None:
        self.transport = transport
        self._traffic, self._seconds, self._size = traffic, seconds, size
        self._timeout = asyncio.timeout(None)
        self._began = self._since = time.monotonic()
        self._bytes = 0

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self._look_within(min(self._seconds, _LOOK_SECONDS / 2))
        return self

    async def __aexit__(self, *error: Any) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(*error)

    def restart(self, *_: object) -> None:
        """Note that a part of the work is done."""
        self._since = time.monotonic()

    def _look_within(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(min(seconds, _LOOK_SECONDS), self._look)
        if seconds <= 0:
            self._timer.cancel()
            self._timeout.reschedule(0)

    def _look(self) -> None:
        before, now = self._bytes, time.monotonic()
        self._bytes = self._traffic.look(self.transport, before)
        if before and self._bytes > before:
            self._since = now
        left = self._traffic.seconds_left(self._seconds, self._since, self._size)
        self._look_within(min(left, now - self._began))


def _transferred(transport: asyncio.BaseTransport | None) -> int:
    """The bytes that have arrived at either end of a connection, or 0 if that is unknown."""
    if sys.platform == "linux" and transport is not None:
        with suppress(OSError, AttributeError, struct.error):  # it is closed, or is not TCP
            endpoint = transport.get_extra_info("socket")
            return sum(
                _TCP_INFO.unpack(endpoint.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            )
    return 0
