"""Clocks and waiting: the wall clock, the clock of a partition, pauses, backoff, and `gather`.

Stored times come from the wall clock. Waits use the monotonic clock.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, TypeVar

from tidelog_events.backoff import ExponentialDelay
from tidelog_events.instants import SECOND, Instant, Micros

Clock = Callable[[], Instant]

MAX_CLOCK_DIFFERENCE = 5 * SECOND
"""Two clocks disagree if they differ by more."""
_REMINDER_SECONDS = 60.0

T = TypeVar("T")


def wall_clock() -> Instant:
    """The time of this host."""
    return Instant(time.time_ns() // 1_000)


class PartitionClock:
    """The time of one partition, which never goes back (docs/protocol/log.md).

    It is the host's time, unless the partition is ahead, because an earlier host's clock was fast. Then it
    runs at half speed until the host has caught up, so waits take twice as long. If it stood still, a clock
    that was an hour fast would add an hour to every wait.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._host = clock()
        # In half microseconds, so that frequent readings at half speed lose nothing to rounding.
        self._halves = 2 * self._host

    def continue_from(self, last: Instant) -> None:
        """Start at the time of the partition's last decision, if that is later than the host's time."""
        self()  # otherwise the next reading would add the duration of the takeover to `last`
        self._halves = max(self._halves, 2 * last)

    def __call__(self) -> Instant:
        """The partition's time."""
        host = self._clock()
        passed = max(host - self._host, 0)  # the host's clock may have been set back
        self._halves = max(2 * host, self._halves + passed)
        self._host = host
        return Instant(self._halves // 2)

    @property
    def ahead(self) -> Micros:
        """How far the partition was ahead of the host at the last reading."""
        return Micros(self._halves // 2 - self._host)

    def seconds_until(self, due: Instant) -> float:
        """Real seconds until the partition's time reaches `due`."""
        self()
        return max(min(due - self._host, 2 * due - self._halves), 0) / SECOND


async def pause(stop: asyncio.Event, seconds: float) -> bool:
    """Wait for `seconds`, or until `stop` is set. Returns whether the event has ended the wait."""
    try:
        async with asyncio.timeout(seconds):
            await stop.wait()
    except TimeoutError:
        return False
    return True


async def unless_stopped(stop: asyncio.Event, wait: Coroutine[Any, Any, T]) -> T | None:
    """The result of a wait. If `stop` is set before it ends, it is cancelled, and the result is None."""
    timeout = asyncio.timeout(None)

    async def interrupt() -> None:
        await stop.wait()
        timeout.reschedule(0)

    try:
        async with timeout:
            watching = asyncio.create_task(interrupt())  # an eager task needs the timeout to be entered
            try:
                return await wait
            finally:
                watching.cancel()
    except TimeoutError:
        if not timeout.expired():
            raise
        return None


class Reminder:
    """Chooses the log level of a repeating failure: a warning once a minute, and debug in between."""

    def __init__(self) -> None:
        self._due = 0.0

    @property
    def log_level(self) -> int:
        """The level for the message about this failure."""
        now = time.monotonic()
        if now < self._due:
            return logging.DEBUG
        self._due = now + _REMINDER_SECONDS
        return logging.WARNING


class Backoff(ExponentialDelay, Reminder):
    """Exponential backoff between retries, in seconds."""

    def __init__(self, first: float = 0.1, longest: float = 5.0) -> None:
        ExponentialDelay.__init__(self, first, longest)
        Reminder.__init__(self)

    async def pause(self, stop: asyncio.Event) -> None:
        """Wait before the next retry, or until `stop` is set."""
        await pause(stop, self.take())


async def gather(coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently and return their results in order.

    If one fails or the caller is cancelled, the others are cancelled and awaited first. `asyncio.gather`
    leaves them running; a `TaskGroup` wraps the error in a group.

    Raises:
        BaseException: the first error.
    """
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        return list(await asyncio.gather(*tasks))
    finally:
        await cancel_and_wait(*tasks)


async def shared_result(task: asyncio.Task[T]) -> T:
    """Wait for a task that outlives its callers. `asyncio.shield` logs its error if a caller has left."""
    await asyncio.wait([task])
    return task.result()


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks that exist, and wait until they have ended. Their errors are not raised."""
    if started := [task for task in tasks if task is not None]:
        for task in started:
            task.cancel()
        await asyncio.wait(started)
