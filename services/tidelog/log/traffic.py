"""Keeps a slow network from looking like a silent server.

A fixed size under a fixed timeout fails on a slow network, and so does each retry. So the timeouts of a log
start again while one of its requests still transfers data, and batches are as large as the network allows.
"""

from __future__ import annotations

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
_LEAST_BYTES: Final = 64 * 1024
_GROWTH: Final = 16

T = TypeVar("T")


class BatchLimit:
    """The `size` that a transfer may have in order to take about `seconds`. By default it counts bytes."""

    def __init__(self, size: int = _FIRST_BYTES, *, least: int = _LEAST_BYTES, seconds: float = 1.0) -> None:
        self.size, self._least, self._seconds = size, least, seconds

    async def measure(self, transfer: Awaitable[T], size: int | Callable[[T], int]) -> T:
        """Return the result of a transfer, and learn from its duration. A timeout leaves the least size."""
        began, transferred = time.monotonic(), 0
        try:
            result = await transfer
            transferred = size(result) if callable(size) else size
            return result
        finally:
            self._adjust(began, transferred)

    def _adjust(self, began: float, transferred: int) -> None:
        share = (time.monotonic() - began) / self._seconds
        fitting = int(transferred / max(share, 1 / _GROWTH))
        self.size = max(self._least, min(self.size, fitting)) if share > 1 else max(self.size, fitting)


class Traffic:
    """What a log has seen of its network. All its connections share that network, and delay each other.

    Attributes:
        progressed_at: the monotonic time at which a slow request last transferred data. Only Linux tells.
        reads: the limit for a read from Postgres, which occupies one of a few connections.
        transactions: the limit for an append of a `Writer`. Kafka aborts a slow one despite its progress.
    """

    def __init__(self, first_bytes: int = _FIRST_BYTES) -> None:
        self.progressed_at = -inf
        self.reads, self.transactions = BatchLimit(first_bytes), BatchLimit(first_bytes)

    @property
    def is_slow(self) -> bool:
        """Whether a slow transfer is running, or has just ended."""
        return self.silent_seconds() < _RECENT_SECONDS

    def silent_seconds(self, since: float = -inf) -> float:
        """The seconds since a monotonic time, or since the last progress if that came later."""
        return time.monotonic() - max(since, self.progressed_at)

    def countdown(self, seconds: float) -> Callable[[], float]:
        """A function that returns how many of these seconds are left. Progress starts them again."""
        began = time.monotonic()
        return lambda: seconds - self.silent_seconds(began)


class SilenceTimeout:
    """Like `asyncio.timeout`, but it counts `Traffic.silent_seconds`.

    Attributes:
        transport: the connection that the block waits for, if any. Its progress is reported to the traffic.
    """

    def __init__(
        self, traffic: Traffic, seconds: float, transport: asyncio.BaseTransport | None = None
    ) -> None:
        self.transport = transport
        self._traffic, self._seconds = traffic, seconds
        self._timeout = asyncio.timeout(None)
        self._began = time.monotonic()
        self._bytes = 0

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self._look_within(self._seconds)
        return self

    async def __aexit__(self, *error: Any) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(*error)

    def _look_within(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(min(seconds, _LOOK_SECONDS), self._look)
        if seconds <= 0:
            self._timer.cancel()
            self._timeout.reschedule(0)

    def _look(self) -> None:
        total = _transferred(self.transport)
        self._bytes = self._bytes or total
        if total >= self._bytes + _PROGRESS_BYTES:
            self._bytes, self._traffic.progressed_at = total, time.monotonic()
        self._look_within(self._seconds - self._traffic.silent_seconds(self._began))


def _transferred(transport: asyncio.BaseTransport | None) -> int:
    """The bytes that have arrived at either end of a connection, or 0 if that is unknown."""
    if sys.platform == "linux" and transport is not None:
        with suppress(OSError, AttributeError, struct.error):  # it is closed, or is not TCP
            endpoint = transport.get_extra_info("socket")
            return sum(
                _TCP_INFO.unpack(endpoint.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            )
    return 0
