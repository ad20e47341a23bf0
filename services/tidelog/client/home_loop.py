"""Keeps the connections of a worker's client on one event loop, whichever loop a handler calls it on.

The client connects at its first use. On the temporary loop of `asyncio.run` or `async_to_sync`, its
connections would die with that loop, and all later jobs would fail.

Only the calls of its ports change loops. A handler's hooks, iterators and callbacks stay where they are.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Self, TypeVar

from tidelog.client.errors import DEFAULT_TIMEOUT, ClientBlocked, ClientClosed
from tidelog.util.threads import LoopThread, is_running

T = TypeVar("T")

_PROBE_SECONDS: Final = 1.0
_BLOCKED_SECONDS: Final = 2.0
"""The limit for a call that has not started. Its handler may block the loop, and with it all jobs."""
_CLOSE_SECONDS: Final = 5.0
_ADVICE: Final = (
    "This call of `ctx.client` ran on another event loop than the worker's. In a plain function, use "
    "`ctx.sync_client`. In an async handler, await the call, or run the function with `asyncio.to_thread`."
)


class HomeLoop:
    """The event loop on which some objects do their work. The first call chooses it.

    That is the loop that has created this object. But if the first call comes from another loop while this
    one is blocked, the caller may be what blocks it. The home is then a loop in a thread of its own,
    which ends with the `async with` block.
    """

    def __init__(self) -> None:
        self._creator = asyncio.get_running_loop()
        self._home: asyncio.AbstractEventLoop | None = None
        self._choosing = threading.Lock()
        self._thread: LoopThread[object] | None = None
        self._stop = asyncio.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._thread is not None:
            self._thread.call_soon(self._stop.set)
            await asyncio.wait([asyncio.wrap_future(self._thread.ended)], timeout=_CLOSE_SECONDS)

    def bind(self, port: T) -> T:
        """Make all public async methods of an object run on the home loop. Returns the object."""
        for name, _ in inspect.getmembers(type(port), inspect.iscoroutinefunction):
            if not name.startswith("_"):
                setattr(port, name, self.bound(getattr(port, name)))
        return port

    def bound(self, function: Callable[..., Coroutine[Any, Any, T]]) -> Callable[..., Coroutine[Any, Any, T]]:
        """An async function that runs on the home loop."""

        def call(*args: Any, **options: Any) -> Coroutine[Any, Any, T]:
            if self._home is not None and is_running(self._home):
                return function(*args, **options)
            return self._run_at_home(lambda: function(*args, **options))

        return call

    async def _run_at_home(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        home = self._home or await self._choose()
        if is_running(home):
            return await work()
        turn = threading.Lock()  # whoever takes it first decides whether the work starts

        async def run() -> T:
            if not turn.acquire(blocking=False):
                raise asyncio.CancelledError
            return await work()

        outcome = _submit(run(), home)
        try:
            while True:
                await asyncio.wait([outcome], timeout=_PROBE_SECONDS)
                if outcome.done():
                    return outcome.result()
                seconds = DEFAULT_TIMEOUT if turn.locked() else _BLOCKED_SECONDS
                if not await _responds(home, seconds) and not outcome.done():
                    raise _blocked(seconds, is_started=not turn.acquire(blocking=False))
        finally:
            outcome.cancel()

    async def _choose(self) -> asyncio.AbstractEventLoop:
        is_free = is_running(self._creator) or await _responds(self._creator, _PROBE_SECONDS)
        with self._choosing:
            if self._home is None:
                self._home = self._creator if is_free else self._start_thread()
            return self._home

    def _start_thread(self) -> asyncio.AbstractEventLoop:
        self._thread = LoopThread("tidelog-client")
        self._thread.start(self._stop.wait)
        return self._thread.loop


def _blocked(seconds: float, *, is_started: bool) -> ClientBlocked:
    error = ClientBlocked(seconds, is_started=is_started)
    error.args = (f"{error} {_ADVICE}",)
    return error


def _submit(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> asyncio.Future[T]:
    try:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))
    except RuntimeError:  # the loop is closed
        work.close()
        raise ClientClosed(f"The client was closed. {_ADVICE}") from None


async def _responds(loop: asyncio.AbstractEventLoop, seconds: float) -> bool:
    probe = _submit(asyncio.sleep(0), loop)
    try:
        await asyncio.wait([probe], timeout=seconds)
        return probe.done()
    finally:
        probe.cancel()  # the caller's loop may be closed before the other responds
