"""How a caller waits for the client's event loop, from a thread without a loop or from another loop.

- Every wait is bounded, even if that thread is blocked or gone.
- Under gevent, a wait lets other greenlets run. The event loop has a native thread there: in a
  greenlet, asyncio would report it as running in all others, and Django would refuse their queries.
- The two threads share no lock here, because it would be a green one in a patched process.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, Final, Generic, ParamSpec, Self, TypeVar, cast

from tidelog.client.errors import DEFAULT_TIMEOUT, ClientBlocked, ClientClosed
from tidelog.util.clock import pause
from tidelog.util.threads import is_running, patching_gevent

GRACE_SECONDS: Final = 1.0
"""How much longer than its timeout a call waits, so that the client can raise its own, more exact error."""
_PROBE_SECONDS: Final = 0.25
"""How often a waiting call checks that the event loop responds."""
_START_SECONDS: Final = 2.0
"""The timeout of a call from another loop until it starts. Its own handler may be blocking all jobs."""
_OTHER_LOOP_ADVICE: Final = (
    "This call of `ctx.client` ran on another event loop than the worker's. In a plain function, use "
    "`ctx.sync_client`. In an async handler, await the call, or run the function with `asyncio.to_thread`."
)

P = ParamSpec("P")
T = TypeVar("T")


class Promise(Generic[T]):
    """A result that one thread sets, and that any number of threads and greenlets wait for."""

    def __init__(self) -> None:
        self._result: Callable[[], T] | None = None
        self._wakers: list[Callable[[], object]] = []

    @property
    def is_set(self) -> bool:
        """Whether there is a result."""
        return self._result is not None

    def set(self, result: Callable[[], T]) -> None:
        """Wake all waiters. `result` returns the value or raises the error."""
        self._result = result
        for wake in self._wakers.copy():
            wake()

    def wait(self, seconds: float) -> bool:
        """Wait for the result. Returns whether there is one."""
        if not self.is_set:
            wake, sleep = _new_signal()
            self._wakers.append(wake)
            try:
                if not self.is_set:
                    sleep(min(seconds, threading.TIMEOUT_MAX))
            finally:
                self._wakers.remove(wake)
        return self.is_set

    async def wait_async(self, seconds: float) -> bool:
        """As `wait`, without blocking the caller's event loop."""
        is_set = asyncio.Event()
        wake = partial(_call_soon, asyncio.get_running_loop(), is_set.set)
        self._wakers.append(wake)
        try:
            if not self.is_set:
                await pause(is_set, seconds)
        finally:
            self._wakers.remove(wake)
        return self.is_set

    def result(self) -> T:
        """The value. Raises the error."""
        if self._result is None:
            raise asyncio.InvalidStateError("The promise has no result yet.")
        return self._result()


