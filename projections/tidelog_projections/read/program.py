"""A job's records as its author wrote them: one operation for each step, wait, call and race.

`program` is pure. The job's page, `tidelog steps` and `tidelog why` all show what it returns.
"""

from bisect import bisect
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple, TypeAlias

from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.identity import JobId
from tidelog_events.instants import Instant, parse_instant
from tidelog_events.jsontext import loads
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.step_notes import OperationKind as Kind
from tidelog_events.steps import FAILURE_NAME, StepKind, StepMark, StepRecord, TryName, WaitKind
from tidelog_projections.tables.step_notes import StoredNote

_MAX_DEPTH: Final = 3
_KINDS: Final = {
    StepKind.STEP: Kind.STEP,
    StepKind.SLEEP: Kind.SLEEP,
    StepKind.SIGNAL: Kind.SIGNAL,
    StepKind.TIMEOUT: Kind.SIGNAL,
}
_MARKED_KINDS: Final[dict[str, str]] = {
    StepMark.ON_CANCEL: "undo",
    StepMark.NO_RETURN: "point of no return",
    StepMark.CANCELLED: "cancellation",
}
"""The kinds of the records that are stored as steps, but have done no work."""


class OperationState(StrEnum):
    """Where an operation stands. The values are words for people."""

    DONE = "done"
    RECORDED = "recorded"
    RUNNING = "running"
    WAITING = "waiting"
    RETRYING = "retrying"
    FAILED = "failed"
    TIMED_OUT = "timed out"
    LOST = "lost"
    UNFINISHED = "unfinished"
    """It has begun, but its job or its attempt has ended without it."""


State: TypeAlias = OperationState


class Try(NamedTuple):
    """A failed try of a step or a call. `error` is empty if its record cannot be read."""

    number: int
    error: str
    record: StepRecord


@dataclass(slots=True)
class JobOperation:
    """A step, a wait, a call or a race. A time is None unless it was measured.

    Attributes:
        kind: an `OperationKind`, or one of `_MARKED_KINDS`. It is empty for the loser of a race of which only
            the name is known.
        records, positions: its records in their order, and their positions among those of the job.
        result: the record with its value.
        failures: its failed tries, without those that the job has dropped.
        tries: how many tries of a step or a call have begun.
        error: why the newest try has failed, while a step is being retried.
        last_began, ran: when the newest try of a step began, and its microseconds once it has ended.
        until: when a wait or a call times out, a sleep ends, or the next try is due.
        race, depth: the innermost race to which it belongs, and the number of such races.
        is_undone: the handler has cleaned up after its failure, which has dead-lettered the job.
    """

    name: str
    kind: str = ""
    state: State = State.UNFINISHED
    records: list[StepRecord] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    result: StepRecord | None = None
    failures: list[Try] = field(default_factory=list)
    tries: int = 0
    error: str | None = None
    began: Instant | None = None
    ended: Instant | None = None
    last_began: Instant | None = None
    ran: int | None = None
    until: Instant | None = None
    child_id: JobId | None = None
    race: str | None = None
    depth: int = 0
    winner: str | None = None
    is_undone: bool = False

    @property
    def is_open(self) -> bool:
        """Whether it runs or waits now."""
        return self.state in (State.RUNNING, State.WAITING, State.RETRYING)

    @property
    def failed_tries(self) -> int:
        """The number of its newest failed try, or 0."""
        return self.failures[-1].number if self.failures else 0

    def duration(self, now: Instant) -> int | None:
        """The microseconds that it has taken, with all its tries and pauses."""
        if self.tries == 1 and self.ran is not None and self.state in (State.DONE, State.FAILED):
            return self.ran
        end = now if self.is_open else self.ended
        return None if self.began is None or end is None else max(end - self.began, 0)


def program(
    job: JobRecord, steps: Iterable[StepRecord], notes: Iterable[StoredNote], now: Instant
) -> list[JobOperation]:
    """The operations of a job in the order in which they began, with the members of each race after it."""
    records = list(steps)
    cancelled_at = _cancelled_at(records)
    # Three sources tell of operations: the records, the notes, and what the job waits for now.
    found = _recorded_operations(records)
    noted = _notes_that_count(notes, found, job, cancelled_at)
    for each in list(found.values()):
        if each.name not in noted or noted[each.name].kind == Kind.RACE:
            _add_losers(each, found)
    for note in noted.values():
        _add_note(found.setdefault(note.name, JobOperation(note.name)), note)
    _follow_lone_steps(found, noted)
    _add_waits(job, found)
    # Only all of them together show where each operation stands.
    starts = sorted(_start(each, now) for each in found.values() if each.began or each.kind != Kind.SIGNAL)
    for each in found.values():
        _end_sleep(each, starts, job.terminal_at or now)
        _settle_state(each, noted.get(each.name), job, cancelled_at)
        _settle_times(each, job, cancelled_at)
        _count_newest_try(each)
    return _in_order(found, now)


