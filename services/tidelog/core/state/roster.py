"""The live workers of a partition, and what each of them declares (docs/how-to/workers.md#the-roster).

A worker joins with its first claim or announcement, and any of its commands shows that it is alive. Silence
is measured by `PartitionState.lease_time`, so no backlog of commands ends a member.

The roster is *whole* if no live worker can be missing, and only then may a declaration end. It is in doubt
for a moment after a member has gone silent, because all workers may have lost the log together, and they come
back one by one. It is also in doubt after a takeover, unless the state has all that its members declare.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, TypeAlias

from tidelog.core.state.declarations import Code, Declarations
from tidelog.core.state.entities import Table
from tidelog.core.state.timers import Timers, earliest
from tidelog_events.declarations import USUAL_INTERVAL
from tidelog_events.identity import ClientId, QueueName, ScheduleId, WorkerId, actor_of
from tidelog_events.instants import SECOND, Instant, Micros, later
from tidelog_events.limits import UNLIMITED, Limits
from tidelog_events.wire import Message

_SILENT_INTERVALS: Final = 3
SILENCE_WITHOUT_INTERVAL: Final = Micros(60 * SECOND)

Rest: TypeAlias = tuple[QueueName, str]
"""A queue, and the job type from which a worker rests there."""


class RosterMember(Message, tag_field="version", tag=1, omit_defaults=True):
    """A live worker.

    Attributes:
        number: is higher for a newer worker.
        queues: those of this partition that it serves.
        digest, interval, reply_to: None unless it has announced itself.
        rests: those that events have named.
    """

    worker_id: WorkerId
    number: int
    queues: dict[QueueName, None] = {}  # noqa: RUF012  msgspec copies it
    application: str | None = None
    slots: int | None = None
    digest: str | None = None
    interval: Micros | None = None
    reply_to: ClientId | None = None
    rests: tuple[Rest, ...] = ()

    @property
    def silence(self) -> Micros:
        """How long it may send nothing."""
        if self.interval is None:
            return SILENCE_WITHOUT_INTERVAL
        return Micros(_SILENT_INTERVALS * self.interval)


@dataclass(slots=True)
class Declared:
    """What one member declares.

    Attributes:
        code: None unless it has announced it.
        limits: for each queue that it speaks for, even if it declares no limit there.
        schedules: None if it does not speak for any schedule.
        schedule_types: if set, it speaks only for the schedules of these `<queue>/<wire name>`.
    """

    application: str
    code: Code | None = None
    limits: dict[QueueName, Limits] = field(default_factory=dict)
    schedules: Mapping[ScheduleId, None] | None = None
    schedule_types: Collection[str] | None = None


class PartitionRoster:
    """The members of a partition.

    Attributes:
        members: the oldest comes first.
        declared: for the members that have declared anything.
        served_by: how many members serve each queue.
        heard_at: when each member last sent a command.
        timers: when each member may have become silent.
        whole_at: when the doubt ends. None if there is none, or no member is left.
        changed_rests: the job types from which a worker rests in a queue now, until events say so.
        is_restored: whether the first decision after a takeover is still to come.
        needs_reset: whether the last engine kept no roster, so that readers must forget theirs.
        is_published: whether events are written about it.
    """

    def __init__(self) -> None:
        self.members: Table[WorkerId, RosterMember] = Table(RosterMember, "~@", attrgetter("worker_id"))
        self.declarations = Declarations()
        self.declared: dict[WorkerId, Declared] = {}
        self.served_by = Counter[QueueName]()
        self.heard_at: dict[WorkerId, Instant] = {}
        self.timers: Timers[WorkerId] = Timers()
        self.is_whole = True
        self.whole_at: Instant | None = None
        self.changed_rests: dict[tuple[QueueName, WorkerId], tuple[str, ...]] = {}
        self.is_restored = False
        self.needs_reset = False
        self.is_published = True

    def hear(self, worker_id: WorkerId, now: Instant) -> None:
        """A worker has sent a command. Its timer is moved only when it fires."""
        if worker_id in self.heard_at:
            self.heard_at[worker_id] = now

    def find_or_new(self, worker_id: WorkerId) -> RosterMember:
        """A member, or one that would be the newest."""
        if (member := self.members.get(worker_id)) is not None:
            return member
        newest = next(reversed(self.members.values()), None)
        return RosterMember(worker_id=worker_id, number=0 if newest is None else newest.number + 1)

    def put(self, member: RosterMember, now: Instant) -> None:
        """Add or replace a member that has just been heard."""
        worker_id = member.worker_id
        before = self.members.get(worker_id)
        if before != member:
            self.served_by.subtract(() if before is None else list(before.queues))
            self.served_by.update(list(member.queues))
            self.members[worker_id] = member
            self.members.changed[worker_id] = None
        self.heard_at[worker_id] = now
        self.timers.set(worker_id, later(now, member.silence))
        if not self.is_whole:
            self.doubt(now)

    def remove(self, worker_id: WorkerId) -> None:
        """Forget a member."""
        self.served_by -= Counter(list(self.members.pop(worker_id).queues))
        self.members.changed[worker_id] = None
        self.declared.pop(worker_id, None)
        self.heard_at.pop(worker_id, None)
        self.timers.set(worker_id, None)

    def doubt(self, now: Instant, span: Micros = USUAL_INTERVAL) -> None:
        """Give the workers that may be missing the time for their next command."""
        self.is_whole = False
        if self.whole_at is None:
            self.whole_at = later(now, span)

    def adopt_code(self, member: RosterMember) -> None:
        """Let a member declare what its digest names, or nothing while that is unknown."""
        code = None if member.digest is None else self.declarations.code.get(member.digest)
        if code is None:
            self.declared.pop(member.worker_id, None)
            return
        limits = {queue: code.limits.get(queue, UNLIMITED) for queue in member.queues}
        # Applications without a name cannot be told apart, so each speaks only for its own job types.
        types = code.queued_types if code.application == actor_of(None) else None
        self.declared[member.worker_id] = Declared(code.application, code, limits, code.schedules, types)

    def of_application(self, application: str) -> Iterator[tuple[WorkerId, Declared]]:
        """What the members of an application declare. The newest comes first."""
        for worker_id in reversed(self.members):
            declared = self.declared.get(worker_id)
            if declared is not None and declared.application == application:
                yield worker_id, declared

    def next_timer(self) -> Instant | None:
        """When a member may have become silent, or the doubt ends."""
        return earliest(self.timers.first(), self.whole_at)

    def reindex(self, *, was_whole: bool | None) -> None:
        """Build the indexes after a takeover. `was_whole` is None if the last engine kept no roster."""
        members = sorted(self.members.values(), key=attrgetter("number"))
        for index in self.members, self.declared, self.served_by, self.heard_at:
            index.clear()
        self.timers, self.whole_at = Timers(), None
        self.declarations.reindex()
        for member in members:
            if was_whole is None:
                self.members.changed[member.worker_id] = None  # it may have left long ago
            else:
                self.members[member.worker_id] = member
                self.served_by.update(list(member.queues))
                self.adopt_code(member)
        must_repeat = any(each.application is not None and each.digest is None for each in members)
        self.is_whole = bool(was_whole) and not must_repeat
        self.needs_reset = was_whole is None
        self.is_restored = bool(members) or not self.is_whole
