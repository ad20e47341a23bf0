"""One `ctx.call` of an attempt: whether its child must be started, and what the handler gets of its end."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from tidelog.client.building.newjob import CallOptions, NewJob, request_of
from tidelog.client.invalid import shown
from tidelog.client.values import value_type
from tidelog.handler.step_failures import StepFailure
from tidelog.handler.step_gate import StepGate
from tidelog.handler.step_records import StepRecords
from tidelog.handler.waits import CallFailed
from tidelog_events.bounds import MAX_CALL_NAME_CHARS
from tidelog_events.calls import CALL_NAME, CallFailure, failure_name, last_try, start_name
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.instants import LAST_INSTANT
from tidelog_events.replies import Grant
from tidelog_events.states import JobState
from tidelog_events.steps import NamedWait, StepKind, StepValue, WaitKind
from tidelog_events.wire import decode


class Call:
    """A call, as the steps of its job show it. Raises as `NewJob` if the arguments are no job.

    Attributes:
        caught: set if an earlier attempt has caught the call's failure and gone on. That failure then stays.
    """

    def __init__(
        self,
        name: str,
        arguments: tuple[object, object, CallOptions],
        grant: Grant,
        records: StepRecords,
        gate: StepGate,
    ) -> None:
        job, payload, self._options = arguments
        self._request = request_of(job, payload)
        self._name, self._grant, self._records, self._gate = name, grant, records, gate
        if len(name) > MAX_CALL_NAME_CHARS:
            gate.refuse(f"The name {shown(name)} of ctx.call has more than {MAX_CALL_NAME_CHARS} characters.")
        if unknown := self._options.keys() - CallOptions.__optional_keys__:
            gate.refuse(f"{min(unknown)!r} is not an option of ctx.call.")
        if self._request.returns is ...:
            gate.refuse(f"The job of the call {name!r} is a copy, which has lost the type of its output.")
        self._returns = records.type_of(name, value_type, self._request.returns)
        self.wait = NamedWait(kind=WaitKind.CALL, name=name, until=LAST_INSTANT)
        self.caught: StepFailure | None = None

    def meets(self, failure: StepFailure | None) -> None:
        """Take the recorded failure that the handler must meet under this name, if there is one."""
        if failure is not None and failure.stored is not None:
            self._gate.refuse(f"The name {self._name!r} is that of a step, not of a call.")
        self.caught = failure

    @property
    def is_new(self) -> bool:
        """Whether the job has recorded nothing of it."""
        return self.end is None and not self._number

    @property
    def end(self) -> StepValue | None:
        """The step with its output or its failure. None while its child has not ended."""
        steps = self._records.steps
        failure = steps.get(failure_name(self._name, self._number))
        return failure if failure is not None and self.caught else steps.get(self._name, failure)

    @property
    def is_retried(self) -> bool:
        """Whether it has failed, the handler has not dealt with that, and the job was requeued since."""
        if (end := self.end) is None or end.kind is not StepKind.CALL_FAILED or self.caught:
            return False
        return self._is_abandoned or self._records.positions[end.name] < (self._grant.steps_at_requeue or 0)

    @property
    def rejoins_line(self) -> bool:
        """Whether its child has lost its place under an order key because of this job, which goes on now."""
        return self._options.get("order_key") is not None and self.is_retried and self._is_abandoned

    @property
    def _is_abandoned(self) -> bool:
        """Whether the failed child was cancelled because of this job. It may stop only after the requeue."""
        failure = CallFailure() if self.end is None else decode(CallFailure, self.end.value)
        is_cancelled = failure.state is JobState.CANCELLED  # any other cause is a worker's text
        return is_cancelled and CancelCause.parse(failure.cause).kind is CancelKind.CALLER_ENDED

    @property
    def _number(self) -> int:
        return last_try(self._name, self._records.steps)

    async def start(self) -> None:
        """Begin the next try, unless that has happened. Raises as `NewJob`."""
        if not (self.is_new or self.is_retried):
            return
        if self.rejoins_line and (first := _first_open_call(self._grant, self._name)) != self._name:
            # That child was cancelled with this one and is still stopping. It may come first in the line.
            self._gate.suspend_for(replace(self.wait, name=first))
        options, end = self._options.copy(), self.end
        last = end.child if end is not None and decode(CallFailure, end.value).state is not None else None
        if last and last.wire_name == self._request.wire_name:
            options["queue"], _, options["key"] = last.job_id.partition("/")  # it is requeued with its steps
        job = NewJob(self._request, **options)
        if job.command().trace_context is None and self._grant.trace_context is not None:  # no span is open
            job = NewJob(self._request, **options | {"trace_context": self._grant.trace_context})
        await self._records.begin_call(self._name, start_name(self._name, self._number + 1), job)

    def result(self) -> Any:
        """The output of the child, once it has ended. Raises `CallFailed`."""
        end = self.end
        if end is None or not end.child or end.kind is not StepKind.CALL_FAILED:
            return self._records.value_of(
                self._name if end is None else end.name, StepKind.OUTPUT, self._returns
            )
        failure = decode(CallFailure, end.value)
        error = CallFailed(self._name, end.child.job_id, failure.state, failure.cause)
        if failure.lost:  # an `except` would take it for a child that has done nothing
            cause = failure.cause or "the steps of this job have no room for its output"
            self._gate.refuse(
                f"The call {self._name!r} gets no result from {error.job_id}: {cause.rstrip('.')}."
            )
        raise error


def _first_open_call(grant: Grant, own: str) -> str:
    """Of the calls that were open at the grant and the `own` one, that whose newest try began first."""
    calls: dict[str, None] = {}
    for step in grant.steps or ():
        name = parts["step"] if (parts := CALL_NAME.fullmatch(step.name)) else step.name
        if name != own or step.kind is StepKind.CALL:
            calls.pop(name, None)
        if step.kind is StepKind.CALL:
            calls[name] = None
    return next(iter(calls), own)
