"""The live workers of a queue, and the jobs that each of them must leave to the others.

Nothing here is stored. A worker leaves jobs to others for two reasons (docs/how-to/workers.md):

- It has no handler for their type, and another live worker may have one. If none has, every worker gets the
  job, so that one of them quarantines it.
- It *rests*: it only fails their type, and another worker does not. Since it fails at once, it always has
  free slots, and would otherwise use up the attempts of a whole backlog.

The jobs may be to blame instead, and a rest must not hold up the good ones behind them. So it goes only as
far as the evidence:

- If another worker has just succeeded at a job that it got meanwhile, the resting one gets none of the type.
- If another worker is only running such a job, which it took while the failed ones were waiting, the resting
  one still gets the jobs that it cannot have failed yet. It gets none if they have a single attempt, since a
  delay is better than a dead letter.
- Once either holds for one type, the worker rests in the second way from the other types that it only fails.
  Their retries wait behind the backlog, so it would use up their attempts before another worker gets one.

At the end of each rest the worker gets one job, and the next rest is twice as long. A success ends all that.
"""

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from tidelog.core.state.entities import Job
from tidelog.core.state.kinds import Choice, Stage
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant, Micros, later

_SILENCE: Final = 60 * SECOND
"""A worker that sends nothing for this long is gone. Tidelog's workers ask each queue every 15 s."""
_FAILURES_BEFORE_REST: Final = 10
_FAILURES_OF_WITNESS: Final = 3
"""After so many in a row, a worker no longer shows that the jobs are good. Healthy workers fail some, too."""
_EVIDENCE: Final = Micros(10 * SECOND)
"""How long a success counts. Its worker may have filled all its slots with long jobs since."""
_FIRST_REST: Final = Micros(SECOND)
_LONGEST_REST: Final = Micros(60 * SECOND)

Rests: TypeAlias = dict[tuple[QueueName, WorkerId, str], Instant]
"""For operators: when each worker that rests from a job type was last seen to do so."""


@dataclass(slots=True)
class _Streak:
    """The attempts of one job type that a worker has failed in a row.

    Attributes:
        since: when the first of them ended.
        waits_since: since when the job of the first one has been in the backlog.
        endangers: the jobs from this stage on, which its next failure could end or bring near their end.
        rest: the length of the present rest.
        rests_until: its end. None while nothing shows that the worker is to blame.
    """

    since: Instant
    waits_since: Instant
    failures: int = 0
    endangers: Stage = Stage.FAILED
    rest: Micros = _FIRST_REST
    rests_until: Instant | None = None


@dataclass(slots=True)
class _Member:
    """A live worker. `job_types` is None if it has not declared its handlers."""

    job_types: frozenset[str] | None
    seen_at: Instant
    streaks: dict[str, _Streak] = field(default_factory=dict)


@dataclass(slots=True)
class _Holding:
    """How many jobs of a type a worker runs, and when it last got one."""

    leases: int = 0
    leased_at: Instant = Instant(0)


class _Witnesses(NamedTuple):
    """Whether a job type has any witness, and when one that runs such jobs last got one."""

    exist: bool
    last_taken: Instant | None


class _Success(NamedTuple):
    worker_id: WorkerId
    leased_at: Instant
    at: Instant


