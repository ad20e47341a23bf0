"""The jobs of a queue that each of its workers must leave to the others. `roster.py` says who is alive.

Nothing here is stored. A worker leaves jobs to others for two reasons (docs/how-to/workers.md):

- It has no handler for their type, and another live worker may have one. If none has, every worker gets the
  job, so that one of them quarantines it.
- It *rests*: it has a streak of failures, while a *witness* takes jobs from the same backlog, could run the
  failed ones, and is not failing. A broken worker always has free slots, and would use up all attempts.

While the witness is finishing jobs, it has room for more, so the resting worker gets none. Otherwise the jobs
may be to blame, and the resting worker still gets those that one more failure would not endanger.

Between two rests the worker gets one job as a *trial*. If the witness has no room, that is the last job in
line, which a run of bad jobs is least likely to include. A success shows that the jobs were to blame.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from tidelog.core.state.entities import Job
from tidelog.core.state.kinds import Choice, Stage, TrialJob, Withheld
from tidelog_events.identity import JobId, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant, Micros, later

ALL_TYPES: Final = ""
"""In place of a job type, for a streak or a rest across job types."""

_FAILURES_BEFORE_REST: Final = 10
_FAILURES_OF_WITNESS: Final = 3
"""After so many in a row, a worker no longer shows that the jobs are good. Healthy workers fail some, too."""
_ROOM: Final = Micros(10 * SECOND)
"""How long a success shows that its worker has room. It may have filled its slots with long jobs since."""
_FIRST_REST: Final = Micros(SECOND)
_LONGEST_REST: Final = Micros(300 * SECOND)
"""Each trial of a broken worker is a dead letter if the job has a single attempt."""

_TRIAL_AWAITED: Final = 60 * SECOND
"""How long a rest is shown while no job comes for its trial. The next one of a rare type may take a week."""

ChangedRests: TypeAlias = dict[tuple[QueueName, WorkerId], tuple[str, ...]]


@dataclass(slots=True)
class _Streak:
    """The attempts that a worker has failed in a row.

    Attributes:
        waits_since: since when the job of the first one has been in the backlog.
        job_types: the types of their jobs.
        endangers: the jobs from this stage on, which its next failure could end or bring near their end.
    """

    waits_since: Instant
    job_types: dict[str, None] = field(default_factory=dict)
    failures: int = 0
    endangers: Stage = Stage.FAILED


@dataclass(slots=True)
class _Rest:
    """The rests of a worker, from the beginning of the first one to the end of the present one.

    Attributes:
        trials: the trials that it has not finished. Only their failures make the rests longer.
    """

    since: Instant
    until: Instant
    length: Micros = _FIRST_REST
    trials: set[JobId] = field(default_factory=set)


@dataclass(slots=True)
class _Member:
    """A live worker.

    Attributes:
        job_types: None if it has not declared its handlers.
        succeeded_at: when it last finished a job, or brought one to a wait.
        cleared_at: when a success during its rests last showed that the jobs were to blame.
        streaks: one for each job type whose last attempt has failed, and one for `ALL_TYPES`.
        shown_rests: the keys of the streaks for which it rests, as the roster knows them.
    """

    job_types: frozenset[str] | None
    succeeded_at: Instant | None = None
    cleared_at: Instant = Instant(0)
    streaks: dict[str, _Streak] = field(default_factory=dict)
    rest: _Rest | None = None
    shown_rests: tuple[str, ...] = ()

    def may_witness(self, job_type: str) -> bool:
        """Whether it may have the handler of a job type, and is failing neither that type nor all."""
        if self.job_types is not None and job_type not in self.job_types:
            return False
        streaks = filter(None, map(self.streaks.get, (job_type, ALL_TYPES)))
        return all(each.failures < _FAILURES_OF_WITNESS for each in streaks)

    def long_streaks(self) -> dict[str, _Streak]:
        """The streaks that may cause a rest. A single job type says nothing about the others."""
        return {
            scope: streak
            for scope, streak in self.streaks.items()
            if streak.failures >= _FAILURES_BEFORE_REST and (scope != ALL_TYPES or len(streak.job_types) > 1)
        }

    def was_resting_at(self, leased_at: Instant | None) -> bool:
        """Whether it got a job during its rests. An older job says nothing about it."""
        return self.rest is not None and leased_at is not None and leased_at > self.rest.since


class Crew:
    """The members of the roster that have claimed from a queue."""

    __slots__ = (
        "_changed_rests",
        "_declared",
        "_failing",
        "_handled",
        "_members",
        "_queue",
        "_taken_at",
        "_witnessed",
    )

    def __init__(self, queue: QueueName, changed_rests: ChangedRests) -> None:
        self._queue = queue
        self._changed_rests = changed_rests
        self._members: dict[WorkerId, _Member] = {}
        self._declared = Counter[frozenset[str] | None]()
        """How many members have each set of handlers."""
        self._handled: frozenset[str] | None = frozenset()
        """The job types for which a member has a handler. None if one may have any."""
        self._failing: set[WorkerId] = set()
        """The members with a streak that is long enough for a rest."""
        self._taken_at: dict[WorkerId, Instant] = {}
        """When each worker last got a job. The most recent one comes last."""
        self._witnessed: dict[str, WorkerId | None] = {}
        """A cache of `_newest_witness`."""

    @property
    def is_uniform(self) -> bool:
        """Whether every worker may get every job."""
        return len(self._declared) < 2 and not self._failing

    # Who serves the queue

    def note_claim(self, worker_id: WorkerId, job_types: frozenset[str] | None) -> None:
        """A worker asks for jobs."""
        member = self._members.get(worker_id)
        if member is None or not (member.job_types is job_types or member.job_types == job_types):
            self.remove(worker_id)
            self._members[worker_id] = _Member(job_types)
            self._count_declaration(job_types, 1)

    def remove(self, worker_id: WorkerId) -> None:
        """A worker takes no more jobs."""
        if (member := self._members.pop(worker_id, None)) is None:
            return
        self._count_declaration(member.job_types, -1)
        self._failing.discard(worker_id)
        self._show_rests(worker_id, member, ())
        self._taken_at.pop(worker_id, None)

    def _show_rests(self, worker_id: WorkerId, member: _Member, scopes: tuple[str, ...]) -> None:
        if scopes != member.shown_rests:
            member.shown_rests = self._changed_rests[self._queue, worker_id] = scopes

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
        """Note that a worker has got a job."""
        worker_id, leased_at = job.lease_owner, job.leased_at
        if worker_id is not None and leased_at is not None:
            self._witnessed.clear()
            # A takeover restores the leases in any order.
            self._taken_at[worker_id] = max(leased_at, self._taken_at.pop(worker_id, leased_at))

    def note_progress(self, worker_id: WorkerId, job: Job, now: Instant) -> None:
        """A worker has finished a job that it still holds, or has brought it to a wait."""
        if (member := self._members.get(worker_id)) is None:
            return
        member.succeeded_at = now
        if not member.streaks:
            return
        self._witnessed.clear()
        had_failed = any(job.wire_name in each.job_types for each in member.long_streaks().values())
        if had_failed and member.was_resting_at(job.leased_at):
            member.cleared_at = now
        for scope in job.wire_name, ALL_TYPES:
            member.streaks.pop(scope, None)
        self._show_rests(
            worker_id, member, tuple(each for each in member.shown_rests if each in member.streaks)
        )
        if not member.long_streaks():
            self._failing.discard(worker_id)
            member.rest = None

    def note_failure(self, worker_id: WorkerId, job: Job, now: Instant, *, is_of_step: bool) -> None:
        """A worker has failed an attempt of a job that it still holds, or a try of its step."""
        if (member := self._members.get(worker_id)) is None:
            return
        self._witnessed.clear()
        waits_since = job.due_time if job.attempt == 1 else job.enqueued_at
        for scope in job.wire_name, ALL_TYPES:
            streak = member.streaks.setdefault(scope, _Streak(waits_since))
            streak.job_types[job.wire_name] = None
            streak.failures += 1
            streak.endangers = min(streak.endangers, _endangered(job, is_of_step=is_of_step))
        if member.long_streaks():
            self._failing.add(worker_id)
        if member.rest is not None and job.job_id in member.rest.trials:
            member.rest.trials.remove(job.job_id)
            member.rest.length = min(Micros(2 * member.rest.length), _LONGEST_REST)
            member.rest.until = later(now, member.rest.length)

    def note_trial(self, worker_id: WorkerId, job_id: JobId, now: Instant) -> None:
        """A worker has got its trial, so it rests again."""
        if (rest := self._members[worker_id].rest) is not None:
            rest.trials.add(job_id)
            rest.until = later(now, rest.length)

    # What each one may get

    def choice_of(self, worker_id: WorkerId, now: Instant) -> Choice | None:
        """The jobs that a worker may get now; None for all. This begins and ends its rests."""
        if self.is_uniform or (member := self._members.get(worker_id)) is None:
            return None
        choice = Choice(member.job_types, self._handled)
        if worker_id not in self._failing:
            return choice
        withheld: set[Withheld] = set()
        room_ends: list[Instant] = []
        shown: list[str] = []
        awaits_trial = member.rest is not None and member.rest.until <= now
        for scope, streak in member.long_streaks().items():
            witnesses = self._witnesses(member, streak)
            if witnesses and (member.rest is None or now < member.rest.until + _TRIAL_AWAITED):
                shown.append(scope)
            for witness in witnesses:
                job_types = witness.job_types if scope == ALL_TYPES else frozenset([scope])
                if witness.succeeded_at is not None and (end := later(witness.succeeded_at, _ROOM)) > now:
                    withheld.add(Withheld(job_types, Stage.NEW))
                    room_ends.append(end)
                else:
                    withheld.add(Withheld(job_types, streak.endangers))
        self._show_rests(worker_id, member, tuple(shown))
        if not withheld:
            member.rest = None
            return choice
        if member.rest is None:
            member.rest = _Rest(now, later(now, _FIRST_REST))
        choice = choice._replace(withheld=frozenset(withheld))
        if not awaits_trial:
            return choice._replace(until=min([member.rest.until, *room_ends]))
        return choice._replace(
            trial=TrialJob.FIRST if room_ends else TrialJob.LAST, until=min(room_ends, default=None)
        )

    def _witnesses(self, member: _Member, streak: _Streak) -> list[_Member]:
        """For each type of a streak, a worker that could run it and has taken a job from the same backlog."""
        since = max(streak.waits_since, member.cleared_at)
        newest = dict.fromkeys(filter(None, map(self._newest_witness, streak.job_types)))
        return [self._members[each] for each in newest if self._taken_at[each] >= since]

    def _newest_witness(self, job_type: str) -> WorkerId | None:
        """The last worker to get a job that may be a witness. In an outage, all workers ask for it."""
        if job_type not in self._witnessed:
            live = (each for each in reversed(self._taken_at) if each in self._members)
            able = (each for each in live if self._members[each].may_witness(job_type))
            self._witnessed[job_type] = next(able, None)
        return self._witnessed[job_type]


def _endangered(failed: Job, *, is_of_step: bool) -> Stage:
    """From which stage on a worker that has failed this job must not get others like it."""
    if failed.retry.max_attempts == 1:
        return Stage.NEW
    return Stage.LEASED if is_of_step else Stage.FAILED
