"""The state of one partition: its jobs, its queues, and the indexes that make decisions fast.

State that must survive a restart is in tables, one for each kind of entity. Everything else is rebuilt
from them. Jobs, queue settings and schedules change only by events, which `evolve` applies. Rules change
the rest directly: pending enqueues, remote dependents and parked claims.

An engine keeps ended jobs in an `Archive`, outside of memory. `PartitionState.job` finds them there.

A field that was renamed keeps its old name in stored entries: `msgspec.field(name="…")`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from heapq import heapify, heappop, heappush
from itertools import islice
from operator import attrgetter
from typing import Any, Final, Generic, Protocol, TypeAlias, TypeVar

import msgspec

from tidelog.core.messages import DependencyKey, LinkParent
from tidelog.core.rate import TokenBucket
from tidelog.core.schedule_index import Schedule, ScheduleIndex
from tidelog.core.timers import Timers
from tidelog_events.bounds import MAX_CLAIMED_JOBS
from tidelog_events.codec import encode_command
from tidelog_events.commands import Claim, CloseBatch, Enqueue, GuardedCommand, Revive
from tidelog_events.identity import (
    NO_SEQUENCE,
    ClientId,
    CommandId,
    JobId,
    Partition,
    QueueName,
    ScheduleId,
    Sequence,
    WorkerId,
    partition_of,
    queue_of,
)
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.record import JobRecord
from tidelog_events.specs import PRIORITY_STEP
from tidelog_events.states import JobState
from tidelog_events.transitions import JobEvent
from tidelog_events.wire import Message, encode

K = TypeVar("K", bound=str)
V = TypeVar("V", bound=Message)

HeapEntry: TypeAlias = tuple[Instant, Sequence, JobId]
"""When a job is due, its enqueue sequence and its id. Ids are reused, enqueue sequences are not."""

HeldCommand: TypeAlias = Enqueue | GuardedCommand | CloseBatch
"""A command that may have to wait for a pending enqueue."""

_DAY = 24 * 3_600 * SECOND
_DELAY: Final = 60 * SECOND
"""Delayed entries are written after this time, unless the engine is busy."""
_MAX_DELAY: Final = 120 * SECOND
_DELAYED_EVENTS: Final = 200_000
"""A busy engine writes them after this time, or after so many events if that is earlier."""


@dataclass(frozen=True, slots=True)
class Retention:
    """How long a job is kept after it has ended, by its state (contract section 3, Retention).

    `remember` is how long its id stays taken after that.
    """

    succeeded: Micros = Micros(_DAY)
    cancelled: Micros = Micros(_DAY)
    dead_lettered: Micros = Micros(14 * _DAY)
    quarantined: Micros = Micros(14 * _DAY)
    remember: Micros = Micros(0)

    def of(self, state: JobState) -> Micros:
        """The retention time of a terminal state."""
        match state:
            case JobState.SUCCEEDED:
                return self.succeeded
            case JobState.CANCELLED:
                return self.cancelled
            case JobState.DEAD_LETTERED:
                return self.dead_lettered
            case JobState.QUARANTINED:
                return self.quarantined
        raise ValueError(f"{state} is not a terminal state")


class Table(dict[K, V], Generic[K, V]):
    """All entities of one kind, by key. The changelog, `tidelog.state`, has an entry for each.

    Attributes:
        cls: the class of the entities. Its tag is the version of the entry.
        prefix: the prefix of its keys in the changelog.
        key: returns the key of an entity.
        changed: the keys of the entries that the next transaction writes, in order.
    """

    __slots__ = ("changed", "cls", "key", "prefix")

    def __init__(self, cls: type[V], prefix: str, key: Callable[[V], K]) -> None:
        super().__init__()
        self.cls = cls
        self.prefix = prefix
        self.key = key
        self.changed: dict[K, None] = {}


class Job(JobRecord, tag_field="version", tag=2, omit_defaults=True):
    """A `JobRecord` with the fields that only the engine needs.

    Attributes:
        ordinal: the ordinal of its newest transition.
        enqueue_command_id: the command that created it. If the command is repeated, it gets the same reply.
        lease: the sequence of the event that granted its current lease.
        lease_command_id: the claim that was granted this lease. If the claim is repeated, it gets the same
            jobs.
        lease_reply_to: the client that is notified when a cancellation is requested.
        parents: the jobs that it depends on, each with its enqueue sequence, since an id may be reused.
        open_parents: the parents that it still waits for.
        pending_number: the number of its pending enqueue; None if it never was pending.
        purge_requested: whether it is to be purged without waiting for the end of its retention time.
        signal_deadline: when it stops waiting for its signal; None while it waits for parents.
        last_end: the sequence of its last end, if it was started again after that.
        joined: for a batch, the number of its members. The next event copies it to `batch`.
        member_failure: for a batch, how the first member ended that did not succeed.
        revived_at: for a batch, the sequence of its last `revived`. It counts the first end of a member after
            that.
    """

    # Its name in the entry is "changed", because "version" is the tag there.
    version: Sequence = msgspec.field(default=NO_SEQUENCE, name="changed")

    ordinal: int = 0
    enqueue_command_id: CommandId | None = None
    lease: Sequence | None = None
    lease_command_id: CommandId | None = None
    lease_reply_to: ClientId | None = None
    parents: dict[JobId, Sequence] = {}  # noqa: RUF012  msgspec copies it
    open_parents: dict[JobId, None] = {}  # noqa: RUF012
    pending_number: int | None = msgspec.field(default=None, name="admission")
    purge_requested: bool = False
    signal_deadline: Instant | None = None
    last_end: Sequence = NO_SEQUENCE
    joined: int = 0
    member_failure: JobState | None = None
    revived_at: Sequence = Sequence(0)

    @property
    def charged(self) -> int:
        """The attempts that count towards `max_attempts`."""
        return self.attempt - self.returned - self.expired

    @property
    def timer_key(self) -> tuple[Sequence, JobId]:
        """Its key in `Timers`. Leases that expire together are handled in the order of the enqueues."""
        return self.enqueue_sequence, self.job_id


class DelayedEntries:
    """The jobs whose entries lack events so far (docs/adr/0013).

    About once a minute, the entries of all these jobs become due. They are then written step by step.

    Attributes:
        first_event: the first event that an entry may lack; None if all entries are complete.
    """

    __slots__ = ("_due", "_due_began", "_first_due", "_first_new", "_new", "_new_began")

    def __init__(self) -> None:
        self._new: dict[JobId, None] = {}
        self._due: dict[JobId, None] = {}
        self._first_new = self._first_due = Sequence(0)
        self._new_began = self._due_began = Instant(0)

    @property
    def first_event(self) -> Sequence | None:
        if self._due:
            return self._first_due
        return self._first_new if self._new else None

    def is_urgent(self, now: Instant, sequence: Sequence) -> bool:
        """Whether a takeover would have to read old events, or many. `sequence` is that of the next one."""
        if self.first_event is None:
            return False
        began = self._due_began if self._due else self._new_began
        return sequence - self.first_event >= _DELAYED_EVENTS or now >= began + _MAX_DELAY

    def add(self, event: JobEvent) -> None:
        """Note that the entry of a job lacks an event."""
        if event.job_id not in self._due:
            if not self._new:
                self._first_new, self._new_began = event.sequence, event.at
            self._new[event.job_id] = None

    def discard(self, job_id: JobId) -> None:
        """Forget a job, because its entry is written now."""
        self._new.pop(job_id, None)
        self._due.pop(job_id, None)

    def take_due(self, now: Instant, sequence: Sequence) -> JobId | None:
        """Remove a job whose entry is due. The newest comes first, because the others may end before."""
        if not self._due and (now >= self._new_began + _DELAY or self.is_urgent(now, sequence)):
            self._due, self._first_due, self._due_began = self._new, self._first_new, self._new_began
            self._new = {}
        return self._due.popitem()[0] if self._due else None


class QueueSettings(Message, tag_field="version", tag=1):
    """What operators have set on a queue."""

    name: QueueName
    paused: bool = False
    paused_at: Instant | None = None
    paused_by: str | None = None
    limit: int | None = None
    key_limit: int | None = None
    rate: TokenBucket | None = None

    @property
    def is_default(self) -> bool:
        """Whether nothing is set."""
        return not self.paused and self.limit is None and self.key_limit is None and self.rate is None


class ParentState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state and enqueue sequence of a parent. Both are None if there is no such job."""

    state: JobState | None
    sequence: Sequence | None

    @property
    def is_open(self) -> bool:
        """Whether the job exists and has not ended."""
        return self.state is not None and not self.state.is_terminal


