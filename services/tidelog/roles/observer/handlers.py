"""Runs an observer's handler in other threads, so that it cannot stop the observer's heartbeats.

Async handlers share an event loop, and plain functions have a thread each. A handler that still runs after
its timeout is abandoned: it keeps its loop or thread, and the next handler gets another.
Only the application's loop, which an observer may ask to share, is never replaced.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Final, TypeAlias

from tidelog.client.read_scope import ReadScope, read_scope
from tidelog.handler.failure import FailureText, failure_text
from tidelog.observer.context import ObserverContext
from tidelog.observer.definition import ObserverDefinition
from tidelog.observer.errors import DeliveryRefused
from tidelog.util.formatting import escape
from tidelog.util.threads import DaemonThreads, LoopThread

_logger: Final = logging.getLogger("tidelog.observer")

MAX_HANGING: Final = 16
"""How many abandoned handlers may still run. At that number the observer waits until one ends."""
_CHECK_SECONDS: Final = 1.0

Outcome: TypeAlias = Future[FailureText | None]
"""The result of a call: the failure, or None if the handler returned."""


@dataclass(frozen=True, slots=True)
class Refusal(FailureText):
    """A failure after which the next try waits at least `retry_after` seconds."""

    retry_after: float


@dataclass(slots=True)
class SharedLoop:
    """The event loop of the application's lifespan. `state` is set before any observer runs."""

    loop: asyncio.AbstractEventLoop
    state: object = None


class DeliveryReads(ReadScope):
    """The reads of one try of an observer. `stop` is set when the observer gives its partition up."""

    def __init__(self, since: float, stop: asyncio.Event) -> None:
        super().__init__(since)
        self._stop = stop
        self._waited = 0.0
        self._waits_since: float | None = None

    @property
    def waited(self) -> float:
        """For how many seconds its reads have waited for the tables so far."""
        since = self._waits_since
        return self._waited + (0.0 if since is None else time.monotonic() - since)

    @property
    def is_waiting(self) -> bool:
        """Whether a read waits for the tables now."""
        return self._waits_since is not None

    def should_stop(self) -> bool:
        return self._stop.is_set()

    def on_waiting(self, *, is_waiting: bool) -> None:
        self._waited = self.waited
        self._waits_since = time.monotonic() if is_waiting else None


def _seconds_left(timeout_at: float, reads: DeliveryReads | None) -> float:
    """How long to wait before the timeout is checked again."""
    if reads is None:
        return timeout_at - time.monotonic()
    left = timeout_at + reads.waited - time.monotonic()
    return max(left, _CHECK_SECONDS) if reads.is_waiting else left


