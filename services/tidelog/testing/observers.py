"""Runs the observers of an application in a harness, with retries and timeouts on virtual time."""

import asyncio
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime

from tidelog.observer.context import ObserverContext, decrypting
from tidelog.observer.definition import ObserverDefinition
from tidelog.testing.assertions import without_waiting
from tidelog.testing.engine import Ledger
from tidelog.testing.handlers import VirtualExecutor
from tidelog.testing.virtual_time import VirtualAttempt, VirtualTimers
from tidelog.values.codec import ValueCodec
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, from_datetime
from tidelog_events.record import JobRecord
from tidelog_events.transitions import Transition


@dataclass(frozen=True, slots=True)
class ObserverFailure:
    """A delivery to an observer that failed.

    Attributes:
        observer_id: the observer.
        transition: the event.
        try_number: the number of the try, from 1.
        error: the exception, with the handler's traceback.
        is_dead_letter: whether this was the last try. Outside tests, the event would become a dead letter.
    """

    observer_id: str
    transition: Transition
    try_number: int
    error: BaseException
    is_dead_letter: bool


@dataclass(slots=True, eq=False)
class _PartitionQueue:
    """The undelivered events of one partition for one observer. They are delivered in order."""

    definition: ObserverDefinition
    events: deque[Transition] = field(default_factory=deque)
    tries: int = 0
    is_busy: bool = False


class VirtualObservers:
    """All observers of an application."""

    def __init__(
        self,
        definitions: Iterable[ObserverDefinition],
        ledger: Ledger,
        timers: VirtualTimers,
        executor: VirtualExecutor,
        loop: asyncio.AbstractEventLoop,
        codec: ValueCodec,
        state: object,
    ) -> None:
        self._state = state
        self._codec = codec
        self._definitions = list(definitions)
        self._ledger = ledger
        self._timers = timers
        self._executor = executor
        self._loop = loop
        self._seen = 0
        self._queues: dict[tuple[str, Partition], _PartitionQueue] = {}
        self._failures: list[ObserverFailure] = []

    def work(self) -> bool:
        """Start all deliveries that can start now. False if there are none."""
        self._take_events()
        ready = [queue for queue in self._queues.values() if queue.events and not queue.is_busy]
        for queue in ready:
            self._try(queue)
        return bool(ready)

    def take_failures(self) -> list[ObserverFailure]:
        """The deliveries that failed since the last call."""
        failures, self._failures = self._failures, []
        return failures

    def _take_events(self) -> None:
        for event in self._ledger.events[self._seen :]:
            for definition in self._definitions:
                if _wants(definition, event):
                    key = (definition.observer_id, event.partition)
                    self._queues.setdefault(key, _PartitionQueue(definition)).events.append(event)
        self._seen = len(self._ledger.events)

    def _try(self, queue: _PartitionQueue) -> None:
        queue.is_busy = True
        queue.tries += 1
        event, definition = queue.events[0], queue.definition

        async def find_job() -> JobRecord | None:
            return self._ledger.job_after(event)

        context = ObserverContext(
            without_waiting(self._codec.for_observer(event, definition.observer_id)),
            observer_id=definition.observer_id,
            try_number=queue.tries,
            find_job=decrypting(find_job, self._codec, definition.observer_id),
            loop=self._loop,
        )
        if definition.shared_loop:
            context.state = self._state
        attempt = self._executor.begin(
            f"observer {definition.observer_id!r} for event {context.partition}-{context.sequence}"
        )
        self._timers.add(
            self._timers.after(definition.timeout),
            lambda: self._time_out(queue, attempt),
            lambda: attempt.is_over,
        )
        if definition.is_async:
            task = self._executor.start_task(attempt, _call(definition, context), definition.observer_id)
            task.add_done_callback(lambda task: self._end(queue, attempt, _result_of(task)))
        else:
            self._executor.start_thread(attempt, lambda: self._call_in_thread(queue, attempt, context))

    def _call_in_thread(
        self, queue: _PartitionQueue, attempt: VirtualAttempt, context: ObserverContext
    ) -> None:
        error: BaseException | None = None
        try:
            queue.definition.call_in_thread(context)
        except BaseException as raised:  # noqa: BLE001  any exception of a handler is a failed try
            error = raised
        self._loop.call_soon_threadsafe(self._end, queue, attempt, error)

    def _time_out(self, queue: _PartitionQueue, attempt: VirtualAttempt) -> None:
        seconds = queue.definition.timeout
        self._end(queue, attempt, TimeoutError(f"the handler took longer than {seconds:g} s"))
        if attempt.task is not None:
            attempt.task.cancel()

    def _end(self, queue: _PartitionQueue, attempt: VirtualAttempt, error: BaseException | None) -> None:
        if attempt.is_over:  # it has timed out before
            return
        self._executor.end(attempt)
        definition = queue.definition
        is_last = definition.retry.is_exhausted(queue.tries)
        if error is not None:
            self._failures.append(
                ObserverFailure(definition.observer_id, queue.events[0], queue.tries, error, is_last)
            )
        if error is None or is_last:
            queue.events.popleft()
            queue.tries = 0
            queue.is_busy = False
        else:
            delay = definition.retry.delay_after(queue.tries) / SECOND
            self._timers.add(self._timers.after(delay), lambda: self._retry(queue), lambda: False)

    def _retry(self, queue: _PartitionQueue) -> None:
        queue.is_busy = False


def _wants(definition: ObserverDefinition, event: Transition) -> bool:
    is_too_early = isinstance(definition.start, datetime) and event.at < from_datetime(definition.start)
    return not is_too_early and definition.filter.matches(event)


async def _call(definition: ObserverDefinition, context: ObserverContext) -> BaseException | None:
    try:
        await definition.call(context)
    except BaseException as error:  # noqa: BLE001  any exception of a handler is a failed try
        return error
    return None


def _result_of(task: asyncio.Task[BaseException | None]) -> BaseException | None:
    return asyncio.CancelledError("before it started") if task.cancelled() else task.result()