def _cancelled_at(records: list[StepRecord]) -> Instant | None:
    """When the job recorded its cancellation, after which it only undoes."""
    for step in reversed(records):
        if StepMark.CANCELLED in (step.marks or ()):
            return step.at
    return None


def _recorded_operations(records: list[StepRecord]) -> dict[str, JobOperation]:
    found: dict[str, JobOperation] = {}
    for position, step in enumerate(records):
        name, number = step.origin
        operation = found.setdefault(name, JobOperation(name))
        _add_record(operation, step, number)
        operation.positions.append(position)
    return found


def _notes_that_count(
    notes: Iterable[StoredNote], found: dict[str, JobOperation], job: JobRecord, cancelled_at: Instant | None
) -> dict[str, StoredNote]:
    """The notes by name. A note from before a requeue counts only for what the requeue has kept."""
    has_failed = cancelled_at or (job.state.is_terminal and job.state is not JobState.SUCCEEDED)
    return {each.name: each for each in notes if each.attempt or each.name in found or has_failed}


def _add_record(each: JobOperation, step: StepRecord, number: int | None) -> None:
    each.records.append(step)
    if step.child:
        each.kind, each.child_id, each.tries = Kind.CALL, step.child.job_id, number or each.tries
        each.began, each.ended = each.began or step.at, None if step.kind is StepKind.CALL else step.at
    if number is None:
        each.kind, each.result, each.ended = _KINDS.get(step.kind, Kind.CALL), step, step.at
        each.state = State.DONE
    elif step.kind is StepKind.CALL_FAILED:
        value = _object(step)
        each.failures.append(Try(number, _joined(value.get("state"), value.get("cause")), step))
    elif step.name != TryName.FAILED.of(each.name, number):
        return
    elif (value := _object(step)).get("cancelled"):
        each.state = State.LOST  # a handler with a `JobContext` has cancelled it
    elif step.kind is StepKind.STEP and not each.child_id:
        # Such a handler numbers its failures through the whole job, and stores the whole exception.
        number = number if step.handler_version else len(each.failures) + 1
        stored = value["error"] if isinstance(value.get("error"), dict) else value
        name = stored.get("error_type") or str(stored.get("class", "")).rpartition(":")[2]
        each.failures.append(Try(number, _joined(name, stored.get("message")), step))
        each.kind, each.tries, each.ended = Kind.STEP, number, step.at
        each.until = _instant(value.get("retry_at"))
        each.error = each.failures[-1].error if each.until else None


def _add_losers(race: JobOperation, found: dict[str, JobOperation]) -> None:
    """If this is a race, read its record. Without notes, only the form of the value tells that."""
    if not (race.result and race.result.handler_version and race.kind == Kind.STEP):
        return
    match _object(race.result):
        case {"winner": str(winner), "cancelled": list(names), **others} if not others:
            race.kind, race.winner = Kind.RACE, winner
            for name in map(str, names):
                loser = found.setdefault(name, JobOperation(name))
                if loser.kind != Kind.SIGNAL:  # it has come, perhaps to a later wait
                    loser.race, loser.state = race.name, State.LOST


def _add_note(each: JobOperation, note: StoredNote) -> None:
    each.kind, each.race = note.kind, note.race or each.race
    each.winner = note.winner or each.winner if each.result else None  # a requeue may have reopened the race
    each.last_began, each.ran, each.is_undone = note.last_began, note.ran, bool(note.is_undone)
    each.began = min(note.began, _start(each, note.began)) if note.began else each.began
    each.error = note.error or each.error
    if each.result and note.number:  # the job may have dropped the records of its failed tries
        each.tries = note.number - 1
    if note.is_lost:
        each.state = State.LOST


def _follow_lone_steps(found: dict[str, JobOperation], noted: dict[str, StoredNote]) -> None:
    """Let nothing begin before the record of a step that went ahead of it.

    Such a record gets its time when the handler has moved on. But nothing else was open beside its step.
    """
    earliest = Instant(0)
    for each in found.values():
        if each.began and each.state is not State.LOST:
            each.began = max(each.began, earliest)
        note = noted.get(each.name)
        if each.result and note and note.began is None and note.ran is not None:
            each.began = each.last_began = max(Instant(each.result.at - note.ran), earliest)
            earliest = each.result.at


def _add_waits(job: JobRecord, found: dict[str, JobOperation]) -> None:
    """Mark the operations for which the job is suspended. The pause before a retry belongs to its step."""
    for position, wait in enumerate(job.wait.named if job.wait else ()):
        pause = FAILURE_NAME.fullmatch(wait.name) if wait.kind is WaitKind.SLEEP else None
        name = pause["step"] if pause else wait.name
        each = found.setdefault(name, JobOperation(name))
        each.kind = each.kind or (Kind.STEP if pause else wait.kind.lower())
        each.state = State.WAITING
        if wait.kind is not WaitKind.CALL:
            each.until = job.due_time if position == 0 else wait.until  # the job may have been rescheduled


