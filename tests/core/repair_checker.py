"""What failures keep, stated from the events of all partitions (docs/how-to/history.md#what-a-repair-needs).

It gives each job the first and the last instant of its purge. The two are equal unless the events leave a
doubt: they do not say which of several failed parents has cancelled a job, or when a message arrived.
"""

from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tidelog_events.instants import SECOND
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.steps import StepMark
from tidelog_events.transitions import (
    Cancelled,
    CursorSaved,
    Enqueued,
    JobTransition,
    MemberEnded,
    Requeued,
    Revived,
    StepRecorded,
)
from tidelog_events.workflow_record import JOIN_WIRE_NAME


class Claim(NamedTuple):
    """A keeper keeps a job for the retention time of a state, counted from an instant."""

    keeper: Ties
    state: JobState
    at: int


NO_CLAIM = frozenset({None})
"""A set of claims has all that the engine may have chosen. None in it stands for no claim."""


@dataclass(eq=False)
class Ties:
    """How a job is tied to failures.

    Attributes:
        ends: for each of its ends without success, the claims that it has passed on to its dependents.
        member_claims: what a batch passes on if it is cancelled because of a member.
        claims: the sets of claims on this job.
        own_claim: the place in `claims` of its last cancellation.
        until: until when it keeps others now.
        reach: until when others may rely on what it has ever answered.
        has_won_race: whether it has recorded a race whose losers are not kept. No event names these.
        has_lapsed: whether it was started again after it had ceased to keep others.
    """

    job: object
    parents: list[Ties] = field(default_factory=list)
    caller: Ties | None = None
    batch: Ties | None = None
    ends: list[frozenset] = field(default_factory=list)
    member_claims: frozenset = NO_CLAIM
    claims: list[frozenset] = field(default_factory=list)
    own_claim: int = 0
    until: float = inf
    reach: float = 0
    has_records: bool = False
    has_won_race: bool = False
    has_lapsed: bool = False
    is_requeued: bool = False

    def read_parents(self):
        for parent in self.parents:
            yield parent
            if parent.job.record.wire_name == JOIN_WIRE_NAME:
                yield from parent.read_parents()

    def with_callers(self):
        """Itself, and the callers to which a failed or cancelled child passes a question on."""
        yield self
        if self.caller is not None and self.job.record.state in (*REQUEUEABLE_STATES, JobState.CANCELLED):
            yield from self.caller.with_callers()


