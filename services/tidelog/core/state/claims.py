"""What a partition remembers about claims, and which parked claim is served next (docs/protocol/index.md).

Nothing here is stored, so it does not survive a takeover.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from tidelog.core.state.head_start import HeadStart
from tidelog.core.state.queue import ParkedClaim, Queue
from tidelog.core.state.timers import Timers
from tidelog_events.commands import Claim
from tidelog_events.identity import JobId, QueueName, WorkerId
from tidelog_events.instants import Instant, Micros, later
from tidelog_events.retry import RetryPolicy

_MAX_IDS: Final = 100
"""How many ids are remembered. All workers of one application send the same id."""
_FAN_OUT: Final = 5
"""Each head start that passes multiplies the told watches by this, so 125 know of a job after three."""
_RELEASED_EXTRA: Final = Micros(120_000)
"""Each release lengthens a job's first head start by this, since the right worker may be the slowest."""
_MAX_RELEASED_JOBS: Final = 2_000
_MAX_RELEASERS: Final = 6
"""Also bounds that head start, for which the jobs behind a released one may wait."""
_MAX_FAILING: Final = 1_000
"""A killed worker never succeeds again, so the oldest failures are forgotten."""


@dataclass(slots=True)
class Parking:
    """The parked claims of all queues of a partition."""

    queues: dict[QueueName, Queue] = field(default_factory=dict)
    """The queues with parked claims."""
    wait_timers: Timers[tuple[int, QueueName, WorkerId]] = field(default_factory=Timers)
    """When the claims time out, by number, queue and worker."""
    queue_timers: Timers[QueueName] = field(default_factory=Timers)
    """When each of these queues can serve its next claim."""
    releasers: OrderedDict[JobId, tuple[WorkerId, ...]] = field(default_factory=OrderedDict)
    """The workers that could not run a job, for the jobs that were released last."""
    failing: OrderedDict[tuple[QueueName, WorkerId], None] = field(default_factory=OrderedDict)
    """The workers whose last attempt in a queue made no progress, the most recent one last."""
    head_start: HeadStart = field(default_factory=HeadStart)
    next_number: int = 0

    def park(self, queue: Queue, claim: Claim, until: Instant, now: Instant) -> None:
        """Park a claim until a job is due, or until its wait times out."""
        parked = queue.parked[claim.worker_id] = ParkedClaim(self.next_number, claim)
        self.next_number += 1
        self.queues[queue.name] = queue
        self.wait_timers.set((parked.number, queue.name, claim.worker_id), until)
        self.set_queue_timer(queue, now)

    def unpark(self, queue: Queue, parked: ParkedClaim) -> None:
        """Remove a parked claim, which gets its reply now."""
        worker_id = parked.claim.worker_id
        del queue.parked[worker_id]
        self.wait_timers.set((parked.number, queue.name, worker_id), None)
        if not queue.parked:
            del self.queues[queue.name]
            self.queue_timers.set(queue.name, None)

    def set_queue_timer(self, queue: Queue, now: Instant) -> None:
        """Wake the parked claims when a job is due for one, or when a head start or a rest ends."""
        if queue.crew.is_uniform:
            first_grant = queue.next_grant(now)
            changes: list[Instant] = []
        else:
            choices = dict.fromkeys(queue.crew.choice_of(worker_id, now) for worker_id in queue.parked)
            grants = [queue.next_grant(now, each) for each in choices]
            first_grant = min((at for at in grants if at is not None), default=None)
            changes = [each.until for each in choices if each is not None and each.until is not None]
        if first_grant is None or first_grant > now:
            queue.told = 0
        wake = queue.remind_at if queue.told else first_grant
        self.queue_timers.set(queue.name, min(changes if wake is None else [wake, *changes], default=None))

    def note_release(self, job_id: JobId, worker_id: WorkerId) -> None:
        """Remember that a worker could not run a job."""
        self.releasers[job_id] = (*self.releasers.pop(job_id, ()), worker_id)[-_MAX_RELEASERS:]
        if len(self.releasers) > _MAX_RELEASED_JOBS:
            self.releasers.popitem(last=False)

    def note_outcome(self, queue: QueueName, worker_id: WorkerId, *, is_progress: bool) -> None:
        """Remember whether a worker's last attempt in a queue has made progress."""
        self.failing.pop((queue, worker_id), None)
        if not is_progress:
            self.failing[queue, worker_id] = None
            if len(self.failing) > _MAX_FAILING:
                self.failing.popitem(last=False)

    def to_serve(self, queue: Queue, now: Instant) -> Iterator[ParkedClaim]:
        """The claims to reply to while a queue has due jobs. The caller serves each before it continues.

        A watch takes no job, so telling all would make all workers claim. One is told for each job, and
        more only if jobs are still due after their head start.
        """
        is_late = queue.told > 0 and now >= queue.remind_at
        most = _FAN_OUT * queue.told if is_late else queue.told + 1
        if len(queue.parked) > 1:
            most = max(most, queue.count_due(now, min(len(queue.parked), queue.room_at(now))))
        while queue.told < most and (claims := _with_due_work(queue, now)):
            job_id = None
            if self.releasers:
                job_id = queue.peek_due(now, queue.crew.choice_of(next(iter(claims)).claim.worker_id, now))
            releasers = None if job_id is None else self.releasers.get(job_id)
            if releasers and queue.told and not is_late:
                return
            parked = (
                _least_like(queue, claims, releasers)
                if releasers
                else self._in_turn(queue, self._without_failing(queue, claims, now), is_late=is_late)
            )
            yield parked
            if parked.claim.watch:
                if is_late or not queue.told:
                    extra = _RELEASED_EXTRA * len(releasers) if releasers and not is_late else 0
                    queue.remind_at = later(now, Micros(self.head_start.length + extra))
                queue.told += 1

    def _without_failing(
        self, queue: Queue, claims: Collection[ParkedClaim], now: Instant
    ) -> Collection[ParkedClaim]:
        """The claims that may be served next. A job that has failed prefers a worker that is not failing.

        Otherwise a broken worker could get the same job again and again, each time after twice the delay.
        """
        first = next(iter(claims)).claim.worker_id
        if (queue.name, first) not in self.failing or not queue.is_next_a_retry(now, first):
            return claims
        return [each for each in claims if (queue.name, each.claim.worker_id) not in self.failing] or claims

    def _in_turn(self, queue: Queue, claims: Collection[ParkedClaim], *, is_late: bool) -> ParkedClaim:
        """The oldest parked claim, but the oldest long poll overtakes the watches if its worker is idle.

        That saves a round trip. If a busy worker overtook them too, one process would get all jobs, since
        only the workers that have just had a job send long polls. So would a worker that fails at once, and
        is therefore always idle.
        """
        first = next(iter(claims))
        if not first.claim.watch:
            return first
        polls = (each for each in claims if not each.claim.watch)
        if is_late:
            return next(polls, first)
        poll = next((each for each in polls if (queue.name, each.claim.worker_id) not in self.failing), None)
        return first if poll is None or queue.is_leased_by(poll.claim.worker_id) else poll


