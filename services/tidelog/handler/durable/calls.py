"""The tries of one `ctx.call`: how each begins, and what its failure means for the handler."""

from __future__ import annotations

from tidelog.client.building.newjob import CallOptions, NewJob, for_store, request_of
from tidelog.client.invalid import shown
from tidelog.handler.durable.errors import CallFailed
from tidelog.handler.durable.step_port import StepOwner
from tidelog.handler.durable.step_records import StepRecords
from tidelog.values.typed.hints import value_type
from tidelog_events.bounds import MAX_CALL_NAME_CHARS
from tidelog_events.calls import CallFailure, Child
from tidelog_events.causes import lost_call
from tidelog_events.instants import LAST_INSTANT
from tidelog_events.replies import Grant
from tidelog_events.steps import NamedWait, StepValue, TryName, WaitKind, last_try
from tidelog_events.wire import decode


class CallTries:
    """Checks the arguments of a call, and begins its tries. Invalid arguments raise as in `NewJob`."""

    def __init__(
        self,
        name: str,
        arguments: tuple[object, object, CallOptions],
        grant: Grant,
        records: StepRecords,
        owner: StepOwner,
        max_name_chars: int = MAX_CALL_NAME_CHARS,
    ) -> None:
        job, payload, self._options = arguments
        self.request = request_of(*for_store(job, payload, records.codec.large))
        self._name, self._grant, self._records, self._owner = name, grant, records, owner
        if len(name) > max_name_chars:
            owner.refuse(f"The name {shown(name)} of ctx.call has more than {max_name_chars} characters.")
        if unknown := self._options.keys() - CallOptions.__optional_keys__:
            owner.refuse(f"{min(unknown)!r} is not an option of ctx.call.")
        if self.request.returns is ...:
            owner.refuse(f"The job of the call {name!r} is a copy, which has lost the type of its output.")
        self.returns = records.type_of(name, value_type, self.request.returns)
        self.wait = NamedWait(kind=WaitKind.CALL, name=name, until=LAST_INSTANT)

    @property
    def number(self) -> int:
        """The number of the newest try. 0 if none has begun."""
        return last_try(self._name, self._records.steps)

    def failed_child(self, end: StepValue | None) -> Child | None:
        """Return the child of a failed try, if the next try can requeue it.

        That requires that the child was created, and that the call still names the same job type.
        """
        if end is None or not end.child or decode(CallFailure, end.value).state is None:
            return None
        return end.child if end.child.wire_name == self.request.wire_name else None

    async def begin(self, end: StepValue | None) -> None:
        """Begin the next try. `end` is the failure of the previous try, or None for the first try."""
        name = TryName.CALL.of(self._name, self.number + 1)
        await self._records.begin_call(name, self.child(end), self.request)

    def child(self, end: StepValue | None) -> NewJob:
        """Build the child for the try that follows the failure `end`, or for the first try."""
        options = self._options.copy()
        if last := self.failed_child(end):
            options["queue"], _, options["key"] = last.job_id.partition("/")  # it is requeued with its steps
        job = NewJob(self.request, **options)
        if job.command().trace_context is None and self._grant.trace_context is not None:  # no span is open
            job = NewJob(self.request, **options | {"trace_context": self._grant.trace_context})
        return job

    def failure(self, end: StepValue) -> CallFailed:
        """The exception for a step of the kind `CallFailed`. A lost result dead-letters the job instead."""
        assert end.child  # noqa: S101  every step of a call has it
        failure, child_id = decode(CallFailure, end.value), end.child.job_id
        if failure.lost:  # an `except` would take it for a child that has done nothing
            cause = failure.cause or "the steps of this job have no room for its output"
            self._owner.refuse(lost_call(self._name, child_id, cause))
        return CallFailed(self._name, child_id, failure.state, failure.cause)