class Crew:
    """The workers that have recently claimed from a queue."""

    __slots__ = (
        "_declared",
        "_failing",
        "_handled",
        "_holders",
        "_members",
        "_queue",
        "_rests",
        "_successes",
        "_witnessed",
    )

    def __init__(self, queue: QueueName, rests: Rests) -> None:
        self._queue = queue
        self._rests = rests
        self._members: OrderedDict[WorkerId, _Member] = OrderedDict()
        """The one that has been silent longest comes first."""
        self._declared = Counter[frozenset[str] | None]()
        """How many members have each set of handlers."""
        self._handled: frozenset[str] | None = frozenset()
        """The job types for which a member has a handler. None if one may have any."""
        self._failing: set[WorkerId] = set()
        """The members with a streak that is long enough for a rest."""
        self._holders: dict[str, dict[WorkerId | None, _Holding]] = {}
        """By job type, the leases of each worker."""
        self._witnessed: dict[str, _Witnesses] = {}
        """A cache of `_witnesses`."""
        self._successes: dict[str, _Success] = {}
        """By job type, the newest one since a member began to fail."""

    @property
    def is_uniform(self) -> bool:
        """Whether every worker may get every job."""
        return len(self._declared) < 2 and not self._failing

    # Who is alive

    def note_claim(self, worker_id: WorkerId, job_types: frozenset[str] | None, now: Instant) -> None:
        """A worker asks for jobs."""
        member = self._members.get(worker_id)
        if member is not None and (member.job_types is job_types or member.job_types == job_types):
            self.note_life(worker_id, now)
            return
        self.remove(worker_id)
        self._members[worker_id] = _Member(job_types, now)
        self._count_declaration(job_types, 1)

    def note_life(self, worker_id: WorkerId, now: Instant) -> None:
        """A worker has shown that it is alive."""
        if (member := self._members.get(worker_id)) is not None:
            member.seen_at = now
            self._members.move_to_end(worker_id)

    def longest_silent(self, now: Instant) -> WorkerId | None:
        """A worker that has been silent for too long, if there is one."""
        for worker_id, member in self._members.items():
            return worker_id if now - member.seen_at > _SILENCE else None
        return None

    def remove(self, worker_id: WorkerId) -> None:
        """A worker takes no more jobs."""
        if (member := self._members.pop(worker_id, None)) is None:
            return
        self._count_declaration(member.job_types, -1)
        self._failing.discard(worker_id)
        for job_type in member.streaks:
            self._rests.pop((self._queue, worker_id, job_type), None)

    def _count_declaration(self, job_types: frozenset[str] | None, change: int) -> None:
        self._witnessed.clear()
        before = len(self._declared)
        self._declared[job_types] += change
        if not self._declared[job_types]:
            del self._declared[job_types]
        if len(self._declared) != before:
            declared = [each for each in self._declared if each is not None]
            self._handled = None if None in self._declared else frozenset().union(*declared)

    # How each one fares

    def add_lease(self, job: Job) -> None:
        """Count a new lease."""
        self._witnessed.clear()
        holders = self._holders.get(job.wire_name)
        if holders is None:
            holders = self._holders[job.wire_name] = {}
        holding = holders.get(job.lease_owner)
        if holding is None:
            holding = holders[job.lease_owner] = _Holding()
        holding.leases += 1
        if job.leased_at is not None and job.leased_at > holding.leased_at:
            holding.leased_at = job.leased_at

    def remove_lease(self, job: Job, owner: WorkerId | None) -> None:
        """Undo `add_lease`."""
        self._witnessed.clear()
        holders = self._holders[job.wire_name]
        holders[owner].leases -= 1
        if not holders[owner].leases:
            del holders[owner]
        if not holders:
            del self._holders[job.wire_name]

    def note_progress(self, worker_id: WorkerId, job: Job, now: Instant) -> None:
        """A worker has finished a job that it still holds, or has brought it to a wait."""
        member = self._members.get(worker_id)
        if member is not None and member.streaks and member.streaks.pop(job.wire_name, None) is not None:
            self._witnessed.clear()
            self._rests.pop((self._queue, worker_id, job.wire_name), None)
            if all(each.failures < _FAILURES_BEFORE_REST for each in member.streaks.values()):
                self._failing.discard(worker_id)
        if self._failing and job.leased_at is not None:
            self._successes[job.wire_name] = _Success(worker_id, job.leased_at, now)

    def note_failure(self, worker_id: WorkerId, job: Job, now: Instant, *, is_of_step: bool) -> None:
        """A worker has failed an attempt of a job that it still holds, or a try of its step."""
        if (member := self._members.get(worker_id)) is None:
            return
        self._witnessed.clear()
        waits_since = job.due_time if job.attempt == 1 else job.enqueued_at
        streak = member.streaks.setdefault(job.wire_name, _Streak(now, waits_since))
        streak.failures += 1
        if job.retry.max_attempts == 1:
            streak.endangers = Stage.NEW
        else:
            streak.endangers = Stage.LEASED if is_of_step else Stage.FAILED
        if streak.failures >= _FAILURES_BEFORE_REST:
            self._failing.add(worker_id)

    def note_grant(self, worker_id: WorkerId, job_type: str, now: Instant) -> bool:
        """A worker gets a job. Returns whether that is the one job between two of its rests."""
        streak = self._members[worker_id].streaks.get(job_type) if worker_id in self._failing else None
        if streak is None or streak.rests_until is None or now < streak.rests_until:
            return False
        streak.rest = min(Micros(2 * streak.rest), _LONGEST_REST)
        streak.rests_until = later(now, streak.rest)
        return True

    # What each one may get

    def choice_of(self, worker_id: WorkerId, now: Instant) -> Choice | None:
        """The jobs that a worker may get now; None for all. This begins and ends its rests."""
        if self.is_uniform or (member := self._members.get(worker_id)) is None:
            return None
        choice = Choice(member.job_types, self._handled)
        if worker_id not in self._failing:
            return choice
        streaks = {
            name: each for name, each in member.streaks.items() if each.failures >= _FAILURES_BEFORE_REST
        }
        is_suspect = any(self._is_blamed(job_type, streak, now) for job_type, streak in streaks.items())
        for job_type, streak in streaks.items():
            if is_suspect and self._witnesses(job_type).exist:
                choice = self._with_rest(choice, worker_id, job_type, streak, now)
            else:
                streak.rest, streak.rests_until = _FIRST_REST, None
                self._rests.pop((self._queue, worker_id, job_type), None)
        return choice

    def _is_blamed(self, job_type: str, streak: _Streak, now: Instant) -> bool:
        """Whether another worker shows that the jobs of a streak are good."""
        taken_at = self._witnesses(job_type).last_taken
        if taken_at is not None and taken_at >= streak.waits_since:
            return True
        return self._proven_until(job_type, streak, now) is not None

    def _with_rest(
        self, choice: Choice, worker_id: WorkerId, job_type: str, streak: _Streak, now: Instant
    ) -> Choice:
        """Narrow a worker's choice by its rest from a job type."""
        self._rests[self._queue, worker_id, job_type] = now
        if streak.rests_until is None:
            streak.rests_until = later(now, streak.rest)
        if now >= streak.rests_until:
            return choice
        proven_until = self._proven_until(job_type, streak, now)
        until = min(streak.rests_until, proven_until or streak.rests_until)
        return choice.without(job_type, streak.endangers if proven_until is None else Stage.NEW, until)

    def _proven_until(self, job_type: str, streak: _Streak, now: Instant) -> Instant | None:
        """Until when the success of another worker shows that the jobs are good. None if none does."""
        success = self._successes.get(job_type)
        if success is None or success.leased_at < streak.since:
            return None
        if not self._is_witness(success.worker_id, job_type):
            return None
        until = later(success.at, _EVIDENCE)
        return until if until > now else None

    def _witnesses(self, job_type: str) -> _Witnesses:
        """The witnesses of a job type. In an outage, all workers ask for them."""
        if job_type not in self._witnessed:
            holders = self._holders.get(job_type, {}).items()
            times = [each.leased_at for worker_id, each in holders if self._is_witness(worker_id, job_type)]
            exist = any(self._is_witness(worker_id, job_type) for worker_id in self._members)
            self._witnessed[job_type] = _Witnesses(exist, max(times, default=None))
        return self._witnessed[job_type]

    def _is_witness(self, worker_id: WorkerId | None, job_type: str) -> bool:
        """Whether a worker is live, may have the handler of a job type, and is not failing that type."""
        if worker_id is None or (member := self._members.get(worker_id)) is None:
            return False
        if member.job_types is not None and job_type not in member.job_types:
            return False
        streak = member.streaks.get(job_type)
        return streak is None or streak.failures < _FAILURES_OF_WITNESS
