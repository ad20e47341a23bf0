"""Checks the history of one job: its steps, its leases, its handlers and its parents."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from tests.fold import LEGAL_TRANSITIONS
from tests.torture.calls import call_of
from tests.torture.encrypted import plain
from tests.torture.jobs import RACE, SIGNAL, Kind
from tests.torture.journal import Ending, Line, Run
from tests.torture.undos import begins_undos, is_on_cancel

from tidelog_events.identity import JobId
from tidelog_events.instants import Instant, Micros
from tidelog_events.states import DependencyMode, JobState
from tidelog_events.steps import FAILURE_NAME
from tidelog_events.transitions import (
    CursorSaved,
    DeadLettered,
    Enqueued,
    JobEvent,
    JobTransition,
    Leased,
    LeaseExpired,
    LeaseRenewed,
    Quarantined,
    Requeued,
    RetryScheduled,
    Returned,
    Revived,
    StepRecorded,
    StepsDropped,
    Succeeded,
)

_ENDS_LEASE: Final = (Succeeded, RetryScheduled, DeadLettered, Quarantined, Returned, LeaseExpired)
_ENDINGS: Final[Mapping[type[JobTransition], Ending]] = {
    Succeeded: Ending.RETURNED,
    RetryScheduled: Ending.RAISED,
    DeadLettered: Ending.RAISED,
}
"""How the handler must have ended, by the outcome that the worker reported."""
_FORCED_ERRORS: Final = ("TimedOut", "tidelog.InvalidStep")
"""These fail an attempt, however its handler ends."""


@dataclass(slots=True)
class Lease:
    """A lease, and the events that ended it. There must be one at most."""

    granted: Leased
    expiry: Instant
    ended_by: list[JobTransition] = field(default_factory=list)

    @property
    def is_unstarted(self) -> bool:
        """Whether the log says that no handler has begun under it."""
        return any(isinstance(end, Returned) and end.unstarted for end in self.ended_by)


@dataclass(slots=True)
class History:
    """The events of a job, and the leases that they describe."""

    job_id: JobId
    events: Sequence[JobEvent]
    leases: list[Lease] = field(default_factory=list)

    @property
    def state(self) -> JobState:
        return self.events[-1].state

    def check(self, lateness: float) -> Iterator[str]:
        """Find wrong steps and leases, and fill in `leases`. `lateness` is as in `Audit`."""
        state: JobState | None = None
        ordinal = attempt = 0
        for event in self.events:
            wrong_steps = _check_step(event, state, ordinal, attempt)
            for problem in (*wrong_steps, *self._check_lease(event, state, lateness)):
                yield f"{self.job_id}, {event.TYPE} at {event.partition}:{event.sequence}: {problem}"
            ordinal += isinstance(event, JobTransition)
            state, attempt = event.state, event.attempt

    def lives(self, lines: Sequence[Line]) -> Iterator[tuple[History, list[Line], list[str]]]:
        """Split it where its attempts count from the start again. Call `check` first.

        Yields each part, the handlers' lines about it, and the steps that it keeps from earlier parts.
        """
        parts: list[list[JobEvent]] = []
        for event in self.events:
            if not parts or isinstance(event, Requeued | Revived):
                parts.append([])
            parts[-1].append(event)
        kept: list[str] = []
        for events, end in zip(parts, [*(part[0].sequence for part in parts[1:]), inf], strict=True):
            begin = events[0].sequence
            leases = [lease for lease in self.leases if begin <= lease.granted.sequence < end]
            own = [line for line in lines if begin <= line.get("lease", begin) < end]
            kept = kept[: getattr(events[0], "kept_steps", None)]
            yield History(self.job_id, events, leases), own, kept
            kept = [*kept, *(event.name for event in events if isinstance(event, StepRecorded))]

    def ctx_attempt(self, attempt: int) -> int:
        """The `ctx.attempt` of an attempt in one of `lives`. It leaves out the earlier unstarted leases."""
        return attempt - sum(lease.is_unstarted for lease in self.leases if lease.granted.attempt < attempt)

    def with_logged_attempts(self, lines: Iterable[Line]) -> list[Line]:
        """The handlers' lines about one of `lives`, with the log's attempt in place of `ctx.attempt`."""
        attempts = {lease.granted.sequence: lease.granted.attempt for lease in self.leases}
        return [line | {"attempt": attempts.get(line.get("lease", -1), line["attempt"])} for line in lines]

    def _check_lease(self, event: JobEvent, state: JobState | None, lateness: float) -> Iterator[str]:
        lease = self.leases[-1] if self.leases else None
        is_valid = lease is not None and not lease.ended_by
        if isinstance(event, Leased):
            if is_valid:
                yield "a second lease was granted"
            if event.lease_expiry <= event.at:
                yield "the lease had expired when it was granted"
            self.leases.append(Lease(event, event.lease_expiry))
            return
        is_end = isinstance(event, JobTransition) and (
            state is JobState.LEASED or (isinstance(event, _ENDS_LEASE) and event.worker_id is not None)
        )
        is_fenced = (
            isinstance(event, LeaseRenewed | StepRecorded | StepsDropped | CursorSaved) and event.worker_id
        )
        if not is_end and not is_fenced:
            return
        if lease is None:
            yield "the job was never leased"
            return
        if not is_valid:
            yield "the lease had ended before"
        worker_id = getattr(event, "worker_id", None)
        if worker_id is not None and worker_id != lease.granted.worker_id:
            yield f"{worker_id} used a lease of {lease.granted.worker_id}"
        if isinstance(event, LeaseExpired):
            if event.at < lease.expiry:
                yield "the lease expired too early"
        elif worker_id is not None and event.at >= lease.expiry + lateness:
            yield "the lease had expired"
        if isinstance(event, LeaseRenewed):
            lease.expiry = event.lease_expiry
        elif isinstance(event, JobTransition):
            lease.ended_by.append(event)


def _check_step(event: JobEvent, state: JobState | None, ordinal: int, attempt: int) -> Iterator[str]:
    expected = {Leased: attempt + 1, Requeued: 0, Revived: 0}.get(type(event), attempt)
    if event.attempt != expected:
        yield f"the attempt is {event.attempt}, not {expected}"
    if not isinstance(event, JobTransition):
        if event.state is not state:
            yield f"the state changed from {state} to {event.state}"
        return
    if (state, event.state) not in LEGAL_TRANSITIONS:
        yield f"a job cannot go from {state} to {event.state}"
    if event.ordinal != ordinal:
        yield f"the ordinal is {event.ordinal}, not {ordinal}"


def check_parents(
    history: History, members: Iterable[JobId], end_of: Callable[[JobId], JobEvent | None], skew: Micros
) -> Iterator[str]:
    """Find parents and members of a batch that had not ended when the job was first leased.

    `end_of` gives the first end of each job, and `skew` is how much the clocks of two partitions may differ.
    """
    first = history.events[0]
    if not isinstance(first, Enqueued) or not history.leases:
        return
    leased = history.leases[0].granted

    def had_ended(job_id: JobId) -> bool:
        if (end := end_of(job_id)) is None:
            return False
        is_local = end.partition == leased.partition
        return end.sequence < leased.sequence if is_local else end.at <= leased.at + skew

    if first.mode is DependencyMode.ON_FAILURE and any(map(had_ended, first.parents)):
        return
    for job_id in (*first.parents, *members):
        if not had_ended(job_id):
            yield f"{history.job_id} was leased before {job_id} had ended"


def check_steps(history: History, lines: Iterable[Line], kept: Collection[str] = ()) -> Iterator[str]:
    """Find steps and calls that were repeated, and lost signals. A requeue has left it `kept`."""
    job_id = history.job_id
    recorded: dict[str, StepRecorded] = {}
    for event in history.events:
        if isinstance(event, StepRecorded) and recorded.setdefault(event.name, event) is not event:
            yield f"{job_id}: the step {event.name} was recorded twice"
        awaits_signal = isinstance(event, Returned) and event.wait is not None and event.wait.name == SIGNAL
        if awaits_signal and SIGNAL in recorded and event.due_time > event.at:
            yield f"{job_id} waits for a signal that it has"
    calls = (step for step in recorded.values() if step.kind == "Call")
    # With later tries of its own, the engine waits for the failed children of a job that undoes.
    begun = Counter(call_of(step) for step in calls if step.worker_id or step.name.startswith("call#1:"))
    for name in (name for name, tries in begun.items() if tries > 1):
        yield f"{job_id}: the call {name} began again without a requeue"
    runs = [(line["step"], line["attempt"]) for line in lines if "step" in line]
    for name, attempt in runs:
        if name in kept or (name in recorded and attempt > recorded[name].attempt):
            yield f"{job_id}: the step {name} ran again in attempt {attempt}"
    for name, step in recorded.items():
        is_note = FAILURE_NAME.fullmatch(name) or name == RACE or is_on_cancel(step) or begins_undos(step)
        has_run = step.kind == "Step" and not is_note
        returned = history.ctx_attempt(step.attempt)
        if has_run and (
            (name, step.attempt) not in runs
            or int(plain(step.value, f"step:{name}", step.queue, step.wire_name)) != returned
        ):
            yield f"{job_id}: the step {name} has a value that attempt {step.attempt} did not return"
    if f"/{Kind.STEPPED}." in job_id and (SIGNAL not in recorded or recorded[SIGNAL].kind != "Signal"):
        yield f"{job_id} has not got its signal"


def check_starts(history: History, lines: Iterable[Line], doubted: Collection[int]) -> Iterator[str]:
    """Find handlers with a wrong `ctx.attempt`, or with a lease that is unstarted and not `doubted`."""
    starts = {line.get("lease"): line["attempt"] for line in lines}
    for lease in history.leases:
        sequence, attempt = lease.granted.sequence, lease.granted.attempt
        if sequence not in starts:
            continue
        if lease.is_unstarted and sequence not in doubted:
            yield f"{history.job_id}: a handler ran attempt {attempt}, which was released as unstarted"
        if starts[sequence] != (expected := history.ctx_attempt(attempt)):
            yield f"{history.job_id}: ctx.attempt was {starts[sequence]} in attempt {attempt}, not {expected}"


def check_handlers(history: History, runs: Iterable[Run], undoes_from: float) -> Iterator[str]:
    """Compare the leases of a job with the calls of its handler. Those after `undoes_from` need none."""
    by_attempt: defaultdict[int, list[Run]] = defaultdict(list)
    for run in runs:
        by_attempt[run.attempt].append(run)
    for lease in history.leases:
        attempt = lease.granted.attempt
        of_lease = by_attempt.pop(attempt, [])
        if len(of_lease) > 1:
            yield f"{history.job_id}: {len(of_lease)} handlers ran attempt {attempt}"
        for run in of_lease:
            if f"-{run.pid}-" not in lease.granted.worker_id:
                yield f"{history.job_id}: process {run.pid} ran a lease of {lease.granted.worker_id}"
        for end in lease.ended_by:
            is_forced = getattr(end, "error", "").startswith(_FORCED_ERRORS)
            ending = None if is_forced or end.sequence > undoes_from else _ENDINGS.get(type(end))
            if ending is not None and ending not in {run.ending for run in of_lease}:
                yield f"{history.job_id}: attempt {attempt} {end.TYPE}, but no handler {ending}"
            output = str(history.ctx_attempt(attempt)).encode()
            if isinstance(end, Succeeded) and plain(end.output, "output", end.queue, end.wire_name) != output:
                yield f"{history.job_id}: the output of attempt {attempt} is {end.output!r}"
    for attempt in by_attempt:
        yield f"{history.job_id}: a handler ran attempt {attempt} without a lease"
