"""Checks the rule of docs/how-to/undo.md in the events of one job.

A job that has recorded undos becomes Cancelled only after they have succeeded, newest first and after its
open and failed children have ended, and its handler never runs again. `CallAudit` checks that the recorded
ends of the children and the undos are true. Nothing here uses the product's code for undos.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

import orjson

from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.transitions import Cancelled, JobEvent, LeaseExpired, Requeued, StepRecorded, StepsDropped


def begins_undos(event: JobEvent) -> bool:
    """Whether it is the engine's step `cancelled`."""
    return isinstance(event, StepRecorded) and "cancelled" in (event.marks or ())


def is_on_cancel(event: JobEvent) -> bool:
    """Whether it records an undo or a point of no return."""
    return isinstance(event, StepRecorded) and event.name.startswith("on-cancel:")


def owed_undos(steps: Iterable[StepRecorded]) -> list[str]:
    """The calls that must still succeed before a job with these steps is Cancelled, in their order."""
    owed: list[str] = []
    for step in steps:
        if is_on_cancel(step):
            owed = [] if "no_return" in step.marks else [step.name.replace("on-cancel:", "undo:", 1), *owed]
        elif step.kind == "Output" and step.name in owed:
            owed.remove(step.name)
    return owed


def unfinished_calls(steps: Iterable[StepRecorded]) -> list[StepRecorded]:
    """The beginnings of the calls whose children a job gives up when it undoes."""
    begun: list[StepRecorded] = []
    for step in steps:
        if "no_return" in (step.marks or ()):
            begun = []
        elif step.kind == "Output":
            begun = [each for each in begun if each.child != step.child]
        elif step.kind == "Call" and ":undo:" not in step.name:
            begun.append(step)
    return begun


def check_undos(events: Sequence[JobEvent], handled_leases: Iterable[int] = ()) -> Iterator[str]:
    """Find what breaks the rule. `handled_leases` are those in which the job's handler was called."""
    steps: list[StepRecorded] = []
    cancellation = None
    for event in events:
        problems = _going_forward(event, steps) if cancellation is None else _undoing(event, steps)
        yield from (f"{event.job_id}, at {event.partition}:{event.sequence}, {each}" for each in problems)
        if isinstance(event, StepRecorded):
            steps.append(event)
            cancellation = cancellation or (event if begins_undos(event) else None)
        elif isinstance(event, Requeued | StepsDropped):
            kept = enumerate(steps[: getattr(event, "kept_steps", None)])
            before, steps = steps, [step for position, step in kept if position not in event.dropped_steps]
            for step in before:
                if step not in steps and (cancellation or is_on_cancel(step)):
                    yield f"{event.job_id} has lost the record {step.name}"
        elif isinstance(event, Cancelled) and cancellation:
            if event.terminal_cause != orjson.loads(bytes(cancellation.value)):
                yield f"{event.job_id} was not Cancelled with its original cause"
            if any(isinstance(later, Requeued) and later.sequence > event.sequence for later in events):
                yield f"{event.job_id} was requeued after it had undone its work"
    if cancellation and any(lease > cancellation.sequence for lease in handled_leases):
        yield f"{cancellation.job_id} ran its handler again after it was cancelled"


def _going_forward(event: JobEvent, steps: Sequence[StepRecorded]) -> Iterator[str]:
    if isinstance(event, Cancelled) and (owed := owed_undos(steps)):
        yield f"was Cancelled without {owed}"
    if begins_undos(event) and event.state is JobState.LEASED:
        yield "began its undos while its handler ran"
    if begins_undos(event) and not owed_undos(steps):
        yield "began its undos, but has none"
    if isinstance(event, StepRecorded) and ":undo:" in event.name:
        yield f"recorded {event.name}, but was not cancelled"


def _undoing(event: JobEvent, steps: Sequence[StepRecorded]) -> Iterator[str]:
    owed, is_call = owed_undos(steps), getattr(event, "kind", None) == "Call" and event.worker_id is not None
    if (is_call or isinstance(event, Cancelled)) and (calls := _open_calls(steps)):
        yield f"went on before {calls} had ended"
    if is_call and (calls := _failed_calls(steps)):
        yield f"went on without waiting for the failed children of {calls}"
    if is_call and [event.name.partition(":")[2]] != owed[:1]:
        yield f"began {event.name}, but the newest undo is {owed[:1]}"
    if isinstance(event, Cancelled) and owed:
        yield f"was Cancelled without {owed}"
    if event.state is JobState.SUCCEEDED or (isinstance(event, StepRecorded) and not event.child):
        yield "went forward after it was cancelled"
    if isinstance(event, LeaseExpired) and event.state in REQUEUEABLE_STATES:
        yield "gave up its undos because a lease expired"


def _open_calls(steps: Sequence[StepRecorded]) -> list[str]:
    names = {step.name for step in steps}
    begun = (step.name for step in steps if step.kind == "Call")
    return [n for n in begun if names.isdisjoint([n.partition(":")[2], n.replace("call#", "ended#", 1)])]


def _failed_calls(steps: Sequence[StepRecorded]) -> list[str]:
    """The calls whose last try had left a dead letter when the undos began."""
    last = {step.name.partition(":")[2]: step.name for step in unfinished_calls(steps)}
    failures = (
        step for step in takewhile(lambda step: not begins_undos(step), steps) if step.kind == "CallFailed"
    )
    dead = {
        step.name for step in failures if orjson.loads(bytes(step.value)).get("state") in REQUEUEABLE_STATES
    }
    return [name for name, begun in last.items() if begun.replace("call#", "ended#", 1) in dead]
