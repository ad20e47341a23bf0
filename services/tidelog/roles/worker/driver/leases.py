"""The leases of a worker, and the heartbeats that renew them.

All times are those of the worker's monotonic clock, which is never compared with another machine's. A lease
begins when an engine handles the claim or heartbeat. The worker counts it from when it sent the command,
which is earlier, so it never relies on a lease that has expired.

A heartbeat counts as soon as one of two things has happened:

- An engine has answered it. That is the normal way.
- The log has stored it durably within the lease. An engine reads the heartbeat before it lets the lease
  expire (docs/adr/0022-leases-follow-the-log.md). This does not count after the engine has rejected a
  heartbeat, because it may reject the following ones too. Nor does it count on a former primary, which no
  engine reads, so the pump first checks where the log's address leads.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from math import inf

from msgspec import UNSET

from tidelog.handler.readers import ReadCursor, ReadNotes, ReadProgress
from tidelog.roles.worker.driver_port import Began, LeaseKey, Outgoing, StopReason
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.commands import Heartbeat, HeartbeatRow
from tidelog_events.identity import ClientId, CommandId, Partition, WorkerId
from tidelog_events.instants import Instant, Micros, from_seconds, later
from tidelog_events.replies import Grant, HeartbeatReply, LeaseResult

_logger = logging.getLogger("tidelog.worker")

_MAX_ROWS = 500
_MAX_LONG_ROWS = 50
"""With cursors and notes, a heartbeat must still fit into a record."""
_MAX_UNANSWERED = 2_000
"""So many heartbeats are remembered, since a reply from behind a backlog may still refuse a renewal."""
_DURABLE_SHARE = 0.6
"""A heartbeat waits for the log's disk if less than this share of a lease is left. The first one is sent
earlier, so none waits while the engine answers."""
_PROGRESS_SECONDS = 2.0
_PROGRESS_SHARE = 0.05
"""Progress is sent after this share of the time that the attempt has taken, so that an attempt writes few
events, however long it takes."""


class Phase(Enum):
    """How far an attempt is."""

    RUNNING = "running"
    """The handler runs, or will start soon."""
    REPORTED = "reported"
    """The outcome was reported. The lease is renewed until an engine confirms it, or the wait ends."""
    CLOSED = "closed"
    """Nothing is left to report. The handler may still run."""


@dataclass(slots=True)
class HeldLease:
    """A lease, and the attempt that runs under it. A time of `inf` means never.

    Attributes:
        requested_at: when the last claim or heartbeat for it was sent.
        valid_until: when the lease expires, unless it is renewed.
        answered_until: the same, without the heartbeats that only the log has confirmed.
        waited: for how many seconds an extra job had waited for its slot at `received_at`.
        occupies_slot: whether the handler counts against the worker's concurrency.
        is_hanging: whether the handler still runs after its timeout. Another job has its slot.
        timeout: seconds that the attempt may take.
        timeout_at: when the handler is asked to stop.
        abandon_at: when the worker no longer waits for a handler that was asked to stop.
        stop: why it was asked to stop.
        read_progress: returns the progress to send. None if there is nothing new.
        read_cursor: returns the cursor. None if the attempt has saved none. Every heartbeat carries it, since
            the previous one may be lost.
        read_notes: returns what a durable handler has begun since its last record.
        has_news: whether progress or cursor have changed since the last heartbeat.
        is_in_doubt: whether the log may have lost the grant since the last heartbeat.
        began: has what the report needs if the handler hangs.
    """

    grant: Grant
    key: LeaseKey
    partition: Partition
    received_at: float
    requested_at: float
    valid_until: float
    answered_until: float
    waited: float = 0.0
    phase: Phase = Phase.RUNNING
    occupies_slot: bool = False
    began_at: float = inf
    is_hanging: bool = False
    timeout: float = inf
    timeout_at: float = inf
    abandon_at: float = inf
    stop: StopReason | None = None
    read_progress: ReadProgress | None = None
    read_cursor: ReadCursor | None = None
    read_notes: ReadNotes | None = None
    has_news: bool = False
    is_in_doubt: bool = False
    began: Began | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the handler has ended, or never ran."""
        return not (self.occupies_slot or self.is_hanging)

    def holds(self, now: float) -> bool:
        """Whether the attempt still runs under this lease. It only reads, so any thread may ask."""
        return self.phase is Phase.RUNNING and now < self.valid_until

    def renew(self, sent_at: float, lease_seconds: float) -> Instant:
        """Note that the heartbeat that was sent at `sent_at` renews the lease.

        Returns the earliest time at which it may now expire, on the engine's clock: the expiry of the grant,
        plus the time from the grant's arrival to the heartbeat.
        """
        self.valid_until = max(self.valid_until, sent_at + lease_seconds)
        return later(self.grant.lease_expiry, Micros(max(0, from_seconds(sent_at - self.received_at))))


