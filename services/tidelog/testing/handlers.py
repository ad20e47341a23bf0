"""Runs the handlers of a harness, and detects when all of them are waiting, so that virtual time can advance.

Async handlers run on the test's event loop. Plain functions run in threads, one at a time and in the same
order each time.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from datetime import timedelta
from typing import Any, TypeVar

from tidelog.handler.context import CancelSignal
from tidelog.handler.django_connections import in_harness
from tidelog.handler.durable.step_port import OnPath
from tidelog.roles.worker.driver_port import Ended, HandlerEvent, LeaseKey
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun
from tidelog.testing.caller import CallerThread
from tidelog.testing.failures import Raised
from tidelog.testing.replays import HandlerPaths
from tidelog.testing.virtual_time import VirtualAttempt, VirtualTimers, current_attempt, has_ready_callbacks
from tidelog.util.clock import pause
from tidelog.util.threads import DaemonThreads, Work
from tidelog_events.instants import SECOND, Instant
from tidelog_events.replies import Grant
from tidelog_events.spellings import in_seconds

_logger = logging.getLogger("tidelog.testing")

_MAX_ITERATIONS = 5_000
"""An event loop that is still busy after this many iterations counts as never idle."""
_CHECK_SECONDS = 0.005
"""How often to check a handler that waits for something real."""

T = TypeVar("T")


class VirtualExecutor(HandlerExecutor):
    """Runs handlers of jobs and observers.

    Args:
        loop: the test's event loop.
        timers: virtual time.
        patience: seconds of real time that a handler may wait for something real.
        caller: the thread of a synchronous test, which runs plain functions whenever it is free.
        paths: set if durable handlers are replayed after every step.

    Attributes:
        ended: how many attempts of jobs ended.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        timers: VirtualTimers,
        *,
        patience: float,
        caller: CallerThread | None,
        paths: HandlerPaths | None = None,
    ) -> None:
        super().__init__()
        self._caller = caller
        self._paths = paths
        self._loop = loop
        self._timers = timers
        self._began = timers.now()
        self._patience = patience
        self._pool = DaemonThreads("tidelog-harness")
        self._attempts: dict[LeaseKey | VirtualAttempt, VirtualAttempt] = {}
        self._count = 0
        self._to_start: deque[tuple[VirtualAttempt, Work]] = deque()
        self._in_threads: list[VirtualAttempt] = []
        self._events: deque[HandlerEvent] = deque()

        self._raised: list[tuple[int, Raised]] = []
        self._wake = asyncio.Event()
        self.ended = 0

    # For the worker's runner

    def now(self) -> Instant:
        return self._timers.now()

    def monotonic(self) -> float:
        return (self._timers.now() - self._began) / SECOND

    def cancel_signal(self, grant: Grant) -> CancelSignal:
        attempt = self._new_attempt(f"{grant.job_id} ({grant.wire_name})")
        self._attempts[LeaseKey(grant.job_id, grant.lease)] = attempt
        return _VirtualCancelSignal(attempt, self._loop, self._timers, self._wake.set)

    def create_task(
        self,
        grant: Grant,
        loop: asyncio.AbstractEventLoop,  # noqa: ARG002 - there is one
        handler: Coroutine[Any, Any, T],
    ) -> asyncio.Task[T]:
        return self.start_task(self._attempt(grant), handler, grant.job_id)

    def submit(self, grant: Grant, work: Work) -> None:
        # The attempt may go on after a step, and need a thread again.
        self._start_thread_then(self._attempt(grant), work, self._leave_thread)

    def _start_thread_then(
        self, attempt: VirtualAttempt, work: Work, then: Callable[[VirtualAttempt], None]
    ) -> None:
        def run() -> None:
            try:
                work()
            finally:
                with suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(then, attempt)

        self.start_thread(attempt, run)

    def _leave_thread(self, attempt: VirtualAttempt) -> None:
        if attempt in self._in_threads:
            self._in_threads.remove(attempt)
        if self._caller is not None:
            self._caller.release(attempt)
        self._wake.set()

    def create_chunk_task(
        self,
        members: list[HandlerRun],
        loop: asyncio.AbstractEventLoop,  # noqa: ARG002 - there is one
        handler: Coroutine[Any, Any, T],
    ) -> asyncio.Task[T]:
        call = self._begin_chunk(members)
        task = self.start_task(call, handler, members[0].grant.job_id)
        task.add_done_callback(lambda _: self.end(call))
        return task

    def submit_chunk(self, members: list[HandlerRun], work: Work) -> None:
        self._start_thread_then(self._begin_chunk(members), work, self.end)

    def _begin_chunk(self, members: list[HandlerRun]) -> VirtualAttempt:
        """The call is an attempt of its own, so time stops for it, whatever else its jobs wait for."""
        first = members[0].grant
        call = self.begin(f"the chunk of {first.job_id} ({first.wire_name})")
        for run in members:
            if (attempt := self._attempts.get(run.key)) is not None:
                attempt.call = call
        return call

    def count_chunks(self, grant: Grant, change: int) -> None:
        # A task of middleware may outlive its attempt.
        if (attempt := self._attempts.get(LeaseKey(grant.job_id, grant.lease))) is not None:
            attempt.chunks += change

    def on_path(self, grant: Grant) -> OnPath | None:
        return None if self._paths is None else self._paths.follow(grant)

    def raised(self, grant: Grant, error: BaseException) -> None:
        self._raised.append((self._attempt(grant).number, Raised(grant.job_id, grant.attempt, error)))

    def close(self) -> None:
        super().close()
        self._to_start.clear()
        self._pool.close()

    # For observers and chunks

    def begin(self, what: str) -> VirtualAttempt:
        """Start an attempt that does not belong to a job. `end` ends it."""
        attempt = self._new_attempt(what)
        self._attempts[attempt] = attempt
        return attempt

    def start_task(
        self, attempt: VirtualAttempt, handler: Coroutine[Any, Any, T], name: str
    ) -> asyncio.Task[T]:
        """Run a coroutine on virtual time."""
        attempt.task = task = self._loop.create_task(
            handler, name=f"tidelog job {name}", context=_context_of(attempt)
        )
        return task

    def start_thread(self, attempt: VirtualAttempt, work: Work) -> None:
        """Run a plain function in a thread, after the functions that were added before."""
        self._to_start.append((attempt, work))

    def end(self, attempt: VirtualAttempt) -> None:
        """End an attempt that `begin` started."""
        attempt.is_over = True
        self._attempts.pop(attempt, None)
        self._wake.set()

    # For the worker

    def on_event(self, event: HandlerEvent) -> None:
        """Receive an event of the runner. Thread-safe."""
        self._events.append(event)
        attempt = self._attempts.get(event.key)
        if attempt is not None and isinstance(event, Ended):
            attempt.is_over = True
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._wake.set)

    @property
    def has_events(self) -> bool:
        """Whether `take_events` would return any."""
        return bool(self._events)

    def take_events(self) -> list[HandlerEvent]:
        """The events since the last call, in the order in which the attempts began.

        So the result does not depend on which handler was faster in real time.
        """
        events: list[HandlerEvent] = []
        while self._events:
            events.append(self._events.popleft())
        numbers = {key: attempt.number for key, attempt in self._attempts.items()} if events else {}
        events.sort(key=lambda event: numbers.get(event.key, 0))
        for event in events:
            if isinstance(event, Ended):
                self.ended += 1
                if (attempt := self._attempts.pop(event.key, None)) is not None:
                    attempt.task = None  # its context variables refer back to the attempt

        return events

    def take_raised(self) -> list[Raised]:
        """The exceptions of handlers since the last call, in the order in which the attempts began."""
        raised, self._raised = self._raised, []
        return [found for _, found in sorted(raised, key=lambda entry: entry[0])]

    def tasks(self) -> list[asyncio.Task[Any]]:
        """The tasks of running async handlers."""
        return [attempt.task for attempt in self._attempts.values() if attempt.task is not None]

    async def run_until_blocked(self, *, has_fired: bool) -> None:
        """Return when each handler has ended, or waits for virtual time or for the test.

        It waits at most `patience` seconds for a handler that waits for something real, and does not wait for
        an event loop that is always busy.

        Args:
            has_fired: whether timers have fired. Then tasks that have outlived their handler may have to run.
        """
        while (self._attempts or has_fired) and await self._is_busy():
            await self._wait_for_progress()

    async def _is_busy(self) -> bool:
        if not await self._run_loop():
            _logger.warning(
                "The event loop is still busy after %d iterations, because a task never waits. Virtual time "
                "continues.",
                _MAX_ITERATIONS,
            )
            return False
        self._start_next_thread()
        return any(not attempt.is_waiting for attempt in self._attempts.values())

    async def _wait_for_progress(self) -> None:
        """Wait until a busy handler makes progress. After `patience` seconds, treat them all as waiting."""
        busy = [attempt for attempt in self._attempts.values() if not attempt.is_waiting]
        places = [attempt.place() for attempt in busy]
        give_up = time.monotonic() + self._patience
        while (left := give_up - time.monotonic()) > 0:
            self._wake.clear()
            if any(
                attempt.is_waiting or attempt.place() is not place
                for attempt, place in zip(busy, places, strict=True)
            ):
                return
            await pause(self._wake, min(_CHECK_SECONDS, left))
            await self._run_loop()
            self._start_next_thread()  # a step that runs beside another one
        for attempt in busy:
            if self._caller is not None and attempt is self._caller.attempt:
                continue  # the test cannot be what it waits for
            attempt.park()
            _logger.warning(
                "The handler of %s has waited for %g s of real time, neither in asyncio.sleep nor for "
                "ctx.cancelled. Virtual time continues without it. If it needs more time, increase "
                "Harness(patience=...). If the test makes it wait, decrease it.",
                attempt.what,
                self._patience,
            )

    async def _run_loop(self) -> bool:
        """Run the event loop until it is idle. False if it stays busy."""
        for _ in range(_MAX_ITERATIONS):
            await asyncio.sleep(0)
            if not has_ready_callbacks(self._loop):
                return True
        return False

    def _start_next_thread(self) -> None:
        self._in_threads = [attempt for attempt in self._in_threads if not attempt.is_over]
        while self._to_start and all(attempt.is_waiting for attempt in self._in_threads):
            attempt, work = self._to_start.popleft()
            if not attempt.is_over:  # else it was stopped before it started
                self._in_threads.append(attempt)
                work = _in_context(attempt, work)
                if self._caller is None or not self._caller.take(attempt, work):
                    self._pool.submit(work)

    def _new_attempt(self, what: str) -> VirtualAttempt:
        self._count += 1
        return VirtualAttempt(self._count, what, self._timers)

    def _attempt(self, grant: Grant) -> VirtualAttempt:
        return self._attempts[LeaseKey(grant.job_id, grant.lease)]


