"""The thread of a synchronous test. While it waits for the harness, it runs the plain handlers.

So they use the test's database connection, and see the rows of its open transaction. The event loop of the
harness has another thread, because Django refuses queries in a thread with a running loop.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future, wait
from queue import SimpleQueue
from typing import Any, TypeVar

from tidelog.testing.virtual_time import VirtualAttempt, current_attempt
from tidelog.util.threads import DaemonThreads, LoopThread, Work, fulfil

T = TypeVar("T")


class CallerThread(Executor):
    """Belongs to the thread that creates it. As an executor, it runs calls when that thread next waits."""

    def __init__(self) -> None:
        self._ident = threading.get_ident()
        self._work: SimpleQueue[Work] = SimpleQueue()
        self._is_waiting = False
        self._attempt: VirtualAttempt | None = None
        self.guests: set[object] = set()  # the coroutines for which other event loops wait
        self._spare = DaemonThreads("tidelog-harness-spare")
        self._loop_thread: LoopThread[None] = LoopThread("tidelog-harness-loop")
        started: Future[asyncio.AbstractEventLoop] = Future()

        async def run_forever() -> None:
            started.set_result(asyncio.get_running_loop())
            await asyncio.Event().wait()

        self._loop_thread.start(run_forever)
        self.loop = started.result()

    @property
    def is_test(self) -> bool:
        """Whether the test itself is calling, and not a handler or another thread."""
        return threading.get_ident() == self._ident and current_attempt.get() is None

    @property
    def attempt(self) -> VirtualAttempt | None:
        """The attempt whose handler occupies the thread."""
        attempt = self._attempt
        return None if attempt is None or attempt.is_over else attempt

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop, and do the work that comes meanwhile."""
        self._is_waiting = True
        running, outcome = self._start(coroutine)
        outcome.add_done_callback(lambda _: self._work.put(lambda: None))
        try:
            while not outcome.done():
                self._work.get()()
        finally:
            self._is_waiting = False
            running.cancel()  # after Ctrl-C
        return outcome.result()

    async def host(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop, and await it on another loop."""
        self.guests.add(coroutine)
        running, outcome = self._start(coroutine)
        try:
            return await asyncio.wrap_future(outcome)
        finally:
            running.cancel()
            self.guests.remove(coroutine)

    def _start(self, coroutine: Coroutine[Any, Any, T]) -> tuple[Future[None], Future[T]]:
        """Returns a future that cancels the coroutine, and a future for its outcome."""
        outcome: Future[T] = Future()
        outcome.set_running_or_notify_cancel()

        async def run() -> None:
            if_never_begun.detach()
            try:
                outcome.set_result(await coroutine)
            except BaseException as error:  # noqa: BLE001  a handler's `SystemExit` would end the loop
                outcome.set_exception(error)

        running = run()
        if_never_begun = weakref.finalize(running, coroutine.close)  # a cancel may come first
        return asyncio.run_coroutine_threadsafe(running, self.loop), outcome

    def take(self, attempt: VirtualAttempt, work: Work) -> bool:
        """Run a plain handler. False if the thread does not wait for the harness, or is occupied."""
        if not self._is_waiting or self.attempt is not None:
            return False
        self._attempt = attempt
        self._work.put(work)
        return True

    def release(self, attempt: VirtualAttempt) -> None:
        """The function of an attempt has returned. The attempt may continue on the event loop."""
        if self._attempt is attempt:
            self._attempt = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        # While the test waits for another loop, its thread cannot take work.
        put = self._spare.submit if self.guests and not self._is_waiting else self._work.put
        put(lambda: fulfil(future, lambda: fn(*args, **kwargs)))
        return future

    def close(self, seconds: float) -> None:
        """End the event loop, and wait at most this long for its thread."""
        self._loop_thread.cancel()
        self._spare.close()
        wait([self._loop_thread.ended], seconds)
