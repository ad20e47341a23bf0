"""The reads of a handler or an observer wait for the tables, however long these are behind or away.

Failing instead would use up attempts and repeat the handler's work, for a fault that is not the job's.
For the same reason, timeouts rest during such a wait, and while a command waits for its engine. A command
does not rest them while a step works in another branch, since that step may hang.
Such a wait is no work either, from its beginning. A quick call is, since other tasks may work meanwhile.
"""

import asyncio
import logging
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Final, TypeVar

from tidelog.client.errors import ProjectionBehind
from tidelog.log.port import LogUnavailable
from tidelog.util.clock import Backoff, Reminder
from tidelog.util.formatting import plural
from tidelog_postgres.errors import InvalidAddress, ProjectionUnavailable, QueryTimeout

T = TypeVar("T")

_logger: Final = logging.getLogger("tidelog.client.client")

TRY_SECONDS: Final = 1.0
"""The timeout of each try of a read. Between its tries, a read notices that its handler should stop."""
_SLOW_SECONDS: Final = 0.25
"""A read or a command that takes longer counts as waiting."""
_PROBLEM_SECONDS: Final = 5.0
"""Operators are told of a longer wait. A projector that is replaced in a deploy is back by then."""

_lock: Final = threading.RLock()
_reminder: Final = Reminder()
_problems: Final[dict[ReadScope, str]] = {}