class _VirtualCancelSignal(CancelSignal):
    """`ctx.cancelled`, on virtual time."""

    def __init__(
        self,
        attempt: VirtualAttempt,
        loop: asyncio.AbstractEventLoop,
        timers: VirtualTimers,
        blocked: Callable[[], None],
    ) -> None:
        super().__init__()
        self._blocked = blocked
        self._attempt = attempt
        self._test_loop = loop
        self._timers = timers
        self._sleepers: list[threading.Event] = []

    async def wait(self) -> None:
        with self._waiter().waiting():
            await super().wait()

    def wait_blocking(self, timeout: float | timedelta | None = None) -> bool:
        timeout = in_seconds(timeout)
        if not self.is_set() and (timeout is None or timeout > 0):
            woken = threading.Event()
            self._test_loop.call_soon_threadsafe(self._block, self._waiter(), woken, timeout)
            woken.wait()
        return self.is_set()

    def set(self) -> None:
        super().set()
        for woken in self._sleepers:
            woken.set()

    def _waiter(self) -> VirtualAttempt:
        """The call for a chunk may wait for the signal of any of its jobs.

        A thread that the handler has started has no `current_attempt`, and counts as the running call.
        """
        if (call := self._attempt.call) is None:
            return self._attempt
        return current_attempt.get() or (self._attempt if call.is_over else call)

    def _block(self, waiter: VirtualAttempt, woken: threading.Event, timeout: float | None) -> None:
        self._sleepers = [*(each for each in self._sleepers if not each.is_set()), woken]
        if self.is_set():  # in the meantime
            woken.set()
            return
        if timeout is not None:
            self._timers.add(self._timers.after(timeout), woken.set, woken.is_set)
        waiter.block(woken)
        self._blocked()


def _context_of(attempt: VirtualAttempt) -> Context:
    context = Context()
    context.run(current_attempt.set, attempt)
    context.run(in_harness.set, True)
    return context


def _in_context(attempt: VirtualAttempt, work: Work) -> Work:
    return lambda: _context_of(attempt).run(work)
