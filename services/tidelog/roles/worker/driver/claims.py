"""Claims jobs. Each free slot is claimed once, so only prefetched jobs are granted without a slot.

A queue without due jobs is long-polled: one claim waits at the engine. When a reply says that more jobs are
due, the queue has a *backlog*: claims for it do not wait, and several may be open, so that new jobs arrive
while others are reported.

A long poll reserves the slots that it claims. With one queue it claims all free slots. With several queues
each poll claims one slot, until another queue has a backlog and no free slot. If there are fewer free slots
than queues, polls are short and take turns.

While one queue has a backlog, the others are polled every `_IDLE_SECONDS`, for one job and without waiting.
If there are fewer slots than queues, they are polled less often, which leaves each slot the same time for the
backlog. With strict order, only the more urgent queues are polled.

Queues with a backlog take turns by whole claims, since each partition that is asked commits a transaction of
its own.

The first claim to a partition has the retry policies of the handlers. Later ones have only their id, until
the engine asks for them, or another engine takes over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from math import inf

from tidelog.roles.worker.dispatch import DispatchPolicy
from tidelog.roles.worker.driver_port import Outgoing
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.util.repeats import DOUBT_SECONDS, TIMEOUT_SECONDS
from tidelog_events.bounds import MAX_CLAIMED_JOBS
from tidelog_events.commands import Claim
from tidelog_events.identity import ClientId, CommandId, Partition, QueueName, WorkerId, partition_of
from tidelog_events.instants import from_seconds
from tidelog_events.replies import ClaimReply
from tidelog_events.retry import RetryPolicy
from tidelog_events.wire import encode

_REMEMBER_SECONDS = 120.0
"""How long an abandoned claim is remembered, in case it is granted after all."""
_SHORT_POLL_SECONDS = 0.25
"""How long a worker with fewer slots than queues waits at one queue before it asks the next."""
_IDLE_SECONDS = 0.1
_EMPTY_BACKOFF_SECONDS = 0.1
"""The pause after a claim that got an empty reply immediately, as all do with `wait_seconds=0`."""
_ERROR_BACKOFF_SECONDS = 0.5
"""The pause after a claim that was rejected, could not be sent, or was not allowed to wait for a job."""
EMPTY_POLL_SECONDS = 0.1
_EMPTY_POLLS = 5
"""A queue is empty after so many polls without a job. In between, other partitions release its dependents."""


@dataclass(slots=True)
class _Queue:
    name: QueueName
    partition: Partition
    has_backlog: bool = False
    open_claims: int = 0
    is_polled: bool = False
    claimed_at: float = -inf
    retry_at: float = -inf
    empty_polls: int = 0


@dataclass(slots=True)
class _OpenClaim:
    """A claim without a reply."""

    queue: _Queue
    slots: int
    wait_seconds: float
    sent_at: float
    reply_by: float
    prefetch: int
    is_in_doubt: bool = False
    is_abandoned: bool = False


class Claims:
    """The claims of one worker.

    Args:
        worker_id: the worker's id, which is also its client id for replies.
        settings: the worker's settings.
        policy: shares slots over queues with a backlog.
        partitions: the partition count of the commands topic.
        next_id: creates command ids.
        retries: the retry policies of the handlers, by wire name.
        prefetch: says how many jobs a claim from a backlog may get beyond its slots.
    """

    def __init__(
        self,
        worker_id: WorkerId,
        settings: WorkerSettings,
        policy: DispatchPolicy,
        partitions: int,
        next_id: Callable[[], CommandId],
        retries: dict[str, RetryPolicy],
        prefetch: Callable[[QueueName], int],
    ) -> None:
        self._prefetch = prefetch if settings.prefetch else None
        self._without_prefetch: set[Partition] = set()
        self._worker_id = worker_id
        self._concurrency = settings.concurrency
        self._lease_seconds = settings.lease_seconds
        # The lease counts from the sending of the claim, so waiting must not use up most of it.
        self._wait_seconds = min(settings.wait_seconds, settings.lease_seconds / 4)
        self._policy = policy
        self._next_id = next_id
        self._retries = retries
        self._retries_id = blake2b(encode(retries), digest_size=8).hexdigest() if retries else None
        self._informed: set[Partition] = set()
        """The partitions that were sent the retry policies."""
        self._queues = {name: _Queue(name, partition_of(name, partitions)) for name in policy.queues}
        self._open: dict[CommandId, _OpenClaim] = {}
        self._reserved = 0
        self._is_closed = False
        self.may_park = True
        """Whether new claims may wait at the engine."""

    @property
    def reserved(self) -> int:
        """Slots of open claims, which may be granted at any time."""
        return self._reserved

    @property
    def has_backlog(self) -> bool:
        """Whether the last reply for some queue said that more jobs are due."""
        return any(queue.has_backlog for queue in self._queues.values())

    @property
    def are_open(self) -> bool:
        """Whether a claim waits for its reply."""
        return not all(claim.is_abandoned for claim in self._open.values())

    def have_run_dry(self, *, is_busy: bool) -> bool:
        """Whether no queue has had a due job since the worker was last busy. Call this after each event."""
        for queue in self._queues.values() if is_busy else ():
            queue.empty_polls = 0
        return all(queue.empty_polls >= _EMPTY_POLLS for queue in self._queues.values())

    def take(self, free: int, limit: int, now: float) -> list[Outgoing]:
        """The claims to send now, for `free` slots that are not reserved.

        From queues with a backlog, claim at most `limit` jobs.
        """
        if self._is_closed:
            return []
        backlog = [queue for queue in self._queues.values() if queue.has_backlog]
        if free > 0:
            return list(self._claim_backlog(min(free, limit), now) if backlog else self._poll(free, now))
        if backlog and not any(queue.open_claims for queue in backlog):
            return self.end_polls(now)
        return []

    def complete(self, reply: ClaimReply, now: float) -> tuple[float, int] | None:
        """Take a reply. Returns when its claim was sent and how many jobs are prefetched; None if unknown."""
        if reply.command_id is None or reply.command_id not in self._open:
            return None
        claim = self._open[reply.command_id]
        if reply.jobs:  # the rest of this grant and later claims were behind it, so their wait begins anew
            claim.is_in_doubt = False
            for each in self._open.values():
                if each.queue is claim.queue and each.sent_at >= claim.sent_at and not each.is_in_doubt:
                    each.reply_by = max(each.reply_by, now + TIMEOUT_SECONDS)
        granted = min(claim.slots, len(reply.jobs))
        claim.slots -= granted
        if prefetched := min(claim.prefetch, len(reply.jobs) - granted):
            backlog = [name for name, queue in self._queues.items() if queue.has_backlog]
            self._policy.charge(claim.queue.name, prefetched, backlog)
        if not claim.is_abandoned:
            self._reserved -= granted
        if reply.more:
            return claim.sent_at, prefetched
        self._close(reply.command_id, claim)
        if reply.needs_policies:
            self._informed.discard(claim.queue.partition)
        elif not claim.is_abandoned:
            queue = claim.queue
            queue.has_backlog = reply.more_due is True
            queue.empty_polls = (
                0 if reply.jobs or reply.more_due or reply.held_back else queue.empty_polls + 1
            )
            came_at_once = not self._wait_seconds or now < claim.sent_at + claim.wait_seconds / 2
            if not reply.jobs and (came_at_once or not self.may_park):
                queue.retry_at = now + (_EMPTY_BACKOFF_SECONDS if self.may_park else _ERROR_BACKOFF_SECONDS)
        return claim.sent_at, prefetched

    def fail(self, command_id: CommandId, now: float) -> bool:
        """A claim was rejected or not sent. Returns False if the id is unknown."""
        claim = self._open.get(command_id)
        if claim is None:
            return False
        self._close(command_id, claim)
        claim.queue.has_backlog = False
        claim.queue.retry_at = now + _ERROR_BACKOFF_SECONDS
        return True

    def reject(self, command_id: CommandId | None) -> None:
        """Engines before 0.6.0 reject `prefetch`. Do without it until another one takes the partition."""
        if command_id in self._open and (claim := self._open[command_id]).prefetch:
            self._without_prefetch.add(claim.queue.partition)

    def taken_over(self, partition: Partition, now: float) -> None:
        """An engine took over a partition, which puts its claims in doubt. Long polls are abandoned at once.

        Most of them waited in the memory of the old engine and are lost. If the new engine reads one after
        all, the next claim of this worker replaces it.
        """
        self._informed.discard(partition)
        self._without_prefetch.discard(partition)
        for command_id, claim in self._open.items():
            if claim.queue.partition == partition and not claim.is_abandoned:
                if claim.wait_seconds:
                    self._abandon(claim, now)
                else:
                    self.doubt([command_id], now)

    def doubt(self, command_ids: Iterable[CommandId], now: float) -> None:
        """These commands may be lost. A stopping worker repeats no claim, and awaits its grant as usual."""
        for claim in map(self._open.get, command_ids):
            if claim is not None and not self._is_closed:
                claim.is_in_doubt = True
                claim.reply_by = min(claim.reply_by, now + claim.wait_seconds + DOUBT_SECONDS)

    def expire(self, now: float) -> None:
        """Abandon claims whose reply is overdue, and forget those that were abandoned long ago."""
        for command_id, claim in list(self._open.items()):
            if claim.reply_by <= now:
                if claim.is_abandoned:
                    del self._open[command_id]
                else:
                    self._abandon(claim, now)

    def withdraw(self, now: float) -> list[Outgoing]:
        """Claim nothing more. Returns commands that make the engines reply to waiting claims at once."""
        if self._is_closed:
            return []
        self._is_closed = True
        return self.end_polls(now)

    def next_wake(self, now: float) -> float:
        """When `expire` or `take` should be called even if nothing happens; `inf` for never."""
        overdue = min((claim.reply_by for claim in self._open.values()), default=inf)
        retry = min((queue.retry_at for queue in self._queues.values() if queue.retry_at > now), default=inf)
        return min(overdue, retry)

    def end_polls(self, now: float) -> list[Outgoing]:
        """Make the engines reply to waiting claims at once, which frees their slots.

        The commands are claims too: the engine drops a waiting claim when the same worker claims from that
        queue again. If both get a job, there may be no slot for the second one, and the driver returns it.
        """
        polled = [queue for queue in self._queues.values() if queue.is_polled]
        for queue in polled:
            queue.is_polled = False
        return [self._send(queue, 1, 0.0, now) for queue in polled]

    def _claim_backlog(self, free: int, now: float) -> Iterator[Outgoing]:
        # Claim from the backlog at least once between two claims from an idle queue. Otherwise idle queues
        # would take up all slots when replies are slow.
        served_at = max(queue.claimed_at for queue in self._queues.values() if queue.has_backlog)
        idle_since = now - _IDLE_SECONDS * max(1, len(self._queues) / self._concurrency)
        candidates = [
            queue.name
            for queue in self._queues.values()
            if now >= queue.retry_at
            and (
                queue.has_backlog
                or (not queue.open_claims and queue.claimed_at <= min(served_at, idle_since))
            )
        ]
        shares = {name: 0 for name in candidates if self._queues[name].has_backlog}
        while free and candidates:
            for name, share in self._policy.share(free, candidates).items():
                if name in shares:
                    shares[name] += share
                    free -= share
                else:  # the reply says whether more jobs are due
                    candidates.remove(name)
                    free -= 1
                    yield self._send(self._queues[name], 1, 0.0, now)
        if slots := sum(shares.values()):
            queue = self._queues[self._policy.take_turn(shares, now)]
            for first in range(0, slots, MAX_CLAIMED_JOBS):
                yield self._send(queue, min(slots - first, MAX_CLAIMED_JOBS), 0.0, now, self._ahead(queue))

    def _ahead(self, queue: _Queue) -> int:
        """How many jobs to prefetch. Only one open claim asks for any."""
        if self._prefetch is None or any(c.prefetch and not c.is_abandoned for c in self._open.values()):
            return 0
        return 0 if queue.partition in self._without_prefetch else self._prefetch(queue.name)

    def _poll(self, free: int, now: float) -> Iterator[Outgoing]:
        idle = [queue for queue in self._queues.values() if not queue.open_claims and now >= queue.retry_at]
        idle.sort(key=lambda queue: queue.claimed_at)  # stable: the more urgent queue first
        wait = self._wait_seconds if self.may_park else 0.0
        if len(idle) > free:
            wait = min(wait, _SHORT_POLL_SECONDS)
        slots = min(free, MAX_CLAIMED_JOBS) if len(self._queues) == 1 else 1
        for queue in idle[:free]:
            yield self._send(queue, slots, wait, now)

    def _send(
        self, queue: _Queue, slots: int, wait_seconds: float, now: float, prefetch: int = 0
    ) -> Outgoing:
        command_id = self._next_id()
        reply_by = now + wait_seconds + TIMEOUT_SECONDS
        self._open[command_id] = _OpenClaim(queue, slots, wait_seconds, now, reply_by, prefetch)
        self._reserved += slots
        queue.open_claims += 1
        queue.claimed_at = now
        queue.is_polled = queue.is_polled or wait_seconds > 0
        command = Claim(
            command_id=command_id,
            reply_to=ClientId(self._worker_id),
            worker_id=self._worker_id,
            queue=queue.name,
            max_jobs=slots,
            lease_seconds=from_seconds(self._lease_seconds),
            wait_seconds=from_seconds(wait_seconds),
            slots=self._concurrency,
            policies_id=self._retries_id,
            prefetch=prefetch,
        )
        if self._retries and queue.partition not in self._informed:
            self._informed.add(queue.partition)
            command.policies = self._retries
        return Outgoing(queue.name, command_id, command)

    def _close(self, command_id: CommandId, claim: _OpenClaim) -> None:
        if not claim.is_abandoned:
            self._release(claim)
        del self._open[command_id]

    def _abandon(self, claim: _OpenClaim, now: float) -> None:
        self._release(claim)
        claim.is_abandoned = True
        claim.reply_by = now + _REMEMBER_SECONDS

    def _release(self, claim: _OpenClaim) -> None:
        self._reserved -= claim.slots
        claim.queue.open_claims -= 1
        if claim.wait_seconds:
            claim.queue.is_polled = False