class ReadScope:
    """An attempt of a handler, or a delivery to an observer. Its owner overrides the first five methods.

    Attributes:
        since: its reads show what the log had at this time of the monotonic clock.
        interruption: the error that a waiting read has raised because its handler should stop.
        may_ask_engines: whether its reads may send commands. An observer may lack that right.
    """

    interruption: Exception | None = None
    may_ask_engines = False
    _reads = 0
    """How many of its reads wait. They may be on different event loops."""
    _commands = 0
    _steps = 0

    def __init__(self, since: float) -> None:
        self.since = since

    def should_stop(self) -> bool:
        """Whether the handler was asked to stop. A waiting read then raises its last error."""
        return False

    def on_waiting(self, *, is_waiting: bool) -> None:
        """It now only waits for the tables or for an engine, or no longer does."""

    def on_reading(self, *, is_waiting: bool) -> None:
        """The first of its reads has begun to wait, or the last one has ended."""

    def on_problem(self, problem: str | None) -> None:
        """A wait is long, or has another cause now. None after the wait."""

    def count_work(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        """As `WorkMeter.count`."""

    async def patiently(self, read: Callable[[], Awaitable[T]], usual_seconds: float = 0.0) -> T:
        """Repeat a read until the tables and the log can serve it. It may take `usual_seconds` anyway."""
        began, is_waiting, backoff = time.monotonic(), False, None

        def begin_waiting() -> None:
            nonlocal is_waiting
            if not is_waiting:
                is_waiting = True
                self._count(reads=1)
                self.count_work(waits=1, ago=time.monotonic() - began)

        timer = asyncio.get_running_loop().call_later(usual_seconds + _SLOW_SECONDS, begin_waiting)
        try:
            while True:
                try:
                    return await read()
                except (ProjectionBehind, ProjectionUnavailable, LogUnavailable) as error:
                    if isinstance(error, InvalidAddress | QueryTimeout):
                        raise
                    if self.should_stop():
                        self.interruption = error
                        raise
                    begin_waiting()
                    if time.monotonic() - began >= _PROBLEM_SECONDS:
                        self._report(error)
                    if not isinstance(error, ProjectionBehind):
                        backoff = backoff or Backoff(longest=TRY_SECONDS)
                        await asyncio.sleep(backoff.take())
        finally:
            timer.cancel()
            if is_waiting:
                self.count_work(waits=-1)
                self._count(reads=-1)

    def _count(self, *, reads: int = 0, commands: int = 0, steps: int = 0) -> None:
        """Add to the reads and commands that wait, and to the steps that work meanwhile."""
        with _lock:
            was_waiting, was_reading = self._only_waits, self._reads > 0
            self._reads += reads
            self._commands += commands
            self._steps += steps
            if not self._reads and _problems.pop(self, None) is not None:
                self.on_problem(None)
            if was_reading != (self._reads > 0):
                self.on_reading(is_waiting=not was_reading)
            if was_waiting != self._only_waits:
                self.on_waiting(is_waiting=not was_waiting)

    @property
    def _only_waits(self) -> bool:
        return self._reads > 0 or (self._commands > 0 and not self._steps)

    def _report(self, error: Exception) -> None:
        problem = str(error)
        if type(error) is ProjectionBehind:
            problem = "Postgres is behind the log. Check that `tidelog projector` runs."
        with _lock:
            if _problems.get(self) != problem:
                _problems[self] = problem
                self.on_problem(problem)
        _logger.log(_reminder.log_level, "%s", waiting_readers())


class _InnerScope(ReadScope):
    """A block within a scope, which passes its waits on. For that scope, the whole block is one command."""

    def __init__(self, outer: ReadScope) -> None:
        super().__init__(outer.since)
        self._outer = outer
        self.may_ask_engines = outer.may_ask_engines

    def should_stop(self) -> bool:
        return self._outer.should_stop()

    def on_waiting(self, *, is_waiting: bool) -> None:
        self._outer._count(commands=1 if is_waiting else -1)  # noqa: SLF001

    def on_reading(self, *, is_waiting: bool) -> None:
        self._outer._count(reads=1 if is_waiting else -1)  # noqa: SLF001

    def on_problem(self, problem: str | None) -> None:
        self._outer.on_problem(problem)

    def count_work(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        self._outer.count_work(waits=waits, steps=steps, ago=ago)


class _StepScope(_InnerScope):
    """The function of a step. It counts as working while it runs, unless it only waits itself."""

    _is_running = False
    _is_counted = False
    _waits = 0
    """Its waits for Tidelog, including those that rest no timeout."""

    def set_running(self, *, is_running: bool) -> None:
        with _lock:
            self._is_running = is_running
            self._recount()
            if not self._waits:
                self._outer.count_work(steps=1 if is_running else -1)

    def count_work(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        with _lock:
            had_waits = self._waits > 0
            self._waits += waits
            if self._is_running and had_waits != (self._waits > 0):
                steps += 1 if had_waits else -1
            self._outer.count_work(waits=waits, steps=steps, ago=ago)

    def on_waiting(self, *, is_waiting: bool) -> None:
        super().on_waiting(is_waiting=is_waiting)
        self._recount()

    def _recount(self) -> None:
        is_working = self._is_running and not self._only_waits
        if is_working != self._is_counted:
            self._is_counted = is_working
            self._outer._count(steps=1 if is_working else -1)  # noqa: SLF001


class _TimedScope(_InnerScope):
    """A block with a timeout, which rests while the block waits."""

    def __init__(self, outer: ReadScope, timeout: asyncio.Timeout) -> None:
        super().__init__(outer)
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._left = 0.0

    def should_stop(self) -> bool:
        return self._timeout.expired() or super().should_stop()

    def on_waiting(self, *, is_waiting: bool) -> None:
        super().on_waiting(is_waiting=is_waiting)
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._pause if is_waiting else self._resume)

    def _pause(self) -> None:
        self._left = (self._timeout.when() or 0.0) - self._loop.time()
        self._reschedule(None)

    def _resume(self) -> None:
        self._reschedule(self._loop.time() + self._left)

    def _reschedule(self, when: float | None) -> None:
        with suppress(RuntimeError):  # the block has ended, or its time is over
            self._timeout.reschedule(when)


read_scope: Final[ContextVar[ReadScope | None]] = ContextVar("tidelog_read_scope", default=None)


@asynccontextmanager
async def timeout_without_waits(seconds: float) -> AsyncIterator[None]:
    """As `asyncio.timeout`, but the time in which the block waits for the installation does not count."""
    async with asyncio.timeout(seconds) as timeout:
        outer = read_scope.get()
        token = read_scope.set(None if outer is None else _TimedScope(outer, timeout))
        try:
            yield
        finally:
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                read_scope.reset(token)


def waiting_for_engine(scope: ReadScope | None, reply: Awaitable[T]) -> Awaitable[T]:
    """Await the reply to a command. If it is late, the timeouts of the scope rest."""
    return reply if scope is None else _await_call(scope, reply, commands=1)


def without_work_if_slow(scope: ReadScope | None, read: Awaitable[T]) -> Awaitable[T]:
    """Await a read whose caller has given a timeout. It rests no other timeout."""
    return read if scope is None else _await_call(scope, read, commands=0)


def without_work(scope: ReadScope | None, wait: Awaitable[T]) -> Awaitable[T]:
    """Await something of Tidelog's. That is no work of the handler, but its timeouts continue."""
    return wait if scope is None else _await_without_work(scope, wait)


async def _await_without_work(scope: ReadScope, wait: Awaitable[T]) -> T:
    scope.count_work(waits=1)
    try:
        return await wait
    finally:
        scope.count_work(waits=-1)


async def _await_call(scope: ReadScope, call: Awaitable[T], *, commands: int) -> T:
    """Once the call is slow, it is no work, and counts as so many `commands` that wait."""
    is_waiting = False

    def begin_waiting() -> None:
        nonlocal is_waiting
        is_waiting = True
        scope._count(commands=commands)  # noqa: SLF001
        scope.count_work(waits=1, ago=_SLOW_SECONDS)

    timer = asyncio.get_running_loop().call_later(_SLOW_SECONDS, begin_waiting)
    try:
        return await call
    finally:
        timer.cancel()
        if is_waiting:
            scope.count_work(waits=-1)
            scope._count(commands=-commands)  # noqa: SLF001


async def working(step: Awaitable[T]) -> T:
    """Await the function of a step. Meanwhile, the waits of other branches stop no timeout and no meter."""
    if (outer := read_scope.get()) is None:
        return await step
    scope = _StepScope(outer)
    token = read_scope.set(scope)
    scope.set_running(is_running=True)
    try:
        return await step
    finally:
        scope.set_running(is_running=False)
        with suppress(ValueError):  # the garbage collector closes a coroutine in any context
            read_scope.reset(token)


def waiting_readers() -> str:
    """What the handlers and observers of this process have long been waiting for. Empty if none waits."""
    with _lock:
        problems = list(_problems.values())
    return f"Waiting for the tables: {plural(len(problems), 'handler')}. {problems[-1]}" if problems else ""
