"""Claims jobs. Each free slot is claimed once, so only prefetched jobs are granted without a slot.

An idle queue has a *watch*: a claim that waits at the engine, gets no job and needs no slot. Its reply
announces a due job, which the worker then claims. So a worker that has died is only told of jobs.

A queue that has just had a job gets a *long poll* instead, which saves that round trip. It reserves one slot,
or all free slots if the worker has only one queue. A watch replaces it if another queue needs its slot.
docs/adr/0020-watches-announce-jobs.md has the reasons.

When the reply to a claim says that more jobs are due, the queue has a *backlog*: claims for it do not wait,
and several may be open, so that new jobs arrive while others are reported.

Queues with a backlog take turns by whole claims, since each partition that is asked commits a transaction of
its own.

The first claim to a partition has the retry policies of the handlers. Later ones have only their id, until
the engine asks for them, or another engine takes over.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain, islice
from math import inf

from tidelog.roles.worker.dispatch import DispatchPolicy
from tidelog.roles.worker.driver_port import Outgoing
from tidelog.roles.worker.outcomes import logger
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.util.reply_timeouts import DOUBT_SECONDS, TIMEOUT_SECONDS
from tidelog_events.bounds import MAX_CLAIMED_JOBS
from tidelog_events.commands import Claim
from tidelog_events.identity import ClientId, CommandId, Partition, QueueName, WorkerId, partition_of
from tidelog_events.instants import from_seconds
from tidelog_events.replies import ClaimReply, InvalidReply
from tidelog_events.retry import RetryPolicy
from tidelog_events.wire import encode

_REMEMBER_SECONDS = 120.0
"""How long an abandoned claim is remembered, in case it is granted after all."""
_MAX_OVERDUE = 10_000
"""After that time, only the ids of so many claims are kept. Behind a long backlog they still get jobs, which
the worker must release, or their leases would expire and count as attempts."""
_POLL_SECONDS = 2.0
"""How long a long poll waits at most, and so for how long a dead worker can still get jobs."""
_WATCH_SECONDS = 15.0
"""How long a watch waits. No queue goes longer without a command, because `inspection/active_workers.py`
finds the workers by their commands."""
_MAX_MISSES = 3
"""After so many claims in a row without a job, all queues that are believed to have one are asked at once."""
_RETRY_SECONDS = 0.5
"""The pause after a claim that was rejected or not sent, and between the claims that stand in for a watch."""
EMPTY_POLL_SECONDS = 0.1
_EMPTY_POLLS = 5
"""A queue is empty after so many polls without a job. In between, other partitions release its dependents."""


@dataclass(slots=True, eq=False)
class _Queue:
    """What the worker knows of a queue.

    Attributes:
        backlog: how many claims in a row have left due jobs.
        open_claims: its open claims, without its watch.
        was_checked: whether it was asked again after misses, since it was last found empty.
        poll_until: until when it counts as having just had a job.
    """

    name: QueueName
    partition: Partition
    poll_until: float
    backlog: int = 0
    open_claims: int = 0
    was_checked: bool = False
    watch: CommandId | None = None
    asked_at: float = -inf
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
    is_for_old_engine: bool
    is_in_doubt: bool = False
    is_abandoned: bool = False


class Claims:
    """The claims and watches of one worker. An event costs no time for the queues that are watched.

    Args:
        worker_id: the worker's id, which is also its client id for replies.
        settings: the worker's settings.
        policy: shares slots over queues with a backlog.
        partitions: the partition count of the commands topic.
        next_id: creates command ids.
        retries: the retry policies of the handlers, by wire name.
        prefetch: says how many jobs a claim from a backlog may get beyond its slots.
        job_types: the wire names of all handlers. The id of the policies covers them, so that an engine can
            offer a released job to a worker with other handlers.
        may_crash: False if the worker cannot die, so that every idle queue may have a long poll.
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
        job_types: Collection[str],
        *,
        may_crash: bool,
    ) -> None:
        self._prefetch = prefetch if settings.prefetch else None
        self._worker_id = worker_id
        self._concurrency = settings.concurrency
        self._lease_seconds = settings.lease_seconds
        self._recent_seconds = _POLL_SECONDS if may_crash else inf
        # The lease counts from the sending of the claim, so waiting must not use up most of it.
        self._poll_seconds = min(settings.wait_seconds, settings.lease_seconds / 4, self._recent_seconds)
        self._watch_seconds = _WATCH_SECONDS
        self._policy = policy
        self._next_id = next_id
        self._retries = retries
        digest = blake2b(encode((retries, sorted(job_types))), digest_size=8)
        self._retries_id = digest.hexdigest() if retries or job_types else None
        self._informed: set[Partition] = set()
        """The partitions that were sent the retry policies."""
        self._old_engines: set[Partition] = set()
        """The partitions that have rejected a claim. They get only what all releases accept."""
        self._queues = {
            name: _Queue(name, partition_of(name, partitions), -inf if may_crash else inf)
            for name in policy.queues
        }
        self._unasked = dict.fromkeys(self._queues.values())
        """The queues without an open claim or watch."""
        self._due: dict[_Queue, None] = {}
        """The queues whose last reply said that a job is due."""
        self._recent: dict[_Queue, None] = {}
        """The queues that get a long poll when a slot is free."""
        # The most urgent queues are asked first. Among watches, the quickest partition would win.
        first = self._due if len(self._queues) > settings.concurrency else self._recent
        first.update(dict.fromkeys(islice(self._queues.values(), settings.concurrency)))
        self._open: dict[CommandId, _OpenClaim] = {}
        self._overdue: OrderedDict[CommandId, float] = OrderedDict()
        """When each claim was sent that was abandoned long ago."""
        self._watches: OrderedDict[CommandId, _Queue] = OrderedDict()
        self.reserved = 0
        """Slots of open claims, which may be granted at any time."""
        self._misses = 0
        self._is_closed = False
        self.may_poll = True
        """Whether new claims may be long polls."""

    @property
    def has_backlog(self) -> bool:
        """Whether the last claim from some queue has left due jobs."""
        return any(queue.backlog for queue in self._due)

    @property
    def are_open(self) -> bool:
        """Whether a claim that may get jobs waits for its reply."""
        return not all(claim.is_abandoned for claim in self._open.values())

    def have_run_dry(self, *, is_busy: bool) -> bool:
        """Whether no queue has had a due job since the worker was last busy. Call this after each event."""
        if is_busy or self.has_backlog:
            self._watch_seconds = _WATCH_SECONDS
            return False
        if self._watch_seconds != EMPTY_POLL_SECONDS:
            self._watch_seconds = EMPTY_POLL_SECONDS
            for queue in self._queues.values():
                queue.empty_polls = 0
                self._unwatch(queue)
        return all(queue.empty_polls >= _EMPTY_POLLS for queue in self._queues.values())

    def take(self, free: int, limit: int, now: float) -> list[Outgoing]:
        """The claims and watches to send now, for `free` slots without a job, of which some are reserved.

        From queues with due jobs, claim at most `limit` jobs.
        """
        if self._is_closed:
            return []
        due = [each for each in self._due if now >= each.retry_at and (each.backlog or not each.open_claims)]
        sent = list(self._claim_due(due, min(free - self.reserved, limit), now)) if due else []
        if due and free <= self.reserved:
            sent += self._free_slots_for(due, now)
        elif self._recent and self._poll_seconds and self.may_poll and not self.has_backlog:
            sent += self._poll(free - self.reserved, now)
        if self._unasked:
            sent += self._watch_others(now, is_full=free <= 0)
        return sent

    def complete(self, reply: ClaimReply, now: float) -> tuple[float, int] | None:
        """Take a reply. Returns when its claim was sent and how many jobs are prefetched.

        Returns None for a watch, and if the claim is unknown.
        """
        if reply.command_id is None:
            return None
        if (queue := self._watches.get(reply.command_id)) is not None:
            self._unwatch(queue)
            self._learn(queue, reply, now)
        if reply.command_id in self._overdue:
            return self._complete_overdue(reply.command_id, reply), 0
        if (claim := self._open.get(reply.command_id)) is None:
            return None
        queue = claim.queue
        if reply.jobs:  # the rest of this grant and later claims were behind it, so their wait begins anew
            claim.is_in_doubt = False
            for each in self._open.values():
                if each.queue is queue and each.sent_at >= claim.sent_at and not each.is_in_doubt:
                    each.reply_by = max(each.reply_by, now + TIMEOUT_SECONDS)
            queue.poll_until, self._misses = now + self._recent_seconds, 0
        granted = min(claim.slots, len(reply.jobs))
        claim.slots -= granted
        if prefetched := min(claim.prefetch, len(reply.jobs) - granted):
            self._policy.charge(queue.name, prefetched, [each.name for each in self._due if each.backlog])
        if not claim.is_abandoned:
            self.reserved -= granted
        if not reply.more:
            self._close(reply.command_id, claim)
            if not claim.is_abandoned:
                queue.backlog += bool(reply.jobs)
                self._learn(queue, reply, now)
                if not (reply.jobs or claim.wait_seconds):
                    self._count_miss()
        return claim.sent_at, prefetched

    def fail(self, command_id: CommandId, now: float) -> bool:
        """A claim was rejected or not sent. Returns False if the id is unknown."""
        if (queue := self._watches.get(command_id)) is not None:
            self._unwatch(queue)
        elif (claim := self._open.get(command_id)) is not None:
            self._close(command_id, claim)
            queue = claim.queue
        else:
            return False
        queue.backlog, queue.retry_at = 0, now + _RETRY_SECONDS
        return True

    def fall_back(self, reply: InvalidReply) -> bool:
        """Take a rejection. Returns whether an engine of an earlier release explains it.

        Engines before 0.10.0 reject watches, those before 0.6.0 `prefetch`, and those before 0.4.0 the id of
        empty policies. The worker does without all three until another engine takes the partition.
        """
        if (command_id := reply.command_id) is not None and command_id in self._watches:
            partition = self._watches[command_id].partition
        elif command_id in self._open and not self._open[command_id].is_for_old_engine:
            partition = self._open[command_id].queue.partition
        else:
            return reply.field == "watch"  # a newer claim has replaced it
        if partition not in self._old_engines:
            self._old_engines.add(partition)
            logger.warning(
                "The engine of partition %d rejected a claim: %s. This worker polls there, so jobs may start "
                "late. If the engine has an earlier release, upgrade it.",
                partition,
                reply.message,
            )
        return True

    def taken_over(self, partition: Partition, now: float) -> None:
        """An engine took over a partition, which puts its claims in doubt. Parked ones are abandoned at once.

        Most of them waited in the memory of the old engine and are lost. If the new engine reads one after
        all, the next claim of this worker replaces it.
        """
        self._informed.discard(partition)
        self._old_engines.discard(partition)
        for queue in self._queues.values():
            if queue.partition == partition:
                self._unwatch(queue)
                queue.retry_at = -inf
        for command_id, claim in self._open.items():
            if claim.queue.partition == partition and not claim.is_abandoned:
                if claim.wait_seconds:
                    self._abandon(claim, now)
                else:
                    self.doubt([command_id], now)

    def doubt(self, command_ids: Iterable[CommandId], now: float) -> None:
        """These commands may be lost. A stopping worker repeats no claim, and awaits its grant as usual."""
        for command_id in () if self._is_closed else command_ids:
            if (claim := self._open.get(command_id)) is not None:
                claim.is_in_doubt = True
                claim.reply_by = min(claim.reply_by, now + claim.wait_seconds + DOUBT_SECONDS)
            elif (queue := self._watches.get(command_id)) is not None:
                self._unwatch(queue)
                queue.retry_at = now + DOUBT_SECONDS

    def expire(self, now: float) -> None:
        """Abandon what has no reply in time, and keep only the ids of the claims abandoned long ago."""
        while self._first_watch_overdue() <= now:
            self._unwatch(next(iter(self._watches.values())))
        for command_id, claim in list(self._open.items()):
            if claim.reply_by <= now:
                if claim.is_abandoned:
                    self._keep_overdue(command_id, claim)
                else:
                    self._abandon(claim, now)

    def withdraw(self, now: float) -> list[Outgoing]:
        """Claim nothing more. Returns commands that make the engines reply to long polls at once."""
        if self._is_closed:
            return []
        self._is_closed, self._watch_seconds = True, 0.0
        return self.end_polls(now)

    def next_wake(self, now: float) -> float:
        """When `expire` or `take` should be called even if nothing happens; `inf` for never."""
        wake = min((claim.reply_by for claim in self._open.values()), default=inf)
        for queue in chain(self._unasked, self._due):
            at = queue.retry_at if queue.retry_at > now else queue.asked_at + _WATCH_SECONDS
            if now < at < wake:
                wake = at
        return min(wake, self._first_watch_overdue())

    def end_polls(self, now: float, count: int | None = None) -> list[Outgoing]:
        """Replace the oldest long polls by watches. The engines then reply, which frees their slots."""
        return [
            self._watch(queue, self._watch_seconds, now)
            for queue in self._polled()[:count]
            if queue.watch is None and now >= queue.retry_at and queue.partition not in self._old_engines
        ]

    def _polled(self) -> list[_Queue]:
        return [claim.queue for claim in self._open.values() if claim.wait_seconds and not claim.is_abandoned]

    def _learn(self, queue: _Queue, reply: ClaimReply, now: float) -> None:
        if reply.needs_policies:
            self._informed.discard(queue.partition)
        if reply.more_due and not reply.needs_policies:
            self._due[queue] = None
        else:
            self._due.pop(queue, None)
            queue.backlog, queue.was_checked = 0, False
            if now < queue.poll_until:
                self._recent[queue] = None
        has_jobs = reply.jobs or reply.more_due or reply.held_back
        queue.empty_polls = 0 if has_jobs else queue.empty_polls + 1

    def _count_miss(self) -> None:
        """Others may have taken the announced jobs, and each miss takes a round trip. So ask all at once.

        A queue is asked only once, or workers that race through many queues would take quadratic time.
        """
        self._misses += 1
        if self._misses == _MAX_MISSES:
            self._misses = 0
            for queue in self._due:
                if not queue.was_checked:
                    queue.was_checked, queue.asked_at = True, -inf

    def _claim_due(self, due: list[_Queue], free: int, now: float) -> Iterator[Outgoing]:
        candidates = dict.fromkeys(queue.name for queue in due)
        shares = {queue.name: 0 for queue in due if queue.backlog}
        while free > 0 and candidates:
            for name, share in self._policy.share(free, candidates).items():
                if name in shares:
                    shares[name] += share
                    free -= share
                else:  # the reply says whether more jobs are due
                    del candidates[name]
                    free -= 1
                    yield self._claim(self._queues[name], 1, 0.0, now)
        if slots := sum(shares.values()):
            queue = self._queues[self._policy.take_turn(shares, now)]
            for first in range(0, slots, MAX_CLAIMED_JOBS):
                yield self._claim(queue, min(slots - first, MAX_CLAIMED_JOBS), 0.0, now, self._ahead(queue))

    def _ahead(self, queue: _Queue) -> int:
        """How many jobs to prefetch. Only one open claim asks for any."""
        if self._prefetch is None or any(c.prefetch and not c.is_abandoned for c in self._open.values()):
            return 0
        return self._prefetch(queue.name) if queue.backlog and queue.partition not in self._old_engines else 0

    def _free_slots_for(self, due: list[_Queue], now: float) -> list[Outgoing]:
        """End one long poll for each announced job and one for the backlogs, or all if a backlog lasts."""
        backlogs = [queue for queue in due if queue.backlog]
        if any(queue.backlog > 1 for queue in backlogs):
            return self.end_polls(now)
        announced = sum(not (queue.backlog or queue.open_claims) for queue in due)
        return self.end_polls(now, announced + (bool(backlogs) and not any(q.open_claims for q in backlogs)))

    def _poll(self, free: int, now: float) -> Iterator[Outgoing]:
        # Unless every queue can have a slot, one is kept for the job that a watch announces.
        spare = len(self._queues) > len(self._polled()) + free
        slots = min(free, MAX_CLAIMED_JOBS) if len(self._queues) == 1 else 1
        recent = self._recent if free > spare else ()
        for queue in sorted(recent, key=lambda each: (each.asked_at, self._policy.rank(each.name))):
            if free > spare and not queue.open_claims and now >= queue.retry_at:
                del self._recent[queue]
                if queue not in self._due and (queue.watch is None or now < queue.poll_until):
                    free -= slots
                    yield self._claim(queue, slots, self._poll_seconds, now)

    def _watch_others(self, now: float, *, is_full: bool) -> Iterator[Outgoing]:
        for queue in [queue for queue in self._unasked if now >= queue.retry_at]:
            if queue.partition in self._old_engines:
                if queue not in self._due:
                    self._due[queue] = None
                    queue.retry_at = now + _RETRY_SECONDS * max(1, len(self._queues) / self._concurrency)
            elif queue not in self._due and not (is_full and len(self._queues) == 1):
                is_dry = queue.empty_polls >= _EMPTY_POLLS
                yield self._watch(queue, _WATCH_SECONDS if is_dry else self._watch_seconds, now)
            elif now >= queue.asked_at + _WATCH_SECONDS:  # it only waits for a slot
                yield self._watch(queue, 0.0, now)

    def _watch(self, queue: _Queue, wait_seconds: float, now: float) -> Outgoing:
        outgoing = self._command(queue, 0, wait_seconds, now, 0)
        queue.watch = outgoing.command_id
        self._watches[outgoing.command_id] = queue
        return outgoing

    def _claim(self, queue: _Queue, slots: int, wait: float, now: float, prefetch: int = 0) -> Outgoing:
        outgoing = self._command(queue, slots, wait, now, prefetch)
        is_old = queue.partition in self._old_engines
        reply_by = now + wait + TIMEOUT_SECONDS
        self._open[outgoing.command_id] = _OpenClaim(queue, slots, wait, now, reply_by, prefetch, is_old)
        self.reserved += slots
        queue.open_claims += 1
        return outgoing

    def _command(self, queue: _Queue, slots: int, wait_seconds: float, now: float, prefetch: int) -> Outgoing:
        """A claim, or a watch if it has no slots. Either replaces the watch that the queue has."""
        self._unwatch(queue)
        self._unasked.pop(queue, None)
        queue.asked_at = now
        command_id = self._next_id()
        command = Claim(
            command_id=command_id,
            reply_to=ClientId(self._worker_id),
            worker_id=self._worker_id,
            queue=queue.name,
            max_jobs=slots or 1,
            lease_seconds=from_seconds(self._lease_seconds),
            wait_seconds=from_seconds(wait_seconds),
            slots=self._concurrency,
            prefetch=prefetch,
            watch=not slots,
        )
        if self._retries or (self._retries_id and queue.partition not in self._old_engines):
            command.policies_id = self._retries_id
            if queue.partition not in self._informed:
                self._informed.add(queue.partition)
                command.policies = self._retries
        return Outgoing(queue.name, command_id, command)

    def _first_watch_overdue(self) -> float:
        first = next(iter(self._watches.values()), None)
        return inf if first is None else first.asked_at + _WATCH_SECONDS + TIMEOUT_SECONDS

    def _unwatch(self, queue: _Queue) -> None:
        """Forget the watch of a queue. If a reply still comes, it is ignored."""
        if queue.watch is not None:
            del self._watches[queue.watch]
            queue.watch = None
            if not queue.open_claims:
                self._unasked[queue] = None

    def _close(self, command_id: CommandId, claim: _OpenClaim) -> None:
        if not claim.is_abandoned:
            self._release(claim)
        del self._open[command_id]

    def _abandon(self, claim: _OpenClaim, now: float) -> None:
        self._release(claim)
        claim.is_abandoned = True
        claim.reply_by = now + _REMEMBER_SECONDS

    def _keep_overdue(self, command_id: CommandId, claim: _OpenClaim) -> None:
        del self._open[command_id]
        self._overdue[command_id] = claim.sent_at
        if len(self._overdue) > _MAX_OVERDUE:
            self._overdue.popitem(last=False)

    def _complete_overdue(self, command_id: CommandId, reply: ClaimReply) -> float:
        """Returns when the claim was sent."""
        return self._overdue[command_id] if reply.more else self._overdue.pop(command_id)

    def _release(self, claim: _OpenClaim) -> None:
        self.reserved -= claim.slots
        queue = claim.queue
        queue.open_claims -= 1
        if not queue.open_claims and queue.watch is None:
            self._unasked[queue] = None