def _with_due_work(queue: Queue, now: Instant) -> Collection[ParkedClaim]:
    """The parked claims that would get a job now, in the order of parking."""
    if queue.crew.is_uniform:
        return queue.parked.values() if queue.parked and queue.has_due_work(now) else ()
    choices = {worker_id: queue.crew.choice_of(worker_id, now) for worker_id in queue.parked}
    has_work = {choice: queue.has_due_work(now, choice) for choice in dict.fromkeys(choices.values())}
    return [parked for worker_id, parked in queue.parked.items() if has_work[choices[worker_id]]]


def _least_like(
    queue: Queue, claims: Collection[ParkedClaim], releasers: tuple[WorkerId, ...]
) -> ParkedClaim:
    """The oldest claim of another worker, if possible of one with other handlers, as after a deploy."""
    ids = [queue.parked[each].claim.policies_id for each in releasers if each in queue.parked]
    return min(claims, key=lambda each: (each.claim.worker_id in releasers, each.claim.policies_id in ids))


class KnownPolicies:
    """The retry policies and the job types of workers that send no `announce`, for the ids used last.

    An application may have hundreds, so a worker sends them once, and then only their id. An engine that does
    not know an id asks for the policies, and grants that claim no jobs.
    """

    __slots__ = ("_by_id", "_job_types")

    def __init__(self) -> None:
        self._by_id: OrderedDict[str, dict[str, RetryPolicy]] = OrderedDict()
        self._job_types: OrderedDict[str, frozenset[str]] = OrderedDict()

    def declare(self, policies_id: str, job_types: Collection[str]) -> None:
        """Remember for which job types the workers with an id have handlers."""
        if (declared := frozenset(job_types)) != self._job_types.get(policies_id):
            self._job_types[policies_id] = declared  # otherwise the old set stays, which compares by identity
        self._job_types.move_to_end(policies_id)
        if len(self._job_types) > _MAX_IDS:
            self._job_types.popitem(last=False)

    def job_types(self, claim: Claim) -> frozenset[str] | None:
        """The job types of a claim's worker. None if it has not declared them."""
        if claim.policies_id is None or claim.policies_id not in self._job_types:
            return None
        self._job_types.move_to_end(claim.policies_id)
        return self._job_types[claim.policies_id]

    def complete(self, claim: Claim) -> Claim:
        """Remember the policies of a claim. If it has only a known id, return it with that id's policies."""
        if claim.policies_id is None:
            return claim
        known = self._by_id.pop(claim.policies_id, None)
        policies = known if claim.policies is None else claim.policies
        if policies is None:
            return claim
        self._by_id[claim.policies_id] = policies
        if len(self._by_id) > _MAX_IDS:
            self._by_id.popitem(last=False)
        return replace(claim, policies=policies)
