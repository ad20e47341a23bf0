"""Runs the event loops of many processes in one thread, on virtual time.

The seed decides which loop runs next, and nothing else can. A process is crashed by never running its loops
again: it gets no exception, so none of its `finally` blocks has an effect.
"""

import asyncio
from collections import deque
from contextvars import copy_context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count

_STEP_SECONDS = 0.000_02
"""Each callback takes this long, so that a loop that never waits still reaches its deadlines."""


@dataclass(slots=True)
class Fuse:
    """Calls `blow` after a process has taken so many steps. A step ends at an `await`, or a disk write."""

    steps: int
    blow: object


@dataclass(slots=True)
class Host:
    """What outlives a process: the error of its wall clock in seconds, and the faults that wait for it."""

    name: str
    clock_offset: float = 0.0
    fuses: deque[Fuse] = field(default_factory=deque)


class Process:
    """A process on a host. Each of its threads is a `Loop`."""

    def __init__(self, scheduler, host):
        self.scheduler = scheduler
        self.host = host
        self.pid = next(scheduler.numbers)
        self.is_alive = True
        self.frozen_until = 0.0
        self.loop = Loop(self)

    def freeze(self, until):
        """Run nothing until then, as after SIGSTOP. Its clocks go on."""
        self.frozen_until = max(self.frozen_until, until)

    def count_step(self):
        if fuses := self.host.fuses:
            fuses[0].steps -= 1
            if fuses[0].steps <= 0 and self.is_alive:
                fuses.popleft().blow()


class _Handle:
    __slots__ = ("args", "callback", "context", "loop")

    def __init__(self, loop, callback, args, context):
        self.loop, self.callback, self.args = loop, callback, args
        self.context = copy_context() if context is None else context

    def cancel(self):
        self.callback = self.args = None


class _Task(asyncio.Task):
    """Sets of tasks have the same order in each run, because the hash is no address."""

    def __init__(self, number, coroutine, **options):
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self):
        return self._number


class Loop(asyncio.AbstractEventLoop):
    """An event loop without I/O. As in asyncio, its callbacks run in the order in which they were added."""

    def __init__(self, process):
        self.process = process
        self.ready = deque()
        self.is_waiting = False  # for its turn, or for the end of a freeze
        self._scheduler = process.scheduler

    def add(self, handle):
        self.ready.append(handle)
        if not self.is_waiting:
            self.is_waiting = True
            self._scheduler.runnable.append(self)
        return handle

    def time(self):
        return self._scheduler.now

    def call_soon(self, callback, *args, context=None):
        return self.add(_Handle(self, callback, args, context))

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        handle = _Handle(self, callback, args, context)
        heappush(self._scheduler.timers, (when, next(self._scheduler.numbers), handle))
        return handle

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self._scheduler.now + delay, callback, *args, context=context)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coroutine, **options):
        task = _Task(next(self._scheduler.numbers), coroutine, loop=self, **options)
        self._scheduler.tasks.append(task)
        return task

    def run_in_executor(self, _executor, function, *args):
        """The function runs at once at a later moment, and its result arrives later still."""
        future = self.create_future()

        def run():
            self.call_later(self._scheduler.thread_seconds(), settle, future, *outcome_of(function, *args))

        self.call_later(self._scheduler.thread_seconds(), run)
        return future

    def get_debug(self):
        return False

    def is_running(self):
        return True

    def is_closed(self):
        return False

    def stop(self):
        """A loop without callbacks costs nothing."""

    def call_exception_handler(self, context):
        """Futures call this if nobody has asked for their exception. That is no failure."""


def outcome_of(function, *args):
    """The result of a call and its exception, for `settle`."""
    try:
        return function(*args), None
    except Exception as error:  # noqa: BLE001  it is raised where the future is awaited
        return None, error


def settle(future, result, error):
    """Complete a future, unless it was cancelled or has timed out."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class Scheduler:
    """The true time, and all that waits for it.

    Attributes:
        now: seconds since the start. It is the monotonic clock of all processes.
        process: the one that runs.
        outside: runs what no fault can stop: the log, the supervisors and the plan.
        tasks: all tasks. Otherwise Python would close those of a dead process, and run their `finally`.
    """

    def __init__(self, rng):
        self.now = 0.0
        self.steps = 0
        self.numbers = count(1)
        self.timers = []
        self.runnable = []
        self.tasks = []
        self.process = self.outside = Process(self, Host("outside"))
        self._rng = rng

    def thread_seconds(self):
        """Mostly a millisecond or less, and now and then as long as a busy disk takes."""
        return self._rng.random() ** 4 * (0.5 if self._rng.random() < 0.05 else 0.002)

    def run(self, is_over):
        """Run until `is_over()`. Raises what a callback raises."""
        timers, runnable, random = self.timers, self.runnable, self._rng.random
        try:
            while not is_over():
                if not runnable:
                    while timers[0][2].callback is None:
                        heappop(timers)
                    self.now = max(self.now, timers[0][0])
                while timers and timers[0][0] <= self.now:
                    handle = heappop(timers)[2]
                    if handle.callback is not None:
                        handle.loop.add(handle)
                if runnable:
                    self._take_turn(runnable.pop(int(random() * len(runnable))))
        finally:
            asyncio._set_running_loop(None)  # noqa: SLF001  for authors of event loops

    def _take_turn(self, loop):
        process = self.process = loop.process
        asyncio._set_running_loop(loop)  # noqa: SLF001
        for _ in range(len(loop.ready)):
            if not process.is_alive:
                return
            if process.frozen_until > self.now:
                self.outside.loop.call_at(process.frozen_until, self.runnable.append, loop)
                return
            handle = loop.ready.popleft()
            if handle.callback is not None:
                self.now += _STEP_SECONDS
                self.steps += 1
                handle.context.run(handle.callback, *handle.args)
                if process.host.fuses:
                    process.count_step()
        if loop.ready:
            self.runnable.append(loop)
        else:
            loop.is_waiting = False