UNKNOWN_PARENT: Final = ParentState(state=None, sequence=None)

_MAX_HELD_BYTES: Final = 512 * 1024
"""The maximum total size of the commands held for a pending enqueue. They share one changelog entry."""


class PendingEnqueue(Message, tag_field="version", tag=1):
    """An enqueue or revive that waits for other partitions to report the state of the job's parents.

    A job that is enqueued does not exist yet. One that is revived is still Cancelled.

    Attributes:
        number: identifies it in messages; never reused in its partition.
        parents: the state of each parent, in their order; None until it is known.
        held_commands: later commands about the job or its batch, to be decided after this one.
        kept_jobs: parents in its own partition, and the job to be revived. They are not purged while it is
            pending.
        deadline: when its dependents stop waiting for it; None if none wait.
    """

    job_id: JobId
    number: int
    command: Enqueue | Revive
    parents: dict[JobId, ParentState | None] = msgspec.field(name="answers")
    held_commands: list[HeldCommand] = msgspec.field(default_factory=list, name="held")
    kept_jobs: list[JobId] = msgspec.field(default_factory=list, name="held_parents")
    deadline: Instant | None = msgspec.field(default=None, name="contested_until")

    def hold(self, command: HeldCommand) -> bool:
        """Hold a command until the enqueue is decided. Returns False if there is no room for it."""
        size = sum(map(len, map(encode_command, [*self.held_commands, command])))
        if size > _MAX_HELD_BYTES:
            return False
        self.held_commands.append(command)
        return True