class RepairChecker:
    """Takes the events of all partitions in the order of their commits. `skew` is that of their clocks."""

    def __init__(self, retention, skew=0):
        self._retention = retention
        self._skew = skew
        self._ties = {}

    def see(self, event, job, own_end):
        """Take an event after its job has. `own_end` is when the job's own retention time is over."""
        if isinstance(event, Enqueued):
            caller = event.caller and self._ties.get(event.caller.job_id)
            is_same = caller and caller.job.record.enqueue_sequence == event.caller.sequence
            batch = self._ties.get(event.member_of)
            self._ties[event.job_id] = Ties(
                job, self._find(event.parents), caller if is_same else None, batch
            )
        ties = self._ties[event.job_id]
        if isinstance(event, Revived):
            ties.parents = self._find(parent.job.record.job_id for parent in ties.parents)
        if isinstance(event, Requeued | Revived):
            ties.has_lapsed |= ties.until <= event.at + self._skew
            ties.is_requeued = isinstance(event, Requeued)
            ties.member_claims = NO_CLAIM
            if isinstance(event, Revived):  # its own cancellation no longer keeps it
                ties.claims[ties.own_claim] |= NO_CLAIM
        if isinstance(event, MemberEnded) and event.member_state is not JobState.SUCCEEDED:
            passed = self._ties[event.member_id].ends[-1]
            ties.member_claims = passed - NO_CLAIM | ties.member_claims if None in passed else passed
        ties.has_records |= isinstance(event, StepRecorded | CursorSaved) or job.record.wait is not None
        if isinstance(event, StepRecorded) and StepMark.RACE in (event.marks or ()):
            ties.has_won_race |= StepMark.RAISED not in event.marks
        if isinstance(event, Cancelled) and job.replaced_by is not None:
            self._ties[job.replaced_by.record.job_id].claims += ties.claims
        if isinstance(event, JobTransition) and event.state.is_terminal:
            self._see_end(ties, event, own_end)
        until = inf if job.record.order_position is not None else own_end
        if ties.until == inf and until < inf:
            ties.reach = max(ties.reach, event.at + max(self._retention.dead_lettered // 14, SECOND))
        ties.until = until
        ties.reach = ties.reach if until == inf else max(ties.reach, until)

    def forget(self, job_id):
        """The job was purged."""
        self._ties.pop(job_id).until = 0

    def _find(self, job_ids):
        return [self._ties[job_id] for job_id in job_ids if job_id in self._ties]

    def _with_runs(self, parents):
        """The parents, and the runs that cover the replaced changes among them."""
        for parent in parents:
            yield parent
            if (run := parent.job.stand_in) is not parent.job:
                yield self._ties[run.record.job_id]

    def _see_end(self, ties, event, own_end):
        if event.state is JobState.SUCCEEDED:
            return
        claims = self._claims_of(ties, event, own_end)
        ties.ends.append(claims)
        if event.state is JobState.CANCELLED:
            ties.own_claim = len(ties.claims)
            ties.claims.append(claims)
        if ties.caller is not None and ties.has_records:
            claim = frozenset({Claim(ties.caller, event.state, event.at)})
            ties.claims.append(claim | NO_CLAIM if ties.caller.has_won_race else claim)
        if ties.batch is not None:  # a later failure of a member may take the place of this one
            ties.batch.claims.append(claims | NO_CLAIM)
            if ties.batch.ends:
                ties.batch.ends[-1] |= claims
        for parent in self._with_runs(ties.read_parents()):
            # After a requeue, another partition may purge the parent before it hears of that.
            is_racing = ties.is_requeued and parent.job.record.partition != event.partition
            parent.claims.append(claims | NO_CLAIM if is_racing else claims)

    def _claims_of(self, ties, event, own_end):
        """The failure that an end stands for."""
        if event.state in REQUEUEABLE_STATES:
            # It counts as later if its queue has a longer retention time.
            at = event.at if own_end == inf else max(event.at, own_end - self._retention.of(event.state))
            return frozenset({Claim(ties, event.state, at)})
        if event.terminal_cause.startswith("member-failure:"):
            return frozenset(claim and claim._replace(at=event.at) for claim in ties.member_claims)
        if not event.terminal_cause.startswith("parent-failure:"):
            return NO_CLAIM
        ends = []
        for named in ties.parents:
            *_, parent = self._with_runs([named])
            if parent.job.record.partition != event.partition:
                ends += parent.ends
            elif parent.job.record.state.is_terminal and parent.job.record.state is not JobState.SUCCEEDED:
                ends.append(parent.ends[-1])
        return frozenset().union(*ends) or NO_CLAIM

    def _end(self, claim):
        return 0 if claim is None else claim.at + self._retention.of(claim.state)

    def earliest_purge(self, job_id):
        """Before this instant, a repair may need the job."""
        claims = self._ties[job_id].claims
        earliest = max((min(map(self._end, options)) for options in claims), default=0)
        keepers = {claim.keeper for options in claims for claim in options if claim}
        if earliest and len(keepers) == 1:
            for keeper in keepers.pop().with_callers():
                if keeper.has_lapsed or not keeper.until:
                    break
                earliest = max(earliest, keeper.until - self._skew)
                if keeper.caller is not None and keeper.caller.has_won_race:
                    break
        return earliest

    def latest_purge(self, job_id):
        """From this instant on, no repair needs the job."""
        claims = [claim for options in self._ties[job_id].claims for claim in options if claim]
        latest = max(map(self._end, claims), default=0)
        if len({claim.keeper for claim in claims}) > 1:  # the time of a further keeper is rounded up
            latest = max(self._end(claim) + self._retention.of(claim.state) // 1_000 for claim in claims)
        for claim in claims:
            for keeper in claim.keeper.with_callers():
                latest = max(latest, keeper.until, keeper.reach)
        return latest
