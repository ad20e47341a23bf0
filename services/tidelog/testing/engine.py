"""The engine of a harness, and its log in memory.

Commands and replies are encoded as for a real log, so that tests also find values that cannot be encoded.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator

import orjson

from tidelog.core.decision import OutgoingReply, Output
from tidelog.core.installation import Installation
from tidelog.core.state.retention import Retention
from tidelog.util.transactions import Transaction, TransactionState
from tidelog_events.codec import decode_reply, encode_reply
from tidelog_events.completion import Declarations
from tidelog_events.identity import ClientId, JobId, QueueName, ScheduleId, queue_of
from tidelog_events.instants import Instant, Micros, format_instant
from tidelog_events.parsing import read_object
from tidelog_events.record import JobRecord
from tidelog_events.replies import AnyReply
from tidelog_events.schedule_record import ScheduleRecord, ScheduleView
from tidelog_events.states import JobState
from tidelog_events.steps import StepRecord
from tidelog_events.transitions import (
    Enqueued,
    JobEvent,
    JobTransition,
    Purged,
    ScheduleEvent,
    SchedulePut,
    ScheduleRemoved,
    ScheduleTicked,
    Transition,
)
from tidelog_events.wire import derive, plain
from tidelog_events.workflow_record import WorkflowJob

_logger = logging.getLogger("tidelog.engine")

Inbox = Callable[[AnyReply], None]


class VirtualEngine:
    """Decides the commands of all partitions on virtual time.

    Attributes:
        ledger: the events.
        decisions: how many commands were decided.
        outbox: the encoded enqueues that wait for a commit, each with whether its sender has its type.
        react: returns the encoded commands that follow an event at once.
    """

    def __init__(self, partitions: int, start: Instant, retention: Retention, message_delay: Micros) -> None:
        self._installation = Installation(
            partitions, now=start, retention=retention, warn=_logger.warning, message_delay=message_delay
        )
        self._inboxes: dict[ClientId, Inbox] = {}
        self._script: list[tuple[Instant, bytes]] = []
        self.ledger = Ledger()
        self.decisions = 0
        self.react: Callable[[Transition], list[bytes]] = lambda _: []
        self.outbox: list[tuple[Transaction, bytes, bool]] = []

    @property
    def now(self) -> Instant:
        """Virtual time."""
        return self._installation.now

    @property
    def partitions(self) -> int:
        """The number of partitions."""
        return self._installation.partitions

    async def job_types(self, wire_name: str) -> Declarations:
        """The declarations of a wire name that are in force."""
        return self._installation.job_types(wire_name)

    def has_queue(self, queue: QueueName) -> bool:
        """Whether a queue has ever had a job, has a setting, or is that of a declared job type."""
        has_had_job = any(queue_of(event.job_id) == queue for event in self.ledger.enqueued())
        return has_had_job or self._installation.has_queue(queue)

    def open_inbox(self, client_id: ClientId, inbox: Inbox) -> None:
        """Call `inbox` with each reply to this client, before `decide` returns."""
        self._inboxes[client_id] = inbox

    def decide(self, raw: bytes, *, is_declared: bool = False) -> None:
        """Decide an encoded command, after the enqueues that were committed before it."""
        self.forward()
        self._decide(raw, is_declared=is_declared)

    def forward(self) -> None:
        """Decide the enqueues of the outbox whose transactions have committed."""
        for entry in [entry for entry in self.outbox if entry[0].state is TransactionState.COMMITTED]:
            self.outbox.remove(entry)
            self._decide(entry[1], is_declared=entry[2])

    def current_ledger(self) -> Ledger:
        """The ledger, including the enqueues of the outbox whose transactions have committed."""
        self.forward()
        return self.ledger

    def find(self, job_id: JobId) -> JobRecord | None:
        """A job, as a client reads it: if it is missing, the messages for its partition are decided first."""
        if self.current_ledger().job(job_id) is None:
            self._collect(self._installation.ping(queue_of(job_id)))
        return self.ledger.job(job_id)

    def _decide(self, raw: bytes, *, is_declared: bool = False) -> None:
        self.pass_time(self.now)
        self.decisions += 1
        self._script.append((self.now, raw))
        self._collect(self._installation.read(read_object(raw), (self.decisions,), is_declared=is_declared))

    def pass_time(self, until: Instant) -> None:
        """Advance virtual time, and fire each timer at its own time."""
        self._collect(self._installation.pass_time(until))

    def next_timer(self) -> Instant | None:
        """When the next timer fires."""
        return self._installation.next_timer()

    def next_message(self) -> Instant | None:
        """When the next delayed message arrives."""
        return self._installation.next_message()

    def deliver_next_message(self) -> None:
        """Decide the next delayed message now."""
        self._collect(self._installation.deliver_next())

    def next_due(self, queue: QueueName) -> Instant | None:
        """When the next job of a queue can be claimed. None if there is none."""
        return self._installation.next_due(queue)

    def has_due_work(self, queue: QueueName) -> bool:
        """Whether a job of a queue can be claimed now."""
        due = self.next_due(queue)
        return due is not None and due <= self.now

    def steps(self, job_id: JobId) -> list[StepRecord]:
        """The recorded steps of a job. There are none if it was purged."""
        job = self._installation.job(job_id)
        return [] if job is None or job.journal is None else job.journal.records()

    def script(self) -> list[bytes]:
        """All commands so far, as input for `tidelog replay` (docs/how-to/testing.md)."""
        lines = [
            b'{"at":%s,"command":%s}' % (orjson.dumps(format_instant(at)), raw) for at, raw in self._script
        ]
        return [*lines, orjson.dumps({"at": format_instant(self.now)})]

    def _collect(self, outputs: Iterable[Output]) -> None:
        reactions: list[bytes] = []
        for output in outputs:
            if isinstance(output, OutgoingReply):
                self._deliver(output)
            else:
                self.ledger.append(output)
                reactions += self.react(output)
        for raw in reactions:
            self._decide(raw)

    def _deliver(self, addressed: OutgoingReply) -> None:
        inbox = None if addressed.to is None else self._inboxes.get(addressed.to)
        if inbox is None:
            return
        answer = decode_reply(encode_reply(addressed.answer))
        if answer is not None:
            inbox(answer)


class Ledger:
    """The log of a harness, and the jobs and schedules as its events left them.

    Attributes:
        events: all events, in order.
    """

    def __init__(self) -> None:
        self.events: list[Transition] = []
        self._records: dict[JobId, JobRecord] = {}
        self._purged: dict[JobId, JobRecord] = {}
        self._facts: dict[JobId, list[JobEvent]] = {}
        self._schedules: dict[ScheduleId, ScheduleRecord] = {}
        self._last_skips: dict[ScheduleId, Instant] = {}
        self._waiting: dict[JobId, list[Callable[[], None]]] = {}

    def append(self, event: Transition) -> None:
        """Add an event."""
        self.events.append(event)
        match event:
            case Enqueued():
                self._records[event.job_id] = JobRecord.created(event)
                self._purged.pop(event.job_id, None)
            case JobEvent():
                self._records[event.job_id].apply(event)
            case Purged():
                self._purged[event.job_id] = self._records.pop(event.job_id)
            case ScheduleEvent():
                self._apply_to_schedule(event)
        if isinstance(event, JobEvent):
            self._facts.setdefault(event.job_id, []).append(event)
        if isinstance(event, JobTransition) and event.state.is_terminal:
            for call in self._waiting.pop(event.job_id, ()):
                call()

    def job(self, job_id: JobId) -> JobRecord | None:
        """A job. None if it does not exist or was purged."""
        record = self._records.get(job_id)
        return None if record is None else plain(record)

    def last_known(self, job_id: JobId) -> JobRecord | None:
        """A job, or its last record if it was purged."""
        record = self._records.get(job_id) or self._purged.get(job_id)
        return None if record is None else plain(record)

    def jobs(self) -> Iterator[JobRecord]:
        """The jobs that are not purged, in the order in which they were enqueued."""
        return (plain(record) for record in self._records.values())

    def enqueued(self) -> Iterator[Enqueued]:
        """All `enqueued` events, including those of purged jobs."""
        return (event for event in self.events if isinstance(event, Enqueued))

    def history(self, job_id: JobId) -> list[JobTransition]:
        """The transitions of a job, and of earlier jobs with the same id."""
        return [plain(fact) for fact in self._facts.get(job_id, ()) if isinstance(fact, JobTransition)]

    def job_after(self, event: Transition) -> JobRecord | None:
        """The job of an event, as the event left it. None if the event is not about a job."""
        job_id = event.job_id if isinstance(event, JobEvent | Purged) else None
        record: JobRecord | None = None
        for fact in self._facts.get(job_id, ()) if job_id is not None else ():
            if fact.sequence > event.sequence:
                break
            if isinstance(fact, Enqueued):
                record = JobRecord.created(fact)
            elif record is not None:
                record.apply(fact)
        return record

    def schedule(self, schedule_id: ScheduleId) -> ScheduleView | None:
        """A schedule. None if it does not exist."""
        record = self._schedules.get(schedule_id)
        if record is None:
            return None
        last = None if record.last_job_id is None else self._records.get(record.last_job_id)
        view = derive(
            ScheduleView,
            record,
            last_job_state=None if last is None else last.state,
            last_skipped=self._last_skips.get(schedule_id),
        )
        return plain(view)

    def schedules(self, queue: QueueName | None = None) -> list[ScheduleView]:
        """The schedules of one queue or of all, ordered by id."""
        views = (self.schedule(schedule_id) for schedule_id in sorted(self._schedules))
        return [view for view in views if view is not None and queue in (None, view.queue)]

    def workflow_jobs(self, workflow_id: str, states: Collection[JobState]) -> list[WorkflowJob]:
        """The jobs of a workflow in some states, in the order of their enqueues."""
        parents = {event.job_id: event.parents for event in self.enqueued()}
        return [
            derive(WorkflowJob, record, parents=parents[record.job_id])
            for record in self._records.values()
            if record.workflow_id == workflow_id and record.state in states
        ]

    def _apply_to_schedule(self, event: ScheduleEvent) -> None:
        known = self._schedules.get(event.schedule_id)
        match event:
            case ScheduleRemoved():
                self._schedules.pop(event.schedule_id, None)
                self._last_skips.pop(event.schedule_id, None)
            case SchedulePut() if known is None:
                self._schedules[event.schedule_id] = ScheduleRecord.put(event)
            case _ if known is not None:
                known.apply(event)
        if isinstance(event, ScheduleTicked) and event.skipped:
            self._last_skips[event.schedule_id] = event.skipped[-1]

    def when_ended(self, job_id: JobId, call: Callable[[], None]) -> None:
        """Call `call` when the job ends."""
        self._waiting.setdefault(job_id, []).append(call)