class RemoteDependent(Message, tag_field="version", tag=1):
    """A job in another partition that depends on a job in this one.

    Attributes:
        link: the message that requested the dependency.
        until: the reply waits until the commands before this offset are decided; None if it need not wait.
        parent_sequence: the enqueue sequence of the parent; None before the reply.
        is_waiting: whether the job waits for the parent to end.
    """

    link: LinkParent = msgspec.field(name="message")
    until: int | None = None
    parent_sequence: Sequence | None = None
    is_waiting: bool = msgspec.field(default=False, name="is_awaited")


_DIGEST_BYTES: Final = 12
"""With a billion ids, the probability that two have the same digest is 1 to 10 to the power of 11."""
_MAX_PURGED: Final = 4_096
"""The ids in one entry of the changelog."""
_MAX_RELEASED: Final = 10
"""At most so many entries are deleted in one step."""


def id_digest(job_id: JobId) -> bytes:
    """A short digest of a job id. It stands for the id after the purge."""
    return blake2b(job_id.encode(), digest_size=_DIGEST_BYTES).digest()


class PurgedJobs(Message, tag_field="version", tag=1):
    """The digests of the ids of jobs that were purged at the same time. These ids stay taken for a while.

    `first` is the sequence of the first `purged`.
    """

    first: Sequence
    at: Instant
    digests: bytes

    @property
    def key(self) -> str:
        """Its key in the changelog."""
        return f"{self.first:016}"  # in the order of time

    def split(self) -> list[bytes]:
        """The single digests."""
        return [
            self.digests[start : start + _DIGEST_BYTES]
            for start in range(0, len(self.digests), _DIGEST_BYTES)
        ]


class Archive(Protocol):
    """Keeps ended jobs, and the ids of purged ones, outside of memory."""

    def find(self, job_id: JobId) -> Job | Instant | None:
        """An ended job; or when it was purged, if its id is remembered."""

    def members(self, batch_id: JobId) -> Iterable[Job]:
        """The ended members of this batch, or of an earlier one with its id, that did not succeed at once."""

    def first_ends(self) -> Mapping[JobState, Instant]:
        """By terminal state: when the earliest job ended that `take_ended` has not returned yet."""

    def take_ended(self, state: JobState, until: Instant, limit: int) -> list[JobId]:
        """The next jobs that ended in this state, up to an instant. Returns each job only once."""

    def count_failed(self) -> Mapping[tuple[QueueName, JobState], int]:
        """The number of DeadLettered and Quarantined jobs of each queue."""

    def is_saved(self, key: str) -> bool:
        """Whether it has the newest version of an entry of the changelog."""

    def take_purges(self, until: Instant, limit: int) -> list[str]:
        """The keys of the next `PurgedJobs`, up to an instant. Returns each key only once."""


@dataclass(slots=True)
class ParkedClaim:
    """A claim that waits for jobs. Claims are numbered in the order of parking."""

    number: int
    claim: Claim


@dataclass(slots=True)
class Queue:
    """A queue: its settings, its leases, and its work in claim order.

    Attributes:
        leased: the number of its leased jobs.
        ready: for each priority, a heap of its Scheduled jobs, due or not. Entries of other jobs are stale.
        stale: about how many entries are stale.
        leased_by_key: the number of its leased jobs by concurrency key.
        over_key_limit: due jobs whose concurrency key was at its limit when a claim came to them: a heap in
            claim order for each key. So a claim does not pass over the same jobs again and again.
        parked: the parked claims by worker, in the order of parking.
        granted: its leased jobs by worker and claim, except for claims without a `command_id`.
        signals: its jobs that wait for a signal, by its key.
        unique: its jobs that have not ended, by unique key and in the order of their enqueues.
        is_used: whether a rule has asked for it since the last `forget_idle_queues`.
    """

    settings: QueueSettings
    leased: int = 0
    ready: dict[int, list[HeapEntry]] = field(default_factory=dict)
    stale: int = 0
    leased_by_key: Counter[str] = field(default_factory=Counter)
    over_key_limit: dict[str, list[tuple[int, Sequence, JobId]]] = field(default_factory=dict)
    parked: dict[WorkerId, ParkedClaim] = field(default_factory=dict)
    granted: dict[tuple[WorkerId, CommandId], dict[JobId, None]] = field(default_factory=dict)
    signals: dict[str, dict[JobId, None]] = field(default_factory=dict)
    unique: dict[str, dict[JobId, None]] = field(default_factory=dict)
    is_used: bool = True

    @property
    def name(self) -> QueueName:
        """The name of the queue."""
        return self.settings.name

    def add_lease(self, job: Job) -> None:
        """Count a new lease, and index it by its claim."""
        self.leased += 1
        if job.concurrency_key is not None:
            self.leased_by_key[job.concurrency_key] += 1
        if job.lease_command_id is not None and job.lease_owner is not None:
            self.granted.setdefault((job.lease_owner, job.lease_command_id), {})[job.job_id] = None

    def remove_lease(self, job: Job, owner: WorkerId | None) -> None:
        """Undo `add_lease` for a job that `owner` held."""
        self.leased -= 1
        if job.concurrency_key is not None:
            self.leased_by_key[job.concurrency_key] -= 1
            if not self.leased_by_key[job.concurrency_key]:
                del self.leased_by_key[job.concurrency_key]
        if job.lease_command_id is not None and owner is not None:
            claim = owner, job.lease_command_id
            jobs = self.granted[claim]
            del jobs[job.job_id]
            if not jobs:
                del self.granted[claim]

    @property
    def room(self) -> int:
        """How many more of its jobs may be leased, whatever the rate. At most as many as a claim may get."""
        if self.settings.paused:
            return 0
        if self.settings.limit is None:
            return MAX_CLAIMED_JOBS
        return max(self.settings.limit - self.leased, 0)

    def room_at(self, now: Instant) -> int:
        """How many more of its jobs may be leased now."""
        rate = self.settings.rate
        return self.room if rate is None else min(self.room, rate.tokens(now))

    def is_full(self, key: str | None) -> bool:
        """Whether no other job with this concurrency key may be leased."""
        limit = self.settings.key_limit
        return limit is not None and key is not None and self.leased_by_key[key] >= limit


