"""What an operator can do about a job, and the consequences.

`tidelog why`, the buttons of the job's page and the command line all take their words from `Repairs`. It is
pure, and quotes only names, so its sentences need no key and no scope.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from tidelog.core.state.journal import Journal, StoredStep
from tidelog.util.formatting import first_few
from tidelog.util.shell import plain
from tidelog_events.record import JobRecord
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.step_notes import OperationKind
from tidelog_events.steps import (
    CALL_ENDS,
    CLEAN_UP_MARKS,
    FAILURE_NAME,
    OWN_KINDS,
    StepKind,
    StepMark,
    StepRecord,
    WaitKind,
)
from tidelog_events.undos import Undos
from tidelog_projections.read.program import JobOperation, OperationState

_MAX_DROPPED: Final = 20


class JobRepair(NamedTuple):
    """What a command does to a job. A part is empty if there is nothing to say.

    Attributes:
        consequence: whole sentences about what runs again, what is dropped, and what is undone.
        condition: a clause that must hold for the repair to be right, and that Tidelog cannot check.
        obstacle: why the command would be refused, or what to do first.
    """

    consequence: str = ""
    condition: str = ""
    obstacle: str = ""

    def __str__(self) -> str:
        return _joined(self.condition and f"This is right only if {self.condition}.", self.consequence)

    def advice(self, aim: str, command: str) -> str:
        """Suggest the repair, unless it would be refused. `aim` is a phrase such as `start over`."""
        lead = f"If {self.condition}, {aim}" if self.condition else f"To {aim}"
        return self.obstacle or _joined(f"{lead}: {command}.", self.consequence)


class Repairs:
    """The repairs of a job, with a method for each command. `may_lack_steps` is as in `JobDiagnostics`.

    Attributes:
        cleaned_up_after: the failed step or call because of which the engine refuses a plain requeue.
        undos: what the job has to undo. It is empty if the job has succeeded or is Cancelled.
    """

    def __init__(self, job: JobRecord, operations: Sequence[JobOperation], *, may_lack_steps: bool) -> None:
        self._job = job
        self._is_known = not may_lack_steps

        by_position = _records_by_position(operations)
        self._records = [by_position[position] for position in sorted(by_position)]
        self._names = [step.origin[0] for step in self._records]
        self._journal = _journal_of(self._records)  # it has the engine's rules for what a requeue drops

        undos = Undos.of(self._records)
        self.undos = Undos() if job.state in (JobState.SUCCEEDED, JobState.CANCELLED) else undos
        self._has_undone = undos.cancellation is not None

        self._work = _summarise_work(operations, undos, _last_point_of_no_return(by_position))
        self.cleaned_up_after = self._work.cleaned_up_after if job.state is JobState.DEAD_LETTERED else None
        self._clean_up = dict(_clean_up(self._records, self.cleaned_up_after))

    @property
    def undoing(self) -> str:
        """How far a cancelled job has come with its undos. It is empty for other jobs."""
        if self.undos.cancellation is None:
            return ""
        failed = (name for name in self.undos.pending if self.undos.call_name(name) in self._work.failed)
        stop = _about("its undo {} has failed", failed) or "its undos have stopped"
        now = (
            f"The job was cancelled, but {stop}."
            if self._job.state.is_terminal
            else "The job is undoing its work."
        )
        return _joined(now, _about("These undos are left, in this order: {}.", self.undos.pending))

    def requeue(
        self, *, from_step: str | None = None, fresh: bool = False, retry_failed: bool = False
    ) -> JobRepair:
        """The job goes on under its id."""
        if fresh or from_step is not None:
            return self._dropping(0 if from_step is None else self._journal.position_of(from_step))
        kept = _about("Finished work does not run again: {}.", self._work.done)
        if retry_failed and not self._has_undone:
            again = _about("Failed work runs again: {}.", self._work.failed)
            return self._repair(again, kept, condition=self._is_intact(0))
        if self._job.state not in REQUEUEABLE_STATES:
            return JobRepair(obstacle="Only dead-lettered and quarantined jobs can be requeued.")
        if self._has_undone:
            return JobRepair("The undos go on, and the job ends as Cancelled. Its handler never runs again.")
        if self.cleaned_up_after:
            text = "It has run further steps after {} failed, so a plain requeue is refused."
            return JobRepair(obstacle=_about(text, [self.cleaned_up_after]))
        has_failed_calls = not self._work.calls.isdisjoint(self._work.failed)
        text = "Failed work runs again, unless the handler has dealt with the failure: {}."
        return self._repair(
            _about(text, (name for name in self._work.failed if name not in self._work.calls)),
            "A failed call runs again, unless the handler has dealt with it." if has_failed_calls else "",
            kept,
            "A caller that has failed needs its own requeue." if self._job.caller else "",
            condition="its caller still needs this work" if self._job.caller else "",
        )

    def rerun(self) -> JobRepair:
        """A copy of the job starts from the beginning."""
        has_given_up = self.cleaned_up_after or (self._clean_up and self._job.state is JobState.DEAD_LETTERED)
        done = (name for name in self._work.done if name not in self._clean_up.values())
        return self._repair(
            "The copy repeats every step under a new id, and so with new idempotency keys."
            if self._records or not self._is_known
            else "",
            _about("That includes {}.", done),
            "It starts new children." if self._work.calls else "",
            "The caller does not get its result." if self._job.caller else "",
            condition="all its earlier work was undone" if has_given_up else "",
            obstacle="To start over, cancel it, wait until it is Cancelled, and then rerun it."
            if self.undos.pending
            else "",
        )

    def cancel(self) -> JobRepair:
        """The job is given up, after its undos. The words also hold once that has begun."""
        has_undos, has_ended = self.undos.pending or self._has_undone, self._job.state.is_terminal
        may_undo = self._job.state in REQUEUEABLE_STATES and (has_undos or not self._is_known)
        text = "Its undos run in this order, and it then ends as Cancelled: {}. No other step is undone."
        children = "succeeded are cancelled first" if has_undos else "ended are cancelled too"
        is_awaited = self._job.caller and self._job.state not in REQUEUEABLE_STATES
        return self._repair(
            _about(text, self.undos.pending) or ("Its undos have run." if has_undos else ""),
            _about("Finished work is not undone: {}.", self._work.final if has_undos else self._work.done),
            f"Children that have not {children}." if self._work.calls else "",
            "Its call fails, which may dead-letter its caller." if is_awaited else "",
            obstacle="It has ended." if has_ended and not may_undo else "",
        )

    def purge(self, *, drop_undos: bool) -> JobRepair:
        """The job is deleted. Without `drop_undos`, the engine refuses that if it has undos."""
        return self._repair(_about("These undos never run: {}.", self.undos.pending if drop_undos else ()))

    def reschedule(self) -> JobRepair:
        """The job is made due now, which ends its first sleep."""
        waits = self._job.wait.named if self._job.wait else ()
        first = [each.name for each in waits if each.kind is WaitKind.SLEEP][:1]
        own = (name for name in first if not FAILURE_NAME.fullmatch(name))
        return JobRepair(
            _about("That ends the sleep {}, and the job goes on as if its time had passed.", own)
        )

    def _dropping(self, position: int | None) -> JobRepair:
        if position is None:
            return self._repair()
        if position < self.undos.pinned:
            text = "A requeue from {} is refused, because it would lose an undo or a point of no return."
            return JobRepair(obstacle=_about(text, [self._names[position]]))
        # A call that has begun earlier keeps its child, and only asks for the result again.
        later = zip(self._names[position:], self._records[position:], strict=True)
        dropped = (name for name, step in later if step.kind not in CALL_ENDS)
        text = "That drops the records of {}, so they may be repeated. What they have done is not undone."
        return self._repair(_about(text, dropped, _MAX_DROPPED), condition=self._is_intact(position))

    def _is_intact(self, position: int) -> str:
        """The condition for taking back the failures from a position on."""
        names = (name for at, name in self._clean_up.items() if at >= position)
        return _about("no work was undone or replaced by {}", names)

    def _repair(self, *sentences: str, condition: str = "", obstacle: str = "") -> JobRepair:
        unknown = "" if self._is_known else "The full effect is unknown, because not all steps can be read."
        return JobRepair(_joined(*sentences, unknown), condition, obstacle)


class _WorkSummary(NamedTuple):
    """The names of a job's steps and calls, by what has become of them.

    Attributes:
        done: those with a result, except for the calls that run undos.
        final: those with a result that began before the last point of no return.
        failed: those that have failed.
        calls: those with a child, except for the calls that run undos.
        cleaned_up_after: the first one after whose failure the handler has cleaned up.
    """

    done: list[str]
    final: list[str]
    failed: list[str]
    calls: set[str]
    cleaned_up_after: str | None


def _summarise_work(operations: Iterable[JobOperation], undos: Undos, no_return: int) -> _WorkSummary:
    """`no_return` is the position of the last point of no return."""
    work = [each for each in operations if each.kind in (OperationKind.STEP, OperationKind.CALL)]
    finished = [each for each in work if each.result]
    return _WorkSummary(
        done=[each.name for each in finished if not undos.is_call(each.name)],
        final=[each.name for each in finished if each.positions[0] < no_return],
        failed=[each.name for each in work if each.state is OperationState.FAILED],
        calls={each.name for each in work if each.child_id and not undos.is_call(each.name)},
        cleaned_up_after=next((each.name for each in work if each.is_undone), None),
    )


def _records_by_position(operations: Iterable[JobOperation]) -> dict[int, StepRecord]:
    records: dict[int, StepRecord] = {}
    for operation in operations:
        records.update(zip(operation.positions, operation.records, strict=True))
    return records


def _journal_of(records: Iterable[StepRecord]) -> Journal:
    steps = {
        step.name: StoredStep(step.kind, step.value, step.attempt, step.at, step.child or None)
        for step in records
    }
    return Journal(steps=steps)


def _last_point_of_no_return(records: Mapping[int, StepRecord]) -> int:
    """The position of that record, or 0 if the job has none."""
    positions = (position for position, step in records.items() if StepMark.NO_RETURN in (step.marks or ()))
    return max(positions, default=0)


def _clean_up(records: Sequence[StepRecord], fatal: str | None) -> Iterable[tuple[int, str]]:
    """The positions and names of the work that may have run because of a failure or a timeout.

    The records that a handler with a `JobContext` has left have no marks, so all work after a failure counts.
    """
    failed: set[str] = set()
    for position, step in enumerate(records):
        name, number = step.origin
        follows = name not in failed and (fatal in failed if step.handler_version else failed)
        if step.kind in OWN_KINDS and (follows or CLEAN_UP_MARKS.intersection(step.marks or ())):
            yield position, name
        if step.kind is StepKind.TIMEOUT or (number and step.kind is not StepKind.CALL):
            failed.add(name)
        elif number is None:
            failed.discard(name)


def _about(text: str, names: Iterable[str], most: int = 5) -> str:
    """Put names into a text. Without names there is nothing to say."""
    listed = first_few([repr(plain(name)) for name in dict.fromkeys(names)], most)
    return listed and text.format(listed)


def _joined(*sentences: str) -> str:
    return " ".join(filter(None, sentences))
