"""All partitions of an installation in one process, on virtual time.

`tidelog replay` and the test harness use this in place of engines and a log. Messages between partitions
arrive immediately, unless the caller sets a delay.

Scripts and tests name events by their sequence, and are about jobs. So a partition writes the events of its
roster only once it has got `publish_roster`.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from tidelog.core.decide import decide, end_parked_waits, fire_timers, partition_for, receive
from tidelog.core.decision import Decision, Output, Position
from tidelog.core.job_types import as_declared
from tidelog.core.messages import PartitionMessage, target_of
from tidelog.core.order import AFTER_MESSAGES, turn_of
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.core.state.timers import earliest
from tidelog_events.commands import Command
from tidelog_events.completion import Declarations
from tidelog_events.identity import JobId, Partition, QueueName, partition_of, queue_of
from tidelog_events.instants import FIRST_INSTANT, Instant, Micros, later
from tidelog_events.jsontext import Json
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.states import SCHEDULED

_AT_ONCE: Final = Micros(0)


class _Sent(NamedTuple):
    arrives_at: Instant
    target: Partition
    message: PartitionMessage


class Installation:
    """Decides commands and fires timers. The caller sets the time.

    Methods yield outputs as they are decided, in the order of docs/how-to/testing.md. Consume them all
    before the next call.

    Args:
        partitions: the number of partitions.
        now: the time at the start.
        retention: how long ended jobs are kept.
        warn: takes each warning that an engine would log.
        message_delay: how long a message takes to another partition. As in an engine, it still arrives before
            a later command that needs the order.
    """

    def __init__(
        self,
        partitions: int = 1,
        *,
        now: Instant = FIRST_INSTANT,
        retention: Retention | None = None,
        warn: Callable[[str], None] | None = None,
        message_delay: Micros = _AT_ONCE,
    ) -> None:
        self._partitions = [
            PartitionState(Partition(number), partitions, retention or Retention(), now=now)
            for number in range(partitions)
        ]
        for state in self._partitions:
            state.roster.is_published = False
        self._timers: dict[Partition, Instant] = {}
        self._changed = {state.partition for state in self._partitions}
        self._now = now
        self._warn = warn
        self._message_delay = message_delay
        self._messages: deque[_Sent] = deque()

    @property
    def now(self) -> Instant:
        """The current time."""
        return self._now

    @property
    def partitions(self) -> int:
        """The number of partitions."""
        return len(self._partitions)

    def jobs(self) -> dict[JobId, Job]:
        """All jobs that are not purged, sorted by id."""
        jobs = {job_id: state.jobs.whole(job_id) for state in self._partitions for job_id in state.jobs}
        return {job_id: jobs[job_id] for job_id in sorted(jobs)}

    def job(self, job_id: JobId) -> Job | None:
        """A job; None if there is none, or it was purged."""
        return self._state_of(queue_of(job_id)).jobs.load(job_id)

    def next_due(self, queue: QueueName) -> Instant | None:
        """When a claim may next get a job from the queue; None if another command must come first."""
        state = self._state_of(queue)
        found = state.queues.get(queue)
        if found is None:
            return None
        timed = [
            each for each in (*found.keys.own.values(), *found.keys.everywhere.values()) if each.paused_until
        ]
        jobs = state.jobs.values() if timed else ()
        waiting = {job.concurrency_key for job in jobs if job.queue == queue and job.state is SCHEDULED}
        ends = [each.paused_until for each in timed if each.concurrency_key in waiting]
        return min((at for at in (found.next_grant(state.now), *ends) if at is not None), default=None)

    def next_timer(self) -> Instant | None:
        """The earliest instant at which a timer may be due. It may turn out that there is nothing to do."""
        return earliest(min(self._next_timers().values(), default=None), self.next_message())

    def next_message(self) -> Instant | None:
        """When the next delayed message arrives."""
        return self._messages[0].arrives_at if self._messages else None

    def pass_time(self, until: Instant) -> Iterator[Output]:
        """Move the time forward, and fire each timer at its own instant, including those due at `until`."""
        while (due := self.next_timer()) is not None and due <= until:
            self._now = max(self._now, due)
            yield from self._fire()
        self._now = max(self._now, until)

    def skip_to(self, until: Instant) -> Iterator[Output]:
        """Simulate an outage of the engines: timers that are due before `until` fire only then."""
        self._now = until
        yield from self._fire()

    def job_types(self, wire_name: str) -> Declarations:
        """The declarations of a wire name that are in force."""
        return self._partitions[0].job_types.named(wire_name)

    def has_queue(self, name: QueueName) -> bool:
        """Whether a queue has a setting, or is that of a declared job type."""
        if any(name in partition.settings for partition in self._partitions):
            return True
        return any(entry.declaration.queue == name for entry in self._partitions[0].job_types.values())

    def read(
        self,
        given: Mapping[str, Json],
        position: Position,
        *,
        is_declared: bool = False,
        arrived_at: Instant | None = None,
    ) -> Iterator[Output]:
        """As `command`, for the fields that a sender has written. A job gets what its type declares."""
        command = as_declared(self._partitions[0], parse_command(given), given, is_declared=is_declared)
        return self.command(command, position, arrived_at)

    def command(
        self, command: Command | Invalid, position: Position, arrived_at: Instant | None = None
    ) -> Iterator[Output]:
        """Decide a command in its partition, and then the messages that it sends to others."""
        target = None if isinstance(command, Invalid) else partition_for(command, len(self._partitions))
        if isinstance(target, Invalid):
            command, target = target, None
        state = self._partitions[target or 0]
        if self._messages and turn_of(command, state) is AFTER_MESSAGES:
            yield from self._deliver_early(state)
        yield from self._outputs(decide(state, command, self._now, position, arrived_at))
        yield from self._deliver()

    def ping(self, queue: QueueName) -> Iterator[Output]:
        """Decide the delayed messages for the partition of a queue, as an engine does before a ping."""
        return self._deliver_early(self._state_of(queue))

    def deliver_next(self) -> Iterator[Output]:
        """Decide the oldest message between partitions, even if it is not due."""
        sent = self._messages.popleft()
        yield from self._outputs(receive(self._partitions[sent.target], sent.message, self._now))

    def _state_of(self, queue: QueueName) -> PartitionState:
        return self._partitions[partition_of(queue, len(self._partitions))]

    def _fire(self) -> Iterator[Output]:
        """Fire everything that is due, until nothing is left. Waits of parked claims end last."""
        busy = True
        while busy:
            busy = False
            for state in self._due():
                decision = fire_timers(state, self._now)
                busy = busy or bool(decision.outputs or decision.messages)
                yield from self._outputs(decision)
            yield from self._deliver()
        for state in self._due():
            yield from self._outputs(end_parked_waits(state, self._now))

    def _next_timers(self) -> dict[Partition, Instant]:
        """The next timer of each partition that has one. It is looked up again only after a decision."""
        while self._changed:
            partition = self._changed.pop()
            if (timer := self._partitions[partition].next_timer()) is None:
                self._timers.pop(partition, None)
            else:
                self._timers[partition] = timer
        return self._timers

    def _due(self) -> Iterator[PartitionState]:
        """The partitions in which a timer is due. Each is checked only when its turn comes."""
        for state in self._partitions:
            timer = self._next_timers().get(state.partition)
            if timer is not None and timer <= self._now:
                yield state

    def _deliver(self) -> Iterator[Output]:
        """Decide the messages between partitions, first in, first out. Each is a separate decision."""
        while self._messages and self._messages[0].arrives_at <= self._now:
            yield from self.deliver_next()

    def _deliver_early(self, state: PartitionState) -> Iterator[Output]:
        """Decide the messages that are on their way to a partition."""
        early = [sent for sent in self._messages if sent.target == state.partition]
        self._messages = deque(sent for sent in self._messages if sent.target != state.partition)
        for sent in early:
            yield from self._outputs(receive(state, sent.message, self._now))

    def _outputs(self, decision: Decision) -> list[Output]:
        self._changed.add(decision.state.partition)
        for message in decision.messages:
            target = target_of(message, len(self._partitions))
            self._messages.append(_Sent(later(self._now, self._message_delay), target, message))
        if self._warn is not None:
            for warning in decision.warnings:
                self._warn(warning)
        return decision.outputs