REMOTE_DEPENDENTS: Final = ">"
PURGED_JOBS: Final = "#"
"""The prefixes of their keys in the changelog."""
_PURGE_DELAY: Final = 1_000
"""Archived jobs are purged together, so up to one thousandth of the retention time late."""
_SWEEP_INTERVAL: Final = 300 * SECOND
"""How often idle queues are forgotten. The metrics of a queue that is only briefly empty must not vanish."""
_MIN_STALE: Final = 64
"""A heap with fewer stale entries is not rebuilt."""


@dataclass(slots=True)
class PartitionState:
    """The state of one partition, which has a single writer.

    The keys of the indexes `…_by_parent` are the ids of the parents.

    Attributes:
        partition: the number of this partition.
        partitions: how many partitions there are.
        now: the instant of the last decision; it never goes back.
        sequence: the sequence of the next event.
        next_pending_number: the number of the next pending enqueue.
        archive: has the ended jobs that are not in `jobs`; None if all are in memory.
        terms: when the last engines took the partition over: a random id, and the sequence of the next event.
        jobs: the jobs that have not been purged, except for those in the archive. Use `job` to find one that
            may have ended.
        purged: the ids of purged jobs, except for those in the archive.
        settings: the settings of queues that operators have changed.
        pending: enqueues that wait for other partitions, by the id of the job.
        remote_dependents: jobs in other partitions that depend on jobs in this one. Each has its own key,
            since a parent may have thousands.
        queues: the queues by name, except for idle ones.
        next_sweep: when to call `forget_idle_queues`.
        delayed: the jobs whose entries lack events so far.
        lease_timers: when leases expire.
        signal_timers: when jobs stop waiting for their signal.
        has_backlog: whether the log has commands from before a takeover. A signal may be among them, so none
            times out before they are decided.
        purge_timers: a heap of the ended jobs by the end of their retention time.
        waiting_queues: the queues with parked claims.
        wait_timers: when parked claims time out, by number, queue and worker.
        queue_timers: when the first job of a queue with parked claims is due.
        next_parking: the number of the next parked claim.
        unused: ended jobs that the archive may have, too: `forget_archived` checks them.
        purged_at: when jobs were purged, by the digest of their id. Has the ids in `purged`, and those that
            `job` has found in the archive.
        failed: the number of DeadLettered and Quarantined jobs of each queue, archived or not.
        kept_members: the members whose retention time is over, by the batch that still keeps them.
        released_members: the same, after their batch has ended. There may be a million, so they are purged
            step by step.
        references: how many jobs and pending enqueues still need a job as their parent. It is not purged
            before.
        waiting_by_parent: the jobs that wait for a parent in this partition.
        pending_by_parent: the pending enqueues whose parent is itself a pending enqueue.
        remote_by_parent: the remote dependents, except for those in `deferred`.
        deferred: the remote dependents whose reply waits for earlier commands.
        deadlines: the deadlines of pending enqueues, the earliest first.
    """

    partition: Partition
    partitions: int
    retention: Retention = field(default_factory=Retention)
    now: Instant = Instant(0)
    sequence: Sequence = Sequence(0)
    next_pending_number: int = 0
    archive: Archive | None = None
    terms: tuple[tuple[str, Sequence], ...] = ()

    jobs: Table[JobId, Job] = field(default_factory=lambda: Table(Job, "", attrgetter("job_id")))
    settings: Table[QueueName, QueueSettings] = field(
        default_factory=lambda: Table(QueueSettings, "", attrgetter("name"))
    )
    pending: Table[JobId, PendingEnqueue] = field(
        default_factory=lambda: Table(PendingEnqueue, "?", attrgetter("job_id"))
    )
    remote_dependents: Table[DependencyKey, RemoteDependent] = field(
        default_factory=lambda: Table(RemoteDependent, REMOTE_DEPENDENTS, attrgetter("link.key"))
    )
    schedules: Table[ScheduleId, Schedule] = field(
        default_factory=lambda: Table(Schedule, "%", attrgetter("schedule_id"))
    )
    purged: Table[str, PurgedJobs] = field(
        default_factory=lambda: Table(PurgedJobs, PURGED_JOBS, attrgetter("key"))
    )

    queues: dict[QueueName, Queue] = field(default_factory=dict)
    next_sweep: Instant = Instant(0)
    delayed: DelayedEntries = field(default_factory=DelayedEntries)
    lease_timers: Timers[tuple[Sequence, JobId]] = field(default_factory=Timers)
    signal_timers: Timers[tuple[Sequence, JobId]] = field(default_factory=Timers)
    has_backlog: bool = False
    purge_timers: list[HeapEntry] = field(default_factory=list)
    kept_members: dict[JobId, list[HeapEntry]] = field(default_factory=dict)
    released_members: deque[HeapEntry] = field(default_factory=deque)
    waiting_queues: dict[QueueName, Queue] = field(default_factory=dict)
    wait_timers: Timers[tuple[int, QueueName, WorkerId]] = field(default_factory=Timers)
    queue_timers: Timers[QueueName] = field(default_factory=Timers)
    next_parking: int = 0
    unused: set[JobId] = field(default_factory=set)
    purged_at: dict[bytes, Instant] = field(default_factory=dict)
    failed: Counter[tuple[QueueName, JobState]] = field(default_factory=Counter)
    references: dict[JobId, int] = field(default_factory=dict)
    waiting_by_parent: dict[JobId, dict[JobId, None]] = field(default_factory=dict)
    pending_by_parent: dict[JobId, dict[JobId, None]] = field(default_factory=dict)
    remote_by_parent: dict[JobId, dict[DependencyKey, RemoteDependent]] = field(default_factory=dict)
    deferred: dict[DependencyKey, RemoteDependent] = field(default_factory=dict)
    deadlines: dict[JobId, Instant] = field(default_factory=dict)
    schedule_index: ScheduleIndex = field(default_factory=ScheduleIndex)

    @property
    def tables(self) -> tuple[Table[Any, Any], ...]:
        """Everything that must survive a restart, except for the position."""
        return (
            self.jobs,
            self.settings,
            self.pending,
            self.remote_dependents,
            self.schedules,
            self.purged,
        )

    @property
    def last_sequence(self) -> Sequence:
        """The sequence of the newest event; -1 if there is none."""
        return Sequence(self.sequence - 1)

    def queue(self, name: QueueName) -> Queue:
        """The queue with this name. It is created on first use."""
        queue = self.queues.get(name)
        if queue is None:
            settings = self.settings.get(name) or QueueSettings(name=name)
            queue = self.queues[name] = Queue(settings)
        queue.is_used = True
        return queue

    def forget_idle_queues(self) -> None:
        """Drop the queues that hold nothing and were not used since the last call.

        No decision depends on it, because `queue` creates an equal one. Call it only between decisions.
        """
        self.next_sweep = Instant(self.now + _SWEEP_INTERVAL)
        self.queues = {name: queue for name, queue in self.queues.items() if not self._is_idle(queue)}
        for queue in self.queues.values():
            queue.is_used = False
        self.failed = Counter({key: count for key, count in self.failed.items() if count})

    def _is_idle(self, queue: Queue) -> bool:
        if queue.is_used or queue.leased or queue.parked or queue.signals or queue.unique:
            return False
        return (
            queue.settings.is_default
            and self.first_due_time(queue) is None
            and not self._has_jobs_over_limit(queue)
        )

    def owns(self, job_id: JobId) -> bool:
        """Whether a job belongs to this partition."""
        return partition_of(queue_of(job_id), self.partitions) == self.partition

    def job(self, job_id: JobId) -> Job | None:
        """A job that has not been purged. If it is in the archive, it is read into memory."""
        job = self.jobs.get(job_id)
        if job is None and self.archive is not None and job_id not in self.jobs.changed:
            found = self.archive.find(job_id)
            if isinstance(found, Job):
                self.jobs[job_id] = job = found
                self.unused.add(job_id)
            elif found is not None:
                self.purged_at[id_digest(job_id)] = found
        return job

    def is_taken(self, job_id: JobId) -> bool:
        """Whether a job or a pending enqueue has this id, or a purged job had it."""
        return job_id in self.pending or self.job(job_id) is not None or self.was_purged(job_id)

    def forget_archived(self, saved: Iterable[JobId]) -> None:
        """Remove ended jobs and the ids of purged ones from memory, if the archive has them.

        Parents of jobs that have not ended stay. `saved` are the jobs that it got since the last call.
        """
        archive = self.archive
        if archive is None:
            return
        for job_id in (*saved, *self.unused):
            job = self.jobs.get(job_id)
            if (
                job is not None
                and job.state.is_terminal
                and not self.is_needed(job)
                and job_id not in self.jobs.changed
                and archive.is_saved(job_id)
            ):
                del self.jobs[job_id]
        self.unused.clear()
        self.purge_timers = [
            entry for entry in self.purge_timers if entry[0] <= self.now or entry[2] in self.jobs
        ]
        heapify(self.purge_timers)
        for key in list(self.purged):
            if key not in self.purged.changed and archive.is_saved(f"{PURGED_JOBS}{key}"):
                del self.purged[key]
        self.index_purged()

    def has_many_ahead(self, job: Job) -> bool:
        """Whether a new job is unlikely to end before its entry is due, so that a delay would save nothing.

        Each job ahead of it takes two events: a lease and an outcome. One waiting job serves as a sample of
        whether they are due before it.
        """
        queue = self.queues.get(job.queue)
        ready = None if queue is None else queue.ready.get(job.priority)
        return ready is not None and 2 * len(ready) >= _DELAYED_EVENTS and ready[-1][0] <= job.due_time

    def write_delayed(self, now: Instant, room: int) -> int:
        """Add due entries to the next transaction, up to about `room` bytes. Returns their size."""
        size = 0
        while size < room and (job_id := self.delayed.take_due(now, self.sequence)) is not None:
            if job_id not in self.jobs.changed:  # it may have ended, and even been purged
                self.jobs.changed[job_id] = None
                size += len(encode(self.jobs[job_id]))
        return size

    def find(self, job_id: JobId, enqueue_sequence: Sequence) -> Job | None:
        """The job with this id and enqueue sequence; None if it was purged, even if its id was reused."""
        job = self.job(job_id)
        return job if job is not None and job.enqueue_sequence == enqueue_sequence else None

    # Unique keys

    def holders(self, queue: QueueName, key: str) -> list[Job]:
        """The jobs with a unique key that have not ended, in the order of their enqueues."""
        return [self.jobs[job_id] for job_id in self.queue(queue).unique.get(key, ())]

    def index_key(self, job: Job, *, is_live: bool) -> None:
        """Note that a job with a unique key was created or requeued, or has ended."""
        if job.unique_key is None:
            raise ValueError(f"{job.job_id} has no unique key")
        unique = self.queue(job.queue).unique
        if is_live:
            unique.setdefault(job.unique_key, {})[job.job_id] = None
        elif job.job_id in (holders := unique.get(job.unique_key, {})):
            del holders[job.job_id]
            if not holders:
                del unique[job.unique_key]

    # Claims

    def _is_ready(self, entry: HeapEntry) -> bool:
        job = self.jobs.get(entry[2])
        return (
            job is not None
            and job.enqueue_sequence == entry[1]
            and job.state is JobState.SCHEDULED
            and job.due_time == entry[0]
            and not job.paused
        )

    def _first(self, queue: Queue, ready: list[HeapEntry]) -> HeapEntry | None:
        """The first job of a heap."""
        while ready:
            if self._is_ready(ready[0]):
                return ready[0]
            heappop(ready)
            queue.stale = max(queue.stale - 1, 0)
        return None

    def first_due_time(self, queue: Queue) -> Instant | None:
        """When the first Scheduled job is or was due."""
        earliest: Instant | None = None
        for ready in queue.ready.values():
            first = self._first(queue, ready)
            if first is not None and (earliest is None or first[0] < earliest):
                earliest = first[0]
        return earliest

    def find_due(self, queue: Queue) -> list[HeapEntry] | None:
        """The heap whose first job comes next in claim order (contract section 3). None if no job is due.

        A single heap in claim order would not do: a critical job that is due in 20 minutes would come before
        normal jobs that are due now.
        """
        while True:
            found: list[HeapEntry] | None = None
            earliest: tuple[int, Sequence] | None = None
            for priority, ready in queue.ready.items():
                if ready and ready[0][0] <= self.now:
                    order = ready[0][0] - priority * PRIORITY_STEP, ready[0][1]
                    if earliest is None or order < earliest:
                        found, earliest = ready, order
            if found is None or self._is_grantable(queue, found):
                return found

    def _is_grantable(self, queue: Queue, ready: list[HeapEntry]) -> bool:
        """Whether the first job of a heap may be granted. Otherwise it is removed from the heap."""
        entry = ready[0]
        if not self._is_ready(entry):
            heappop(ready)
            queue.stale = max(queue.stale - 1, 0)
            return False
        if queue.settings.key_limit is None:
            return True
        job = self.jobs[entry[2]]
        if job.concurrency_key is None or not queue.is_full(job.concurrency_key):
            return True
        heappop(ready)
        order = entry[0] - job.priority * PRIORITY_STEP, entry[1], entry[2]
        heappush(queue.over_key_limit.setdefault(job.concurrency_key, []), order)
        return False

    def unblock_next(self, queue: Queue, key: str) -> None:
        """Let claims find the next job over the limit of a key, if the key has room now.

        One is enough, since this is called again when that job is granted or changes.
        """
        waiting = queue.over_key_limit.get(key)
        if waiting is None or queue.is_full(key):
            return
        job = self._first_over_limit(waiting)
        if job is not None:
            heappop(waiting)
            self.add_ready(job)
        if not waiting:
            del queue.over_key_limit[key]

    def _first_over_limit(self, waiting: list[tuple[int, Sequence, JobId]]) -> Job | None:
        """The first job of a heap in `over_key_limit`. Drops the entries of jobs that have changed since."""
        while waiting:
            order, sequence, job_id = waiting[0]
            job = self.jobs.get(job_id)
            if (
                job is not None
                and self._is_ready((job.due_time, sequence, job_id))
                and job.due_time - job.priority * PRIORITY_STEP == order
            ):
                return job
            heappop(waiting)
        return None

    def _has_jobs_over_limit(self, queue: Queue) -> bool:
        """Whether a key limit keeps a due job from being granted."""
        while queue.over_key_limit:
            key, waiting = next(iter(queue.over_key_limit.items()))
            if self._first_over_limit(waiting) is not None:
                return True
            del queue.over_key_limit[key]
        return False

    def has_due_work(self, queue: Queue) -> bool:
        """Whether a claim on the queue would be granted a job now."""
        return queue.room_at(self.now) > 0 and self.find_due(queue) is not None

    def next_grant(self, queue: Queue) -> Instant | None:
        """When a claim may be granted a job. None if that needs another command first."""
        if queue.room <= 0:
            return None
        ready = self.find_due(queue)
        due = self.first_due_time(queue) if ready is None else ready[0][0]
        rate = queue.settings.rate
        return due if due is None or rate is None else max(due, rate.next_token(self.now))

    def next_due(self, queue: Queue) -> tuple[Instant | None, bool]:
        """The `next_due` and `more_due` of the reply to a claim (contract section 3)."""
        if queue.settings.paused:
            return None, False
        if self.find_due(queue) is not None:
            rate, has_room = queue.settings.rate, queue.room > 0
            due = self.now if rate is None or not has_room else rate.next_token(self.now)
            return due, has_room and due <= self.now
        if queue.over_key_limit and self._has_jobs_over_limit(queue):
            return self.now, False
        first = self.first_due_time(queue)
        return None if first is None else max(first, self.now), False

    def add_ready(self, job: Job) -> None:
        """Add a job that has become Scheduled, or was changed while it is."""
        if job.paused:
            return
        heaps = self.queue(job.queue).ready
        ready = heaps.get(job.priority)
        if ready is None:
            ready = heaps[job.priority] = []
        heappush(ready, (job.due_time, job.enqueue_sequence, job.job_id))

    def count_stale(self, queue: Queue) -> None:
        """Count a stale entry, after a Scheduled job has ended or changed without being claimed."""
        queue.stale += 1
        if queue.stale > _MIN_STALE and queue.stale * 2 > sum(map(len, queue.ready.values())):
            for ready in queue.ready.values():
                # An entry occurs twice if its job was rescheduled to the same time.
                ready[:] = dict.fromkeys(entry for entry in ready if self._is_ready(entry))
                heapify(ready)
            queue.stale = 0

    def park(self, queue: Queue, claim: Claim, until: Instant) -> None:
        """Park a claim until a job is due, or until its wait times out."""
        parked = queue.parked[claim.worker_id] = ParkedClaim(self.next_parking, claim)
        self.next_parking += 1
        self.waiting_queues[queue.name] = queue
        self.wait_timers.set((parked.number, queue.name, claim.worker_id), until)
        self.set_queue_timer(queue)

    def unpark(self, queue: Queue, parked: ParkedClaim) -> None:
        """Remove a parked claim, which gets its reply now."""
        worker_id = parked.claim.worker_id
        del queue.parked[worker_id]
        self.wait_timers.set((parked.number, queue.name, worker_id), None)
        if not queue.parked:
            del self.waiting_queues[queue.name]
            self.queue_timers.set(queue.name, None)

    def set_queue_timer(self, queue: Queue) -> None:
        """Wake the parked claims of a queue when its first job is due, unless no job may be leased."""
        self.queue_timers.set(queue.name, self.next_grant(queue))

    # Retention

    def local_parents(self, job: Job) -> list[Job]:
        """The parents in this partition that have not been purged."""
        if not job.parents:
            return []
        parents = (self.find(parent_id, sequence) for parent_id, sequence in job.parents.items())
        return [parent for parent in parents if parent is not None]

    def add_reference(self, job_id: JobId) -> None:
        """Keep a job after its retention time, because another one needs it as a parent."""
        self.references[job_id] = self.references.get(job_id, 0) + 1

    def remove_reference(self, job: Job) -> None:
        """Undo one `add_reference`. After the last one, the job is purged when its retention time is over."""
        references = self.references[job.job_id] - 1
        if references:
            self.references[job.job_id] = references
        else:
            del self.references[job.job_id]
            self.purge_if_due(job)

    def is_needed(self, job: Job) -> bool:
        """Whether a job that has not ended names this one as a parent, in any partition."""
        return job.job_id in self.references or job.job_id in self.remote_by_parent

    def batch_of(self, member: Job) -> Job | None:
        """The batch of a member. None if it was purged, even if its id was reused."""
        batch = None if member.member_of is None else self.job(member.member_of)
        return batch if batch is not None and batch.enqueue_sequence < member.enqueue_sequence else None

    def members(self, batch: Job) -> Iterator[Job]:
        """The members of a batch that have not been purged, except for archived ones that succeeded at once.

        A batch may have a million of those. Visits every job in memory.
        """
        for job in self.jobs.values():
            if job.member_of == batch.job_id and self.batch_of(job) is batch:
                yield job
        if self.archive is not None:
            for job in self.archive.members(batch.job_id):
                if job.job_id not in self.jobs and batch.enqueue_sequence < job.enqueue_sequence:
                    yield job

    def keeping_batch(self, job: Job) -> Job | None:
        """The batch that keeps a job after its retention time: until it ends, unless it was requeued."""
        batch = self.batch_of(job)
        if batch is None or batch.state.is_terminal or batch.last_end >= batch.revived_at:
            return None
        return batch

    def release_members(self, batch: Job) -> None:
        """Purge the members of a batch that has ended, with the next timers, if their time is over."""
        self.released_members.extend(self.kept_members.pop(batch.job_id, ()))

    def purge_if_due(self, job: Job) -> None:
        """Purge a job with the next timers, if its retention time is over and no other job needs it."""
        if self.archive is not None:
            self.unused.add(job.job_id)
        end = self.retained_until(job)
        if end is not None and end <= self.now and not self.is_needed(job):
            self.add_purge_timer(job, self.now)

    def retained_until(self, job: Job) -> Instant | None:
        """When the retention time of a job is over; None if it has not ended."""
        if job.terminal_at is None:
            return None
        return (
            job.terminal_at
            if job.purge_requested
            else Instant(job.terminal_at + self.retention.of(job.state))
        )

    def add_purge_timer(self, job: Job, due: Instant) -> None:
        """Check at that instant whether an ended job can be purged."""
        heappush(self.purge_timers, (due, job.enqueue_sequence, job.job_id))

    def take_due_purges(self, limit: int) -> list[Job]:
        """The jobs to purge now, by enqueue sequence. Looks at no more than `limit` timers."""
        self._read_due_purges(limit)
        due: dict[JobId, Job] = {}
        timers = self.purge_timers
        while limit and (self.released_members or (timers and timers[0][0] <= self.now)):
            limit -= 1
            entry = self.released_members.popleft() if self.released_members else heappop(timers)
            job = self.find(entry[2], entry[1])
            if job is None or self.is_needed(job):
                continue
            end = self.retained_until(job)
            if end is None or end > self.now:
                continue
            batch = self.keeping_batch(job)
            if batch is None:
                due[job.job_id] = job
            else:
                self.kept_members.setdefault(batch.job_id, []).append(entry)
        if due:
            self._release_purged()
        return sorted(due.values(), key=lambda job: job.enqueue_sequence)

    def _read_due_purges(self, limit: int) -> None:
        """Set the timers of the archived jobs whose retention time is over."""
        if self.archive is None:
            return
        for state, first in self.archive.first_ends().items():
            until = Instant(self.now - self.retention.of(state))
            if first <= until:
                job_ids = self.archive.take_ended(state, until, limit)
                limit -= len(job_ids)
                for job_id in job_ids:
                    job = self.job(job_id)
                    if job is not None:
                        self.add_purge_timer(job, self.now)

    # Ids of purged jobs

    def remember_purged(self, job: Job) -> None:
        """Keep the id of a job taken after its purge."""
        last = next(reversed(self.purged.values()), None)
        if last is None or last.at != self.now or len(last.digests) >= _MAX_PURGED * _DIGEST_BYTES:
            last = PurgedJobs(first=self.last_sequence, at=self.now, digests=b"")
            self.purged[last.key] = last
        digest = id_digest(job.job_id)
        last.digests += digest
        self.purged.changed[last.key] = None
        self.purged_at[digest] = self.now

    def was_purged(self, job_id: JobId) -> bool:
        """Whether the id of a purged job is still taken. Call `job` first, which looks into the archive."""
        if not self.purged_at:
            return False
        at = self.purged_at.get(id_digest(job_id))
        return at is not None and at + self.retention.remember > self.now

    def _release_purged(self) -> None:
        """Delete some of the ids that are free again. Called for each purge, so they do not pile up."""
        until = Instant(self.now - self.retention.remember)
        for key, purged in list(islice(self.purged.items(), _MAX_RELEASED)):
            if purged.at > until:
                break
            del self.purged[key]
            self.purged.changed[key] = None
            for digest in purged.split():
                if self.purged_at.get(digest) == purged.at:  # otherwise the id was used again
                    del self.purged_at[digest]
        if self.archive is not None:
            self.purged.changed.update(dict.fromkeys(self.archive.take_purges(until, _MAX_RELEASED)))

    def index_purged(self) -> None:
        """Rebuild the index of the purged ids in memory."""
        self.purged_at = {digest: purged.at for purged in self.purged.values() for digest in purged.split()}

    # Timers

    def next_timer(self) -> Instant | None:
        """The earliest instant at which a timer may be due. It may turn out that there is nothing to do."""
        return min(self._timer_instants(), default=None)

    def _timer_instants(self) -> Iterator[Instant]:
        if self.released_members:
            yield self.now
        if self.purge_timers:
            yield self.purge_timers[0][0]
        if self.archive is not None:
            for state, ended in self.archive.first_ends().items():
                retention = self.retention.of(state)
                yield Instant(ended + retention + retention // _PURGE_DELAY)
        if self.schedules:
            tick = self.schedule_index.next_timer(self.now)
            if tick is not None:
                yield tick
        # Sorted, since every deadline is the same time ahead when it is set.
        yield from islice(self.deadlines.values(), 1)
        for timers in (self.lease_timers, self.wait_timers, self.queue_timers):
            first = timers.first()
            if first is not None:
                yield first
        if not self.has_backlog and (first := self.signal_timers.first()) is not None:
            yield first