class _LoopCall(Generic[T]):
    """An awaitable that runs on an event loop for a caller in another thread.

    The call is submitted when its `with` block begins, and abandoned if the block ends without an outcome.
    Each side sets its own flag before it reads the other's. So if the caller abandons a call and sees that it
    has not started, it never starts.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, awaitable: Awaitable[T]) -> None:
        self.outcome: Promise[T] = Promise()
        self.is_started = False
        self._is_abandoned = False
        self._loop = loop
        self._awaitable = awaitable
        self._task: asyncio.Task[T] | None = None
        self._unanswered_seconds: list[float] = []
        """The waits since the last probe was sent. The event loop answers by clearing them."""

    def __enter__(self) -> Self:
        try:
            self._loop.call_soon_threadsafe(self._start)
        except RuntimeError:
            _discard(self._awaitable)
            raise ClientClosed("The client was closed. Nothing was sent.") from None
        return self

    def __exit__(self, *_: object) -> None:
        if not self.outcome.is_set:  # also after a KeyboardInterrupt, or when a greenlet is killed
            self._is_abandoned = True
            _call_soon(self._loop, self._cancel)

    def probe(self, timeout: float) -> bool:
        """Call this after each wait of `_PROBE_SECONDS`. Returns False once the loop is silent for too long.

        It counts waits instead of reading the clock, so that a process that was suspended does not give up.
        """
        unanswered = self._unanswered_seconds
        unanswered.append(_PROBE_SECONDS)
        if len(unanswered) == 1:
            _call_soon(self._loop, unanswered.clear)
        return sum(unanswered) < timeout + GRACE_SECONDS

    def _start(self) -> None:
        self.is_started = True
        if self._is_abandoned:
            _discard(self._awaitable)
            return
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._ended)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> T:
        return await self._awaitable

    def _ended(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            _discard(self._awaitable)
            self.outcome.set(_raise_closed)
        else:
            task.exception()  # or asyncio would log the error of a caller who has left
            self.outcome.set(task.result)


def wait_in_thread(
    loop: asyncio.AbstractEventLoop, awaitable: Awaitable[T], timeout: float = DEFAULT_TIMEOUT
) -> T:
    """Run an awaitable on the event loop of another thread, and wait for its result.

    The awaitable enforces its own timeout, which it may restart whenever it makes progress. So the call only
    gives up if the event loop does not respond for `timeout` seconds.

    Raises:
        ClientBlocked: the event loop did not respond.
        ClientClosed: the event loop has ended.
        RuntimeError: called on that event loop, which would wait for itself.
    """
    if is_running(loop):
        _discard(awaitable)
        raise RuntimeError(
            "This call would block the event loop that it waits for. Use the async client here."
        )
    with _LoopCall(loop, awaitable) as call:
        while not call.outcome.wait(_PROBE_SECONDS) and call.probe(timeout):
            pass
    if not call.outcome.is_set:
        raise ClientBlocked(timeout, is_started=call.is_started)
    return call.outcome.result()


async def _wait_on_other_loop(loop: asyncio.AbstractEventLoop, awaitable: Awaitable[T]) -> T:
    """As `wait_in_thread`, for a caller that has an event loop of its own."""
    timeout = _START_SECONDS
    with _LoopCall(loop, awaitable) as call:
        while not await call.outcome.wait_async(_PROBE_SECONDS):
            if call.is_started:
                timeout = DEFAULT_TIMEOUT
            if not call.probe(timeout):
                break
    if not call.outcome.is_set:
        error = ClientBlocked(timeout, is_started=call.is_started)
        error.args = (f"{error} {_OTHER_LOOP_ADVICE}",)
        raise error
    return call.outcome.result()


def run_on(loop: asyncio.AbstractEventLoop, function: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
    """An async function that runs on `loop`, whichever event loop calls it."""

    async def call(*args: P.args, **options: P.kwargs) -> T:
        work = function(*args, **options)
        return await (work if is_running(loop) else _wait_on_other_loop(loop, work))

    return call


def keep_on(loop: asyncio.AbstractEventLoop, connection: T) -> T:
    """A proxy for an object whose async methods must run on `loop`, whichever event loop calls them.

    A worker's client connects at its first use. On the temporary loop of `asyncio.run` or `async_to_sync`,
    its connections would die with that loop, and all later jobs would fail.
    """
    return cast("T", _LoopProxy(loop, connection))


class _LoopProxy:
    """See `keep_on`. It has no list of methods, so that a new method cannot be forgotten."""

    def __init__(self, loop: asyncio.AbstractEventLoop, target: object) -> None:
        self._loop = loop
        self._target = target

    def __getattr__(self, name: str) -> object:
        member = getattr(self._target, name)
        if callable(member) and inspect.iscoroutinefunction(member):
            member = vars(self)[name] = run_on(self._loop, member)  # later calls skip this lookup
        return member


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(callback)


def _new_signal() -> tuple[Callable[[], object], Callable[[float], object]]:
    """A function that any thread may call, and one with which the current thread or greenlet waits for it."""
    if (gevent := patching_gevent()) is not None:
        event = import_module("gevent.event").Event()
        return partial(gevent.get_hub().loop.run_callback_threadsafe, event.set), event.wait
    lock = threading.Lock()
    lock.acquire()
    return lock.release, partial(lock.acquire, True)


def _discard(awaitable: Awaitable[object]) -> None:
    if asyncio.iscoroutine(awaitable):
        awaitable.close()


def _raise_closed() -> Any:
    raise ClientClosed("The client was closed during the call. Its command may still be processed.")
