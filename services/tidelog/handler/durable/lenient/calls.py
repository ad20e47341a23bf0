"""One `ctx.call` of an attempt: whether its child must be started, and what the handler gets of its end."""

from __future__ import annotations

from math import inf
from typing import Any

from tidelog.client.building.newjob import CallOptions
from tidelog.handler.durable.calls import CallTries
from tidelog.handler.durable.lenient.step_failures import StepFailure
from tidelog.handler.durable.lenient.step_gate import StepGate
from tidelog.handler.durable.step_records import StepRecords
from tidelog_events.instants import LAST_INSTANT
from tidelog_events.replies import Grant
from tidelog_events.steps import NamedWait, StepKind, StepValue, TryName, WaitKind


class Call(CallTries):
    """The state of a call, derived from the job's records. Invalid arguments raise as they do in `NewJob`.

    Attributes:
        caught: set if an earlier attempt has caught the call's failure and gone on. That failure then stays.
        obstacle: what the job must wait for first. A repair needs to know how each cancelled child has ended.
    """

    def __init__(
        self,
        name: str,
        arguments: tuple[object, object, CallOptions],
        grant: Grant,
        records: StepRecords,
        gate: StepGate,
    ) -> None:
        super().__init__(name, arguments, grant, records, gate)
        self._gate = gate
        self.caught: StepFailure | None = None
        self.obstacle: NamedWait | None = None
        if grant.stopping_call:
            self.obstacle = NamedWait(kind=WaitKind.CALL, name=grant.stopping_call, until=LAST_INSTANT)

    def meets(self, failure: StepFailure | None) -> None:
        """Take the recorded failure that the handler must meet under this name, if there is one."""
        if failure is not None and failure.stored is not None:
            self._gate.refuse(f"The name {self._name!r} is that of a step, not of a call.")
        self.caught = failure
        start = self._records.steps.get(TryName.CALL.of(self._name, self.number))
        if start and start.child and (not self.is_retried or self.failed_child(self.end)):
            self._records.check_call(self._name, start.child, self.request)

    @property
    def is_new(self) -> bool:
        """Whether the job has no record of this call."""
        return self.end is None and not self.number

    @property
    def end(self) -> StepValue | None:
        """The step with its output or its failure. None while its child has not ended."""
        steps = self._records.steps
        failure = steps.get(TryName.ENDED.of(self._name, self.number))
        return failure if failure is not None and self.caught else steps.get(self._name, failure)

    @property
    def is_retried(self) -> bool:
        """Whether the job was requeued after a failure of this call that the handler had not caught."""
        if (end := self.end) is None or end.kind is not StepKind.CALL_FAILED or self.caught:
            return False
        return self._records.positions[end.name] < (self._grant.steps_at_requeue or 0)

    @property
    def position(self) -> float:
        """The place of its turn among the steps. Infinite while it has no end.

        Calls are retried after all earlier results, since one may have lost a race. They keep the order in
        which they first began, which is that of their order keys.
        """
        positions = self._records.positions
        if self.is_retried:
            return len(self._grant.steps or ()) - 1 / (10 + positions[TryName.CALL.of(self._name, 1)])
        return inf if (end := self.end) is None else positions[end.name]

    @property
    def may_overtake(self) -> bool:
        """Whether the call has an order key, and so could overtake calls that a requeue tries again."""
        return self._options.get("order_key") is not None and bool(self._grant.steps_at_requeue)

    async def start(self) -> None:
        """Begin the next try, unless that has happened. Raises as `NewJob`."""
        if self.is_new or self.is_retried:
            self._gate.calls.add(self._name)
            await self.begin(self.end)

    def result(self) -> Any:
        """The output of the child, once it has ended. Raises `CallFailed`."""
        end = self.end
        if end is None or not end.child or end.kind is not StepKind.CALL_FAILED:
            return self._records.value_of(
                self._name if end is None else end.name, StepKind.OUTPUT, self.returns
            )
        raise self.failure(end)
