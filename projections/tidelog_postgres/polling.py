"""One polling loop for all callers that wait for rows."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from tidelog_events.backoff import ExponentialDelay
from tidelog_postgres.errors import ProjectionUnavailable

_FIRST_DELAY: Final = 0.002
_GROWTH: Final = 1.5
"""Small, because a projector that the first poll wakes takes a few milliseconds."""
_LAST_DELAY: Final = 0.05
_KEYS_AT_ONCE: Final = 1_000
_PAUSE_FACTOR: Final = 4
"""After a poll for all callers, pause for at least this many times its duration.

So polling takes at most a fifth of the time, even with 100,000 callers.
"""
_LONGEST_READ: Final = 0.1
"""The most seconds that one read counts for.

A longer read has waited for a failover or a lock, which is no reason to pause longer before the next read.
"""

K = TypeVar("K")
V = TypeVar("V")


@dataclass(slots=True, eq=False)
class _Waiter(Generic[K, V]):
    key: K
    deadline: float
    value: asyncio.Future[V | None]


class SharedPoll(Generic[K, V]):
    """Waits until keys have values. It polls only while there are callers.

    Args:
        read: returns the existing values of up to 1,000 keys.
        wake: called after each poll that leaves callers waiting. Its time does not lengthen the pause.
            Without it, the poll keeps a steady pace, which suits callers that come back after each value.
        growth: with `wake`, by which factor each pause is longer than the one before.
    """

    def __init__(
        self,
        read: Callable[[Collection[K]], Awaitable[Mapping[K, V]]],
        wake: Callable[[], Awaitable[None]] | None = None,
        growth: float = _GROWTH,
    ) -> None:
        self._growth = growth
        self._read = read
        self._wake = wake
        self._new: list[_Waiter[K, V]] = []
        self._waiters: list[_Waiter[K, V]] = []
        self._has_new = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def wait(self, key: K, *, timeout: float) -> V | None:
        """The value of a key as soon as it exists. None at the first poll after `timeout` seconds.

        Polls at least once, whatever the timeout. Raises the errors of `read`. If Postgres is unavailable, it
        polls again until the timeout.
        """
        deadline = time.monotonic() + timeout
        waiter = _Waiter[K, V](key, deadline, asyncio.get_running_loop().create_future())
        self._new.append(waiter)
        self._has_new.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        return await waiter.value

    async def close(self) -> None:
        """Stop polling. Waiting callers get `ProjectionUnavailable`."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        try:
            await self._poll()
        except asyncio.CancelledError:
            self._fail_all(ProjectionUnavailable("The connection to Postgres was closed during this call."))
            raise
        except Exception as error:  # noqa: BLE001  every waiter raises it
            self._fail_all(error)

    async def _poll(self) -> None:
        delay = ExponentialDelay(_FIRST_DELAY if self._wake else _LAST_DELAY, _LAST_DELAY, self._growth)
        next_poll, pause_ends = 0.0, 0.0
        while self._new or self._waiters:
            new, self._new = self._new, []
            self._waiters += new
            self._has_new.clear()
            now = time.monotonic()
            if now >= next_poll:
                took = await self._poll_for(self._waiters)
                self._waiters = [waiter for waiter in self._waiters if not waiter.value.done()]
                ended = time.monotonic()
                pause_ends = ended + _PAUSE_FACTOR * took
                next_poll = max(pause_ends, ended + delay.take())
            elif self._wake is None:
                await asyncio.sleep(next_poll - now)
            elif new:
                # Poll for new callers at once: their row may exist already.
                await self._poll_for(new)
                delay.reset()
                next_poll = min(next_poll, max(pause_ends, time.monotonic() + delay.seconds))
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(next_poll - now):
                        await self._has_new.wait()
                continue
            if self._wake and any(not waiter.value.done() for waiter in new or self._waiters):
                with suppress(ProjectionUnavailable):  # the next poll fails too
                    await self._wake()

    async def _poll_for(self, waiters: list[_Waiter[K, V]]) -> float:
        """Read the values once. Returns the seconds that this cost Postgres and this process."""
        took = 0.0
        left = [waiter for waiter in waiters if not waiter.value.done()]
        for start in range(0, len(left), _KEYS_AT_ONCE):
            part = left[start : start + _KEYS_AT_ONCE]
            began = time.monotonic()
            try:
                found = await self._read({waiter.key for waiter in part})
            except ProjectionUnavailable as error:
                now = time.monotonic()
                self._fail(error, [waiter for waiter in left if now >= waiter.deadline])
                return 0.0
            now = time.monotonic()
            took += min(now - began, _LONGEST_READ)
            for waiter in part:
                value = found.get(waiter.key)
                # If a caller was cancelled, its future is done.
                if not waiter.value.done() and (value is not None or now >= waiter.deadline):
                    waiter.value.set_result(value)
        return took

    def _fail_all(self, error: Exception) -> None:
        self._fail(error, [*self._waiters, *self._new])
        self._waiters, self._new = [], []

    def _fail(self, error: Exception, waiters: list[_Waiter[K, V]]) -> None:
        for waiter in waiters:
            if not waiter.value.done():
                waiter.value.set_exception(error)
