"""Compares the steps of each call with the events of its children.

The two sides may be in different partitions, whose events are read in any order. So a call is checked only
when its caller is forgotten, or at the end.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

import orjson
from tests.torture.undos import begins_undos

from tidelog_events.identity import JobId
from tidelog_events.steps import CALL_NAME
from tidelog_events.transitions import (
    Cancelled,
    Enqueued,
    JobEvent,
    JobTransition,
    PurgeRequested,
    StepRecorded,
    Succeeded,
)


@dataclass(slots=True)
class _AuditedCall:
    """All tries of one call.

    Attributes:
        begun, created: how often each child was named by a beginning, and enqueued.
        ends: the children's states, each with the output of a success.
        results: the steps with which the caller has recorded ends.
        undoing: the children that have begun their undos. A failed undo is no end for the caller.
    """

    begun: Counter[JobId] = field(default_factory=Counter)
    created: Counter[JobId] = field(default_factory=Counter)
    ends: set[tuple[JobId, str, bytes | None]] = field(default_factory=set)
    results: list[tuple[JobId, StepRecorded]] = field(default_factory=list)
    undoing: set[JobId] = field(default_factory=set)

    def follow_child(self, event: JobEvent) -> None:
        if begins_undos(event):
            self.undoing.add(event.job_id)
        endings = Cancelled | PurgeRequested if event.job_id in self.undoing else JobTransition
        if isinstance(event, endings) and event.state.is_terminal:
            output = bytes(event.output) if isinstance(event, Succeeded) else None
            self.ends.add((event.job_id, event.state.value, output))

    def check(self) -> Iterator[str]:
        for child_id in self.created - self.begun:
            yield f"its child {child_id} was created {'twice' if self.begun[child_id] else 'without a call'}"
        for child_id, step in self.results:
            if not self.begun[child_id]:
                yield f"it has ended with {child_id}, which is not its child"
            elif step.kind == "Output":
                outputs = {end[2] for end in self.ends if end[:2] == (child_id, "Succeeded")}
                if outputs and step.name.startswith("undo:"):
                    outputs = {b"null"}  # that of an undo is not recorded
                if bytes(step.value) not in outputs:
                    yield f"it has an output that {child_id} did not return"
            elif (state := orjson.loads(bytes(step.value)).get("state")) is not None and not any(
                end[:2] == (child_id, state) for end in self.ends
            ):
                yield f"it has failed, but {child_id} was never {state}"


class CallAudit:
    """Follows the events of callers and children."""

    def __init__(self) -> None:
        self._calls: defaultdict[JobId, dict[str, _AuditedCall]] = defaultdict(dict)
        self._of_child: dict[JobId, _AuditedCall] = {}

    def take(self, event: JobEvent) -> None:
        """Note the next event of a job."""
        if isinstance(event, Enqueued):
            self._of_child.pop(event.job_id, None)  # a purge may have freed the id
            if event.caller is not None:
                call = self._of_child[event.job_id] = self._call(event.caller.job_id, event.caller.name)
                call.created[event.job_id] += 1
                call.undoing.discard(event.job_id)
        elif isinstance(event, StepRecorded) and event.child:
            call = self._call(event.job_id, call_of(event))
            if event.kind == "Call":
                call.begun[event.child.job_id] += 1
            else:
                call.results.append((event.child.job_id, event))
        if event.job_id in self._of_child:
            self._of_child[event.job_id].follow_child(event)

    def forget(self, job_id: JobId) -> Iterator[str]:
        """Check the calls of a job that was purged long ago."""
        self._of_child.pop(job_id, None)
        for name, call in self._calls.pop(job_id, {}).items():
            yield from (f"{job_id}, call {name}: {problem}" for problem in call.check())

    def finish(self) -> Iterator[str]:
        """Check all other calls. The log has ended."""
        for job_id in list(self._calls):
            yield from self.forget(job_id)

    def _call(self, job_id: JobId, name: str) -> _AuditedCall:
        return self._calls[job_id].setdefault(name, _AuditedCall())


def call_of(step: StepRecorded) -> str:
    """The name of the call to which a step with a child belongs."""
    parts = None if step.kind == "Output" else CALL_NAME.fullmatch(step.name)
    return step.name if parts is None else parts["step"]
