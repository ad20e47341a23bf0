"""`ctx.on_cancel`: records an undo, and runs the undos of a cancelled job (docs/how-to/undo.md)."""

from typing import Any, Final, NoReturn

from msgspec.structs import replace

from tidelog.client.building.job_options import CallOptions
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog.client.invalid import NeedsEncryption, shown
from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.calls import CallTries
from tidelog.handler.durable.operations import StrictOperation
from tidelog.handler.failure import CancelJob
from tidelog.handler.waits import Waiting
from tidelog_events.bounds import MAX_CALL_DEPTH
from tidelog_events.identity import QueueName
from tidelog_events.instants import LAST_INSTANT
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.options import OptionTrait, options_with
from tidelog_events.retry import RetryPolicy
from tidelog_events.step_notes import OperationKind
from tidelog_events.steps import NamedWait, StepKind, StepMark, StepValue, TryName, WaitKind
from tidelog_events.undos import MAX_UNDO_NAME_CHARS, ON_CANCEL, Undos
from tidelog_events.wire import NO_TAGS, Message, Tags, decode, encode


class RecordedUndo(Message, omit_defaults=True):
    """The value of an undo's step. `tags` are those of its type and of the enqueue hooks."""

    wire_name: str
    queue: QueueName
    payload: JsonBytes
    retry: RetryPolicy
    tags: Tags = NO_TAGS
    options: dict[str, str | int | bool] | None = None


_KEPT_OPTIONS: Final = options_with(OptionTrait.IN_UNDOS)


class UndoOperation(StrictOperation):
    """Records an undo. What would keep it from running is refused now, before the work that it undoes."""

    kind = OperationKind.STEP

    def __init__(self, attempt: StrictAttempt, name: object, job: object, options: CallOptions) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= MAX_UNDO_NAME_CHARS:
            wanted = f"a name of 1 to {MAX_UNDO_NAME_CHARS} characters"
            attempt.refuse(f"ctx.on_cancel takes {wanted}, not {shown(str(name))}.")
        super().__init__(attempt, ON_CANCEL + name, "ctx.on_cancel")
        self._value = NULL if job is None else self._describe(job, options)

    def _describe(self, job: object, options: CallOptions) -> JsonBytes:
        attempt = self.attempt
        if not isinstance(job, JobRequest):
            attempt.refuse(f"{self.name!r} needs the result of handler.job(...), not a {type(job).__name__}.")
        if attempt.grant.caller and attempt.grant.caller.depth >= MAX_CALL_DEPTH:
            attempt.refuse(f"{self.name!r} could not run: calls are nested {MAX_CALL_DEPTH} deep already.")
        child = NewJob(job, **options)
        if child.needs_encryption and not self.records.codec.is_encrypted:
            raise NeedsEncryption(child.job_id)
        new = child.command()
        kept: dict[str, Any] = {name: job.options[name] for name in _KEPT_OPTIONS if name in job.options}
        grant = attempt.grant
        held = [(grant.queue, grant.order_key), *(grant.caller.order_keys if grant.caller else ())]
        if "order_key" in kept and (job.queue, kept["order_key"]) in held:  # it runs in the holder's turn
            del kept["order_key"]
        undo = RecordedUndo(
            wire_name=job.wire_name,
            queue=job.queue,
            payload=new.payload,
            retry=job.retry,
            tags=new.tags,
            options=kept or None,
        )
        return JsonBytes(encode(undo))

    def check_begin(self) -> None:
        """Undos count in the order of their records, so none may be added to a job's past."""
        past = self.attempt.past
        opposite = StepMark.ON_CANCEL if self._value == NULL else StepMark.NO_RETURN
        crossed = [name for name, step in past.unmet.items() if opposite in (step.marks or ())]
        if not past.required and (unmet := past.unmet_from() or crossed):  # even after `--retry-failed`
            is_optional_undo = self._value == NULL and not past.unmet_from()
            advice = (
                "If the retry has left the path of that undo, take back its work yourself, and name it in "
                "`removed_steps` only until this job has ended, since that lets other jobs pass too. "
                "Otherwise, keep"
                if is_optional_undo
                else "Keep"
            )
            self.attempt.refuse(
                f"The handler records {self.name!r} without having met the step {unmet[0]!r}. {advice} "
                "the old path for such jobs, by their `ctx.first_version` or `ctx.job_id`. Then deploy "
                "and requeue. Or cancel this job, if it has pending undos."
            )
        super().check_begin()

    async def advance(self) -> None:
        mark = StepMark.NO_RETURN if self._value == NULL else StepMark.ON_CANCEL
        is_alone = self.is_alone and mark is StepMark.ON_CANCEL  # a cancellation may precede the other
        await self.attempt.record(self.name, self._value, marks=(mark,), is_alone=is_alone)

    def result(self) -> None:
        if not Undos.of([self.records.steps[self.name]]).pinned:
            self.attempt.refuse(f"The name {self.name!r} is that of a step or a signal, not of an undo.")


def needed_to_undo(step: StepValue) -> StepValue:
    """Blank a value that the undos do not need. It may be large, or its key may be gone."""
    is_needed = step.kind is StepKind.CALL_FAILED or StepMark.ON_CANCEL in (step.marks or ())
    return step if is_needed else replace(step, value=NULL)


async def undo_next(attempt: StrictAttempt) -> NoReturn:
    """One attempt of a cancelled job: wait for a child, or begin the next undo, or end the job."""
    records, grant = attempt.records, attempt.grant
    for step in reversed(records.steps.values()):
        name, number = step.origin
        ends = name, TryName.ENDED.of(name, number or 0)
        if step.kind is StepKind.CALL and records.steps.keys().isdisjoint(ends):
            raise Waiting.for_all([NamedWait(kind=WaitKind.CALL, name=name, until=LAST_INSTANT)])
    if not (undos := Undos.of(records.steps.values())).pending:
        raise CancelJob  # the engine knows the cause
    undo = decode(RecordedUndo, records.codec.read(records.steps[ON_CANCEL + undos.pending[0]]))
    settings = None if records.codec.large is None else records.codec.large.settings
    inherited = {} if grant.concurrency_key is None else {"concurrency_key": grant.concurrency_key}
    job = JobRequest(
        undo.wire_name,
        undo.payload,
        undo.queue,
        undo.retry,
        store_settings=lambda: settings,
        options={**inherited, **(undo.options or {})},
    )
    name = undos.call_name(undos.pending[0])
    tries = CallTries(name, (job, {"tags": undo.tags}), attempt)
    end = records.steps.get(TryName.ENDED.of(name, tries.number))
    if end is not None and records.positions[end.name] >= (grant.steps_at_requeue or 0):
        raise tries.failure(end)
    await tries.begin(end)
    raise Waiting.for_all([tries.wait])
