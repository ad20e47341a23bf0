"""A thread with its own event loop, threads for plain functions, and calls from threads to an event loop."""

import asyncio
import atexit
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from queue import SimpleQueue
from typing import Any, Final, Generic, TypeAlias, TypeVar

T = TypeVar("T")
R = TypeVar("R")

Work: TypeAlias = Callable[[], None]

_EXIT_SECONDS: Final = 2.0
_under_gevent: Final[dict[threading.Lock, int]] = {}
"""The lock that each native thread holds until it ends, and the id of its process."""


def is_running(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether this thread runs the event loop."""
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


def start_native_thread(run: Callable[[], object], name: str) -> None:
    """Start a daemon thread of the operating system, even where `threading` would start a greenlet.

    Raises:
        RuntimeError: eventlet has patched the process. Its locks, such as those of logging, hang if two
            native threads use them.
    """
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise RuntimeError(
            "The synchronous client does not work under eventlet, because it needs a native thread. Use "
            "gevent or threads, or enqueue with tidelog.outbox.enqueue, which needs no thread."
        )
    if (gevent := patching_gevent()) is not None:
        gevent.get_hub()  # two threads that both create their first hub deadlock in gevent's imports
        running = gevent.monkey.get_original("_thread", "allocate_lock")()

        def run_and_close_hub() -> None:
            try:
                run()
            finally:
                if (hub := sys.modules["gevent._hub_local"].get_hub_if_exists()) is not None:
                    hub.destroy(destroy_loop=True)  # or its file descriptors would stay open
                del _under_gevent[running]
                running.release()

        running.acquire()
        _under_gevent[running] = os.getpid()
        gevent.monkey.get_original("_thread", "start_new_thread")(run_and_close_hub, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()


@atexit.register
def _wait_for_threads_under_gevent() -> None:
    """Python may crash if it finalizes while a thread with greenlets ends. A hung one must not block it."""
    deadline = time.monotonic() + _EXIT_SECONDS
    for running, pid in _under_gevent.copy().items():
        if pid == os.getpid():
            running.acquire(timeout=max(0.0, deadline - time.monotonic()))


def patching_gevent() -> Any:
    """The package `gevent`, if it has patched this process."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey is not None and monkey.is_anything_patched() else None


class LoopThread(Generic[T]):
    """Runs one coroutine on a daemon thread with its own event loop, which nothing else can block.

    After `start`, every method is thread-safe and may be called at any time, even after the thread has ended.

    Attributes:
        ended: the result or the error of the coroutine. It is set after the loop has been closed, and nobody
            can cancel it.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.ended: Future[T] = Future()
        self.ended.set_running_or_notify_cancel()

    def start(self, main: Callable[[], Coroutine[Any, Any, T]]) -> None:
        """Start the thread. Raises `OSError` if there are no file descriptors for its loop."""
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(main(), context=Context())
        threading.Thread(target=self._run_loop, name=self._name, daemon=True).start()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop, after `start`."""
        return self._loop

    def call_soon(self, call: Callable[[], object]) -> None:
        """Run a call on the loop, unless that has been closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call)

    async def run(self, work: Coroutine[Any, Any, R]) -> R:
        """Run another coroutine on the loop, which must be open. A cancellation cancels it.

        The caller continues only after the calls that the coroutine has sent to the caller's loop.
        """
        ended = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))
        if ended.done():  # awaiting it would not give those calls a turn
            await asyncio.sleep(0)
        return await ended

    def spawn(
        self, work: Callable[[], Coroutine[Any, Any, None]]
    ) -> tuple[asyncio.Future[None], Callable[[], None]]:
        """Start more work on the loop, which must be open. Returns its end, and a function that cancels it.

        Unlike with `run`, cancelled work ends only after its clean-up, and then without an error.
        """
        ended, tasks = Future[None](), list[asyncio.Task[None]]()

        def end(task: asyncio.Task[None]) -> None:
            fulfil(ended, lambda: None if task.cancelled() else task.result())

        def begin() -> None:
            tasks.append(self._loop.create_task(work(), context=Context()))
            tasks[0].add_done_callback(end)

        self._loop.call_soon_threadsafe(begin)
        return asyncio.wrap_future(ended), lambda: self.call_soon(lambda: tasks[0].cancel())

    def cancel(self) -> None:
        """Cancel the coroutine."""
        self.call_soon(self._task.cancel)

    def _run_to_end(self) -> T:
        return self._loop.run_until_complete(self._task)

    def _run_loop(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop):  # it cancels the tasks that are left
                result = self._run_to_end()
        except BaseException as error:  # noqa: BLE001  it is raised where `ended` is awaited
            self.ended.set_exception(error)
        else:
            self.ended.set_result(result)


class DaemonThreads:
    """Runs each piece of work in an idle thread, or in a new one. The caller limits how many run.

    The threads are daemons: those of `concurrent.futures` are joined at exit, so one handler that hangs would
    keep the process alive. Each piece of work has a new `contextvars` context, and must not raise.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._work: SimpleQueue[Work | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._idle = 0
        self._count = 0

    def submit(self, work: Work) -> None:
        """Run the work soon. Thread-safe."""
        with self._lock:
            if self._idle:
                self._idle -= 1
            else:
                self._count += 1
                threading.Thread(target=self._run, name=f"{self._name}-{self._count}", daemon=True).start()
        self._work.put(work)

    def close(self) -> None:
        """End idle threads now and busy ones after their work. Does not wait."""
        with self._lock:
            for _ in range(self._count):
                self._work.put(None)

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            Context().run(work)
            with self._lock:
                self._idle += 1


class CallQueue:
    """Runs calls from any thread on an event loop, in order. Calls must not raise.

    It wakes the loop once for many calls. `call_soon_threadsafe` wakes it for each one, which is too slow
    when hundreds of jobs start or end at once. There is no lock, so signal handlers may add calls too. No
    call is missed, because `_run` clears `_is_awake` before it takes the calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], object]] = deque()
        self._is_awake = False

    def call_soon(self, call: Callable[[], object]) -> bool:
        """Run the call on the loop soon. Returns False if the loop is closed."""
        self._calls.append(call)
        if not self._is_awake:
            self._is_awake = True
            try:
                self._loop.call_soon_threadsafe(self._run)
            except RuntimeError:  # the loop is closed
                self._is_awake = False
                return False
        return True

    def _run(self) -> None:
        self._is_awake = False
        while self._calls:
            self._calls.popleft()()


def fulfil(future: Future[T], function: Callable[[], T]) -> None:
    """Run a function unless its future was cancelled, and give the future its result or its exception."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001  the caller gets it
            future.set_exception(error)
