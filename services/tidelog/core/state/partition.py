"""The state of one partition: its tables, and the indexes that make decisions fast.

Tables survive a restart (`entities.py`). Everything else is rebuilt from them. Jobs, queue settings, keys
and schedules change only by events, which `evolve` applies. Rules change the rest directly: pending enqueues,
remote dependents, parked claims, the roster and the job types.

No part refers back to the state. Engines exempt it from garbage collection, so a cycle would never be freed.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from tidelog.core.messages import DependencyKey, LinkParent
from tidelog.core.state.archive import Archive, JobTable
from tidelog.core.state.checkpoint import DirtyJobs
from tidelog.core.state.claims import KnownPolicies, Parking
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.crew import Crew
from tidelog.core.state.declarations import JobTypes
from tidelog.core.state.entities import (
    REMOTE_DEPENDENTS,
    HeldCommand,
    PendingEnqueue,
    QueueSettings,
    RemoteDependent,
    Table,
    id_digest,
)
from tidelog.core.state.keys import KeyBuckets, KeyTable, QueueKeys
from tidelog.core.state.order_lines import OrderLines
from tidelog.core.state.queue import ClaimKey, Queue
from tidelog.core.state.retention import RetainedJobs, Retention
from tidelog.core.state.roster import PartitionRoster
from tidelog.core.state.schedule_index import ScheduleEntry, ScheduleIndex
from tidelog.core.state.timers import Timers, earliest
from tidelog_events.commands import RecordStep, WatchJob
from tidelog_events.identity import JobId, Partition, QueueName, ScheduleId, Sequence, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState

_SWEEP_INTERVAL: Final = 300 * SECOND
"""How often idle queues are forgotten. The metrics of a queue that is only briefly empty must not vanish."""
NO_LIMIT: Final = 1 << 62


class PartitionState:
    """The state of one partition, which has a single writer.

    Args:
        partition: the number of this partition.
        partitions: how many partitions there are.
        retention: how long ended jobs are kept.
        now: the instant of the last decision; it never goes back.
        archive: takes the jobs that are not running; None if all stay in memory.
    """

    def __init__(
        self,
        partition: Partition,
        partitions: int,
        retention: Retention | None = None,
        now: Instant = Instant(0),
        archive: Archive | None = None,
    ) -> None:
        self.partition = partition
        self.partitions = partitions
        self.retention = retention or Retention()
        self.decision_bytes = NO_LIMIT
        """A decision that has grown this large leaves the rest of its work to later ones."""
        self.atomic_bytes = 0
        """A cascade or a signal may grow further, up to this size, because a client could notice its cut."""

        # The position
        self.now = now
        self.sequence = Sequence(0)
        """The sequence of the next event."""
        self.next_pending_number = 0
        self.terms: tuple[tuple[str, Sequence], ...] = ()
        """The last takeovers: a random id of each, and the sequence of its first event."""

        # Tables
        self.jobs = JobTable(archive)
        self.settings: Table[QueueName, QueueSettings] = Table(QueueSettings, "", attrgetter("name"))
        """The settings of queues that have a pause, a limit or a declaration."""
        self.pending: Table[JobId, PendingEnqueue] = Table(PendingEnqueue, "?", attrgetter("job_id"))
        self.remote_dependents: Table[DependencyKey, RemoteDependent] = Table(
            RemoteDependent, REMOTE_DEPENDENTS, attrgetter("link.key")
        )
        """Each dependent has its own entry, since a parent may have thousands."""
        self.schedules: Table[ScheduleId, ScheduleEntry] = Table(
            ScheduleEntry, "%", attrgetter("schedule_id")
        )
        self.keys = KeyTable()
        self.key_buckets = KeyBuckets()
        self.roster = PartitionRoster()
        self.job_types = JobTypes()

        # Dependencies
        self.waiting_by_parent: dict[JobId, dict[JobId, None]] = {}
        """The jobs that wait for a parent in this partition."""
        self.pending_by_parent: dict[JobId, dict[JobId, None]] = {}
        """The pending enqueues whose parent is itself a pending enqueue."""
        self.postponed: deque[tuple[JobId, JobId]] = deque()
        """The pending enqueues that a full decision has taken from `pending_by_parent`, with that parent."""
        self.remote_by_parent: dict[JobId, dict[DependencyKey, RemoteDependent]] = {}
        """The remote dependents that are not in `deferred`."""
        self.deferred: dict[DependencyKey, RemoteDependent] = {}
        """The remote dependents whose reply waits for earlier commands."""
        self.cascades: OrderedDict[JobId, list[JobId | RemoteDependent]] = OrderedDict()
        """The ended jobs whose dependents are not all resolved, in the order of their ends. Each has the
        remaining dependents, the next one last, or an empty list until they are first needed."""
        self.deadlines: dict[JobId, Instant] = {}
        """The deadlines of pending enqueues, the earliest first."""

        # Other indexes
        self.queues: dict[QueueName, Queue] = {}
        """The queues, except for idle ones."""
        self.next_sweep = Instant(0)
        """When to call `forget_idle_queues`."""
        self.parking = Parking()
        self.watches: OrderedDict[JobId, list[WatchJob]] = OrderedDict()
        """The clients that wait for the end of each job. The job that was watched last comes last."""
        self.next_calls: dict[JobId, deque[RecordStep]] = {}
        """The calls to begin for each waiting caller. After a takeover, its handler begins them instead."""
        self.next_calls_bytes = 0
        """At least the size of `next_calls`."""
        self.policies = KnownPolicies()
        self.warned: set[tuple[str, str]] = set()
        """The option and the wire name of each warning since the takeover."""
        self.dirty = DirtyJobs(self.jobs)
        self.retained = RetainedJobs(self.jobs, self.retention, self.settings, self.remote_by_parent)
        self.schedule_index = ScheduleIndex()
        self.lease_timers: Timers[tuple[Sequence, JobId]] = Timers()
        self.extra_timers: Timers[tuple[QueueName, ClaimKey]] = Timers()
        """For each claim that has more leased jobs than slots, the end of the time to start them."""
        self.signal_timers: Timers[tuple[Sequence, JobId]] = Timers()
        self.deadline_timers: Timers[tuple[Sequence, JobId]] = Timers()
        """The deadlines of the jobs that wait, and of the dead letters that then start their undos."""
        self.order_lines = OrderLines()
        self.pause_timers: Timers[QueueName] = Timers()
        self.has_backlog = False
        """Whether a signal may be undecided that was sent in time, so that no wait times out yet. It may be
        among the commands from before a takeover, or wait for the messages of other partitions."""
        self.read_until: Instant | None = None
        """All commands that the log had at this time are decided. None if commands never wait in a log."""
        self.failed: Counter[tuple[QueueName, JobState]] = Counter()
        """The number of DeadLettered and Quarantined jobs of each queue, archived or not."""

    @property
    def lease_time(self) -> Instant:
        """Leases that end by this time have expired. For the others, a heartbeat may wait in the log."""
        return self.now if self.read_until is None else self.read_until

    @property
    def tables(self) -> tuple[Table[Any, Any], ...]:
        """Everything that must survive a restart, except for the position."""
        return (
            self.jobs,
            self.settings,
            self.pending,
            self.remote_dependents,
            self.schedules,
            self.keys,
            self.key_buckets,
            self.jobs.purged,
            self.roster.members,
            self.roster.declarations,
            self.job_types,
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
            keys = QueueKeys(settings, self.keys, self.key_buckets)
            queue = self.queues[name] = Queue(
                settings, self.jobs, Crew(name, self.roster.changed_rests), keys
            )
        queue.is_used = True
        return queue

    def save_settings(self, settings: QueueSettings) -> None:
        """Write the changed settings of a queue with the next transaction."""
        self.settings.changed[settings.name] = None
        if settings.is_default:
            self.settings.pop(settings.name, None)
        else:
            self.settings[settings.name] = settings

    def forget_idle_queues(self) -> None:
        """Drop the queues that hold nothing and were not used since the last call.

        No decision depends on it, because `queue` recreates a dropped queue as it was. Call it only between
        decisions.
        """
        self.next_sweep = Instant(self.now + _SWEEP_INTERVAL)
        self.queues = {name: queue for name, queue in self.queues.items() if not queue.is_idle()}
        for queue in self.queues.values():
            queue.is_used = False
        self.failed = Counter({key: count for key, count in self.failed.items() if count})

    def owns(self, name: JobId | ScheduleId | QueueName) -> bool:
        """Whether a job, a schedule or a queue belongs to this partition."""
        return partition_of(name.partition("/")[0], self.partitions) == self.partition

    def hold(self, job_id: JobId, command: HeldCommand) -> bool:
        """Hold a command until a job's pending enqueue is decided. False if there is none, or no room."""
        pending = self.pending.get(job_id)
        if pending is None or not pending.hold(command):
            return False
        self.pending.changed[job_id] = None
        return True

    def pending_span(self) -> tuple[int, int] | None:
        """The lowest and the highest number of the pending enqueues. None if there are none."""
        numbers = [each.number for each in self.pending.values()]
        return (min(numbers), max(numbers)) if numbers else None

    def new_link_number(self) -> int:
        """A number for a link that the parent's partition creates. No pending enqueue has a negative one."""
        self.next_pending_number += 1
        return -self.next_pending_number

    def state_as_parent(self, parent: AnyJob) -> JobState:
        """The state that counts for a job's dependents. For a replaced change, it is that of its run."""
        return self.retained.bursts.stand_in(parent).state

    def keep_parent(self, link: LinkParent, parent: AnyJob) -> None:
        """Keep a parent until a message says that its dependent, which does not wait for it, has ended."""
        dependent = RemoteDependent(link=link, parent_sequence=parent.enqueue_sequence)
        self.remote_dependents[link.key] = dependent
        self.remote_by_parent.setdefault(parent.job_id, {})[link.key] = dependent
        self.retained.bursts.add_parent(parent)
        self.remote_dependents.changed[link.key] = None

    def is_taken(self, job_id: JobId) -> bool:
        """Whether a job or a pending enqueue has this id, or a purged job had it."""
        return job_id in self.pending or self.jobs.load(job_id) is not None or self.was_purged(job_id)

    def was_purged(self, job_id: JobId) -> bool:
        """Whether the id of a purged job is still taken. Call `jobs.load` first, which reads the archive."""
        purged_at = self.jobs.purged.purged_at
        at = purged_at.get(id_digest(job_id)) if purged_at else None
        return at is not None and at + self.retention.remember > self.now

    def checkpoint(self, now: Instant, room: int) -> int:
        """Add due dirty jobs to the next transaction, up to about `room` bytes. Returns their size."""
        return self.dirty.checkpoint(now, self.sequence, room)

    def next_lease_timer(self) -> Instant | None:
        """The earliest of the timers that go by `lease_time`."""
        of_jobs = earliest(self.lease_timers.first(), self.extra_timers.first())
        return earliest(of_jobs, self.roster.next_timer())

    def next_timer(self) -> Instant | None:
        """The earliest instant at which a timer may be due. It may turn out that there is nothing to do."""
        return min(self._timer_instants(), default=None)

    def _timer_instants(self) -> Iterator[Instant]:
        if self.cascades or self.postponed or self.roster.is_restored:
            yield self.now
        yield from self.retained.timer_instants(self.now)
        if self.schedules:
            tick = self.schedule_index.next_timer(self.now)
            if tick is not None:
                yield tick
        # Sorted, since every deadline is the same time ahead when it is set.
        yield from islice(self.deadlines.values(), 1)
        lease_end = self.next_lease_timer()
        if lease_end is not None and (self.read_until is None or lease_end <= self.read_until):
            yield lease_end
        for timers in (self.deadline_timers, self.parking.wait_timers, self.parking.queue_timers):
            first = timers.first()
            if first is not None:
                yield first
        if self.settings or self.keys or self.key_buckets:
            firsts = self.pause_timers.first(), self.keys.timers.first(), self.key_buckets.timers.first()
            yield from (first for first in firsts if first is not None)
        if not self.has_backlog and (first := self.signal_timers.first()) is not None:
            yield first
