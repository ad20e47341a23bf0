"""The worker of a harness: the real driver and runner, without a log and on virtual time.

Claims do not wait at the engine. They are held here until a job is due or their wait time is over. The
driver's clock stops while the worker is idle, so a year without jobs costs nothing.
"""

import asyncio
import sys
from collections import deque
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from math import inf

from msgspec.structs import replace

from tidelog.client.client import Client
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.driver_port import Answered, Event
from tidelog.roles.worker.registry import JobRegistry
from tidelog.roles.worker.runner.runner import Runner
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing.engine import VirtualEngine
from tidelog.testing.handlers import VirtualExecutor
from tidelog_events.codec import encode_command
from tidelog_events.commands import Claim
from tidelog_events.identity import ClientId, QueueName, WorkerId
from tidelog_events.instants import LAST_INSTANT, SECOND, Instant, Micros
from tidelog_events.replies import AnyReply

WORKER_ID = WorkerId("harness")
_WAIT_SECONDS = 5.0
"""The wait time of claims if the settings have none."""


@dataclass(frozen=True, slots=True)
class _HeldClaim:
    claim: Claim
    until: float


class VirtualWorker:
    """A worker for the queues of an application.

    Raises:
        BadDispatch: the settings have invalid queues.
    """

    def __init__(
        self,
        engine: VirtualEngine,
        registry: JobRegistry,
        settings: WorkerSettings,
        executor: VirtualExecutor,
        *,
        loop: asyncio.AbstractEventLoop,
        client: Client,
        state: object,
    ) -> None:
        self._engine = engine
        self._executor = executor
        self._start = engine.now
        self._idle_time = Micros(0)
        self._events: deque[Event] = deque()
        self._held: dict[QueueName, _HeldClaim] = {}
        policy = settings.policy(registry.queues)
        settings = replace_fields(
            settings,
            wait_seconds=settings.wait_seconds or _WAIT_SECONDS,
            max_hanging=sys.maxsize,  # no supervisor would restart the harness
        )
        self._driver = Driver(WORKER_ID, WORKER_ID, settings, policy, engine.partitions, may_crash=False)
        self._runner = Runner(
            registry,
            worker_id=WORKER_ID,
            loop=loop,
            cancel_by_exception=settings.cancel_by_exception,
            client=client,
            on_event=executor.on_event,
            state=state,
            executor=executor,
            slots=settings.concurrency,
        )
        engine.open_inbox(ClientId(WORKER_ID), self._answered)

    def work(self) -> bool:
        """Send commands that are due, and start and stop handlers. False if there was nothing to do."""
        worked = False
        self._events.extend(self._executor.take_events())
        while True:
            events = list(self._events)
            self._events.clear()
            for action in self._driver.advance(events, self._clock()):
                self._runner.perform(action)
            sent = self._send()
            served = self._serve()
            if not (events or sent or served):
                return worked
            worked = True

    def next_instant(self) -> Instant | None:
        """When it has something to do next. None if only an event can give it something to do."""
        due = [due for queue in self._held if (due := self._engine.next_due(queue)) is not None]
        due = [each for each in due if each < LAST_INSTANT]  # that job waits for a child, not for a time
        if not self._driver.is_idle:
            wake = min([self._driver.next_wake(), *(held.until for held in self._held.values())])
            if wake < inf:
                due.append(self._instant_of(wake))
        return min((instant for instant in due if instant > self._engine.now), default=None)

    def pass_time(self, until: Instant) -> None:
        """Called before virtual time advances. The driver's clock stops while the driver is idle."""
        if self._driver.is_idle:
            self._idle_time = Micros(self._idle_time + until - self._engine.now)

    def close(self) -> None:
        """Cancel running handlers. Does not wait."""
        self._runner.close()

    def _answered(self, answer: AnyReply) -> None:
        self._events.append(Answered(answer))

    def _clock(self) -> float:
        return (self._engine.now - self._start - self._idle_time) / SECOND

    def _instant_of(self, clock: float) -> Instant:
        """When the driver's clock reaches `clock`."""
        instant = round(self._start + self._idle_time + clock * SECOND)
        if (instant - self._start - self._idle_time) / SECOND < clock:
            instant += 1
        return Instant(min(max(instant, self._engine.now + 1), LAST_INSTANT))

    def _send(self) -> bool:
        now = self._clock()
        outgoing = self._driver.take_commands()
        for each in outgoing:
            command = each.command
            if isinstance(command, Claim):
                if (replaced := self._held.pop(each.queue, None)) is not None:  # it ends without a job
                    self._decide_now(replace(replaced.claim, watch=True))
                if command.wait_seconds:
                    self._held[each.queue] = _HeldClaim(command, now + command.wait_seconds / SECOND)
                    continue
            self._engine.decide(encode_command(command))
        return bool(outgoing)

    def _serve(self) -> bool:
        """Send the held claims for which a job is due or whose wait time is over."""
        now = self._clock()
        due = [
            queue
            for queue, held in self._held.items()
            if self._engine.has_due_work(queue) or held.until <= now
        ]
        for queue in due:
            self._decide_now(self._held.pop(queue).claim)
        return bool(due)

    def _decide_now(self, claim: Claim) -> None:
        self._engine.decide(encode_command(replace(claim, wait_seconds=Micros(0))))