class Handlers:
    """Calls the handler of one observer. Several partitions may call it at the same time.

    Args:
        definition: the observer.
        cancel_seconds: how long a cancelled handler may take to end before it is abandoned.
        shared: where the handler runs, if not on a loop of its own.
    """

    def __init__(
        self, definition: ObserverDefinition, *, cancel_seconds: float, shared: SharedLoop | None = None
    ) -> None:
        self._shared = shared
        self._definition = definition
        self._cancel_seconds = cancel_seconds
        self._name = f"tidelog-observer-{definition.observer_id}"
        self._threads = DaemonThreads(self._name)
        self._loop: _HandlerTasks | None = None
        self._hanging: set[Outcome] = set()

    async def run(self, context: ObserverContext, scope: DeliveryReads | None = None) -> FailureText | None:
        """Call the handler once. Returns the failure, or None if it returned.

        After the timeout, an async handler is cancelled. If it still does not end, it is abandoned, and so is
        a plain function. The same happens if this call is cancelled. `scope` applies to the handler's reads,
        and the time in which they wait for the tables does not count.
        """
        await self._wait_for_hanging()
        outcome: Outcome = Future()
        outcome.set_running_or_notify_cancel()  # else a cancellation of this call would mark it as done
        loop: _HandlerTasks | None = None
        if self._shared is not None:
            context.state = self._shared.state
            self._loop = self._loop or _HandlerTasks(self._definition, self._shared.loop)
        if self._definition.is_async:
            loop = self._loop = self._loop or _HandlerLoop(self._name, self._definition)
            loop.call(outcome, context, scope)
        else:
            self._threads.submit(lambda: outcome.set_result(_call(self._definition, context, scope)))
        ended = asyncio.wrap_future(outcome)
        try:
            timeout_at = time.monotonic() + self._definition.timeout
            while not ended.done() and (left := _seconds_left(timeout_at, scope)) > 0:
                await asyncio.wait([ended], timeout=left)
            if ended.done():
                return ended.result()
            if loop is not None:
                loop.cancel_call(outcome)
                await asyncio.wait([ended], timeout=self._cancel_seconds)
        finally:
            if not outcome.done():
                self._abandon(outcome, loop)
        message = f"TimeoutError: the handler did not end within {self._definition.timeout:g} s"
        return FailureText(message, message)

    def close(self) -> None:
        """End idle threads. Does not wait."""
        if self._loop is not None:
            self._loop.retire()
            self._loop = None
        self._threads.close()

    def _abandon(self, outcome: Outcome, loop: _HandlerTasks | None) -> None:
        self._hanging.add(outcome)
        if loop is not None:
            loop.cancel_call(outcome)
            if loop is self._loop:  # it may be blocked, so the next handler gets a new one
                loop.retire()
                self._loop = None

    async def _wait_for_hanging(self) -> None:
        """Wait while `MAX_HANGING` abandoned handlers still run."""
        self._hanging = {outcome for outcome in self._hanging if not outcome.done()}
        if len(self._hanging) < MAX_HANGING:
            return
        _logger.critical(
            "Observer %s is waiting: %d of its handlers still run after their timeout. Find what they wait "
            "for and give it a timeout, then restart the process.",
            self._definition.observer_id,
            len(self._hanging),
        )
        while len(self._hanging) >= MAX_HANGING:
            waiting = [asyncio.wrap_future(outcome) for outcome in self._hanging]
            await asyncio.wait(waiting, timeout=_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            self._hanging = {outcome for outcome in self._hanging if not outcome.done()}


class _HandlerTasks:
    """The tasks of async handlers on an event loop. Other threads call the public methods."""

    def __init__(self, definition: ObserverDefinition, loop: asyncio.AbstractEventLoop) -> None:
        self._definition, self._loop = definition, loop
        self._tasks: dict[Outcome, asyncio.Task[FailureText | None]] = {}

    def call(self, outcome: Outcome, context: ObserverContext, scope: ReadScope | None) -> None:
        self._soon(lambda: self._call(outcome, context, scope))

    def cancel_call(self, outcome: Outcome) -> None:
        self._soon(lambda: outcome in self._tasks and self._tasks[outcome].cancel())

    def retire(self) -> None:
        """No further handler will be called."""

    def _soon(self, call: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(call)

    def _call(self, outcome: Outcome, context: ObserverContext, scope: ReadScope | None) -> None:
        task = self._loop.create_task(_await(self._definition, context, scope), context=Context())
        self._tasks[outcome] = task
        task.add_done_callback(lambda _: self._end(outcome))

    def _end(self, outcome: Outcome) -> None:
        task = self._tasks.pop(outcome)
        never_ran = FailureText("CancelledError", "CancelledError: before the handler started")
        outcome.set_result(never_ran if task.cancelled() else task.result())


class _HandlerLoop(LoopThread[object], _HandlerTasks):
    """An event loop for one observer's handlers. After `retire` it ends with its last handler."""

    def __init__(self, name: str, definition: ObserverDefinition) -> None:
        super().__init__(name)
        self._is_retired = False
        self.start(asyncio.Event().wait)
        _HandlerTasks.__init__(self, definition, self._loop)

    def retire(self) -> None:
        self.call_soon(self._retire)

    def _retire(self) -> None:
        self._is_retired = True
        self._stop_if_idle()

    def _end(self, outcome: Outcome) -> None:
        super()._end(outcome)
        self._stop_if_idle()

    def _stop_if_idle(self) -> None:
        if self._is_retired and not self._tasks:
            self._loop.stop()

    def _run_to_end(self) -> None:
        # `run_forever` ends if a handler calls `loop.stop()`, or if a task that it started raises SystemExit.
        # The handlers of other partitions must continue.
        while not self._is_retired or self._tasks:
            try:
                self._loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                _logger.error(  # noqa: TRY400  the exception may have secrets
                    "%s: a task started by a handler tried to end the process: %s",
                    self._name,
                    escape(failure_text(error, self._definition.redact).detail),
                )


async def _await(
    definition: ObserverDefinition, context: ObserverContext, scope: ReadScope | None
) -> FailureText | None:
    read_scope.set(scope)
    try:
        await definition.call(context)
    except DeliveryRefused as error:
        text = failure_text(error, definition.redact)
        return Refusal(text.error, text.detail, error.retry_after)
    except BaseException as error:  # noqa: BLE001  any exception of a handler is a failed try
        return failure_text(error, definition.redact)
    return None


def _call(
    definition: ObserverDefinition, context: ObserverContext, scope: ReadScope | None
) -> FailureText | None:
    read_scope.set(scope)
    try:
        definition.call_in_thread(context)
    except BaseException as error:  # noqa: BLE001  any exception of a handler is a failed try
        return failure_text(error, definition.redact)
    return None