@dataclass(frozen=True, slots=True)
class SentHeartbeat:
    """A heartbeat without a reply. It has only the keys of its leases, so that it keeps no payload alive."""

    sent_at: float
    partition: Partition
    leases: list[LeaseKey]


class Heartbeats:
    """Renews leases after a third of their time, and more often while the last heartbeat does not count.

    Attributes:
        rejecting: the partitions whose engines have rejected a heartbeat since their last grant or takeover.
    """

    def __init__(
        self, worker_id: WorkerId, settings: WorkerSettings, next_id: Callable[[], CommandId]
    ) -> None:
        self._worker_id = worker_id
        self._concurrency = settings.concurrency
        self._lease_seconds = settings.lease_seconds
        self._next_id = next_id
        self._sent: OrderedDict[CommandId, SentHeartbeat] = OrderedDict()
        self.rejecting: set[Partition] = set()

    def due_at(self, lease: HeldLease) -> float:
        """When the next heartbeat for a lease is due."""
        if lease.is_in_doubt:
            return lease.requested_at
        if lease.valid_until < lease.requested_at + self._lease_seconds:  # the last one does not count yet
            return lease.requested_at + self._lease_seconds / 9
        seconds = self._lease_seconds / 3
        if lease.has_news:
            elapsed = lease.requested_at - lease.received_at
            seconds = min(seconds, max(_PROGRESS_SECONDS, elapsed * _PROGRESS_SHARE))
        return lease.requested_at + seconds

    def take(self, held: Iterable[HeldLease], now: float) -> list[Outgoing]:
        """The heartbeats that are due, one for each partition. They also renew leases that are due soon.

        So all leases of a partition soon fall due together, even if their jobs report progress.
        """
        active = [lease for lease in held if lease.phase is not Phase.CLOSED]
        due = dict.fromkeys(lease.partition for lease in active if self.due_at(lease) <= now)
        outgoing: list[Outgoing] = []
        for partition in due:
            rows = [
                lease
                for lease in active
                if lease.partition == partition
                and (
                    self.due_at(lease) <= now
                    or lease.requested_at <= now - self._lease_seconds / 6
                    or (lease.has_news and self.due_at(lease) <= now + _PROGRESS_SECONDS / 2)
                )
            ]
            are_long = any(lease.read_cursor or lease.read_notes for lease in rows)
            size = _MAX_LONG_ROWS if are_long else _MAX_ROWS
            outgoing += [self._send(rows[first : first + size], now) for first in range(0, len(rows), size)]
        return outgoing

    def complete(self, reply: HeartbeatReply) -> list[tuple[LeaseKey, LeaseResult, float]]:
        """Take a reply. Returns each lease with its answer and when the heartbeat was sent."""
        sent = None if reply.command_id is None else self._sent.pop(reply.command_id, None)
        if sent is None:
            return []
        if len(reply.leases) != len(sent.leases):
            _logger.error(
                "Ignored the reply to a heartbeat: it has %d leases, and the heartbeat had %d.",
                len(reply.leases),
                len(sent.leases),
            )
            return []
        # The rows have the order of the command. A job id is not enough, since a job may have two leases.
        return [(key, answer, sent.sent_at) for key, answer in zip(sent.leases, reply.leases, strict=True)]

    def unanswered(self, command_ids: Iterable[CommandId]) -> list[SentHeartbeat]:
        """The heartbeats among these commands that have no reply yet."""
        return [self._sent[command_id] for command_id in command_ids if command_id in self._sent]

    def fail(self, command_id: CommandId) -> SentHeartbeat | None:
        """A heartbeat was rejected or not sent. Returns None if the id is unknown."""
        return self._sent.pop(command_id, None)

    def _send(self, leases: list[HeldLease], now: float) -> Outgoing:
        command_id = self._next_id()
        partition = leases[0].partition
        self._sent[command_id] = SentHeartbeat(now, partition, [lease.key for lease in leases])
        if len(self._sent) > _MAX_UNANSWERED:
            self._sent.popitem(last=False)
        rows: list[HeartbeatRow] = []
        for lease in leases:
            lease.requested_at = now
            lease.has_news = False
            lease.is_in_doubt = False
            read, lease.read_progress = lease.read_progress, None
            rows.append(
                HeartbeatRow(
                    job_id=lease.grant.job_id,
                    attempt=lease.grant.attempt,
                    lease=lease.grant.lease,
                    progress=None if read is None else read(),
                    cursor=UNSET if lease.read_cursor is None else lease.read_cursor(),
                    notes=() if lease.read_notes is None else lease.read_notes(),
                )
            )
        command = Heartbeat(
            command_id=command_id,
            reply_to=ClientId(self._worker_id),
            worker_id=self._worker_id,
            leases=rows,
            lease_seconds=from_seconds(self._lease_seconds),
            slots=self._concurrency,
        )
        seconds_left = min(lease.valid_until for lease in leases) - now
        is_durable = partition not in self.rejecting and seconds_left < _DURABLE_SHARE * self._lease_seconds
        return Outgoing(leases[0].grant.queue, command_id, command, is_durable)