def _end_sleep(each: JobOperation, starts: list[Instant], latest: Instant) -> None:
    """A single sleep is recorded when it begins. It ends when it is due, or when the job goes on earlier."""
    record = each.result
    if (
        record
        and record.kind is StepKind.SLEEP
        and (end := _instant(loads(record.value)))
        and end > record.at
    ):
        each.began, each.until = each.began or record.at, each.until or end
        each.ended = min(each.until, latest, *starts[bisect(starts, record.at) :][:1])


def _settle_state(
    each: JobOperation, note: StoredNote | None, job: JobRecord, cancelled_at: Instant | None
) -> None:
    """Give an operation its final state. A mere mark also gets its kind, and has no beginning."""
    marks = (each.result and each.result.marks) or ()
    if kind := next((_MARKED_KINDS[mark] for mark in marks if mark in _MARKED_KINDS), None):
        each.kind = kind
        each.state = State.RECORDED
        each.began = None
    elif each.state is not State.LOST:
        # A job that undoes still waits for its calls.
        is_live = not job.state.is_terminal and bool(each.child_id or not cancelled_at)
        each.state = _state(each, note, job, is_live=is_live)


def _settle_times(each: JobOperation, job: JobRecord, cancelled_at: Instant | None) -> None:
    """Take the times from the job that neither a record nor a note has."""
    if each.state is State.WAITING and each.kind == Kind.STEP:  # it has raised `Snooze`
        each.until = job.due_time
    if each.state is State.UNFINISHED and each.kind != Kind.STEP:
        abandoned_at = None if each.child_id else cancelled_at  # a call outlasts the cancellation
        each.ended = each.ended or abandoned_at or job.terminal_at


def _count_newest_try(each: JobOperation) -> None:
    """Until now, only the failed tries of a step were counted."""
    if each.kind == Kind.STEP and (each.result or each.state is State.RUNNING):
        each.tries += 1


def _state(each: JobOperation, note: StoredNote | None, job: JobRecord, *, is_live: bool) -> State:
    """Until now, the state says only whether the job is suspended for the operation."""
    is_awaited = each.state is State.WAITING
    if each.result and not (is_awaited and (each.until or 0) > (each.ended or 0)):
        return State.TIMED_OUT if each.result.kind is StepKind.TIMEOUT else State.DONE
    if each.child_id and each.ended and each.failures:
        return _state_of_failed_call(each)
    note = note if is_live and note and note.attempt else None
    if each.kind == Kind.STEP:
        return _state_of_step(each, note, job, is_live=is_live)
    is_open = (is_live and each.child_id) or (note and (each.kind == Kind.RACE or not job.wait))
    return State.WAITING if is_awaited or is_open else State.UNFINISHED


def _state_of_failed_call(call: JobOperation) -> State:
    if any(
        step.name == TryName.RETRY.of(call.name, call.tries) and step.handler_version for step in call.records
    ):
        return State.TIMED_OUT
    cause = CancelCause.parse(_object(call.failures[-1].record).get("cause"))
    return State.UNFINISHED if cause.kind is CancelKind.CALLER_ENDED else State.FAILED


def _state_of_step(step: JobOperation, note: StoredNote | None, job: JobRecord, *, is_live: bool) -> State:
    is_awaited = step.state is State.WAITING
    failed_at = step.failures[-1].record.at if step.failures else 0
    is_in_try = note and note.attempt == job.attempt and (step.last_began or 0) > failed_at
    if is_in_try and job.state is JobState.LEASED:
        return State.RUNNING
    if is_in_try and job.wait and not is_awaited:
        return State.WAITING
    if is_awaited or (is_live and step.error and (note is None or note.error)):
        return State.RETRYING
    return State.FAILED if step.failures and not step.error else State.UNFINISHED


def _in_order(found: dict[str, JobOperation], now: Instant) -> list[JobOperation]:
    paths: dict[str, list[JobOperation]] = {}
    starts = {name: (_start(each, now), number) for number, (name, each) in enumerate(found.items())}
    for name, each in found.items():
        paths[name] = path = [each]
        while len(path) <= _MAX_DEPTH and (race := found.get(path[0].race or "")):
            path.insert(0, race)
            starts[race.name] = min(starts[race.name][0], starts[name][0]), starts[race.name][1]
        each.depth = len(path) - 1
        if each.state is State.LOST and each.depth and path[-2].ended:
            each.ended = path[-2].ended
    return sorted(found.values(), key=lambda each: [starts[part.name] for part in paths[each.name]])


def _start(each: JobOperation, default: Instant) -> Instant:
    return each.began or (each.records[0].at if each.records else default)


def _object(step: StepRecord) -> dict[str, Any]:
    """The fields of a record. Those of an envelope or a reference are not among the expected ones."""
    return value if isinstance(value := loads(step.value), dict) else {}


def _joined(*parts: object) -> str:
    return ": ".join(str(part) for part in parts if part)


def _instant(value: object) -> Instant | None:
    with suppress(ValueError):
        return parse_instant(str(value))
    return None
