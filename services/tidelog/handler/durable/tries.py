"""A step that retries itself. Each failed try is recorded, so its policy holds across attempts."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from types import CoroutineType
from typing import Any, Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from tidelog.client.read_scope import timeout_without_waits, working
from tidelog.handler.django_connections import ending_atomic, uses_django
from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.errors import StepFailed
from tidelog.handler.durable.operations import AT_ONCE, MAX_NAME_CHARS, StrictOperation
from tidelog.handler.failure import DueTime, failure_text, verdict_on
from tidelog.handler.waits import Waiting, wait_in
from tidelog.retry import BY_POLICY, Retry, check_retry, is_last
from tidelog.values.typed.hints import return_type
from tidelog_events.instants import MAX_SECONDS, Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.replies import Grant
from tidelog_events.spellings import in_seconds
from tidelog_events.step_notes import MAX_NOTE_CHARS, OperationKind
from tidelog_events.steps import NamedWait, StepKind, StepMark, StepValue, TryName, WaitKind, WaitSpec
from tidelog_events.wire import Message, decode, encode

BoundCall: TypeAlias = Callable[[], Any]
"""The function of a step together with its arguments."""
running_step: Final[ContextVar[StepOperation | None]] = ContextVar("tidelog_strict_step", default=None)


@dataclass(frozen=True, slots=True)
class Step:
    """Pass this to `StrictContext.step` instead of a name, to give a step its own retries, timeout or cursor.

    Example:
        ```python
        async def ask_bank() -> None:
            await asyncio.sleep(60)

        @app.job("pay")
        async def pay(ctx: StrictContext) -> str:
            try:
                await ctx.step(Step("card", retry=Retry(2), timeout=5), ask_bank)
            except StepFailed:
                return "the bank is too slow"
            return "paid"

        with SyncHarness(app) as h:
            assert h.call(pay.job()) == "the bank is too slow"
        ```

    Attributes:
        name: 1 to 188 printable characters.
        retry: how often the function is tried, and with which pauses. The job's policy by default.
        timeout: seconds for each try, which then fails with `TimeoutError`. Only for async functions, since
            a thread cannot be interrupted.
        own_cursor: within the function, `ctx.cursor` and `ctx.save_cursor` use a cursor of this step instead
            of the job's. It ends when the step succeeds. All cursors of a job have 8 KiB together.

    Raises:
        TypeError, ValueError: an option is wrong.
    """

    name: str
    _: KW_ONLY
    retry: Retry | None = None
    timeout: float | timedelta | None = None
    own_cursor: bool = False

    def __post_init__(self) -> None:
        if callable(self.name):
            raise TypeError('Step takes a name, not the function. Write ctx.step(Step("name"), function)')
        if self.retry is not None and check_retry(self.retry).max_expiries is not None:
            raise ValueError("max_expiries belongs in the retry policy of the job, not in that of a step")
        if self.timeout is not None and not 0 < in_seconds(self.timeout) <= MAX_SECONDS:
            raise ValueError(f"timeout is {self.timeout}; it must be more than 0 seconds, or None")


class FailedTry(Message):
    """The record of a failed try. `retry_at` is None if no further try follows."""

    error_type: str
    message: str
    retry_at: Instant | None = None


class StepOperation(StrictOperation):
    """Tries a function until its value or its last failure is recorded.

    Attributes:
        error: the exception of the newest try that has failed in this attempt.
    """

    kind = OperationKind.STEP

    def __init__(
        self, attempt: StrictAttempt, step: Step, function: Callable[..., Any], call: BoundCall
    ) -> None:
        super().__init__(attempt, step.name, "ctx.step")
        self._step, self._call = step, call
        self._returns = self.records.type_of(self.name, return_type, function)
        self._cancellable: asyncio.Task[Any] | None = None
        self.is_async = inspect.iscoroutinefunction(function)
        self.own_cursor, attempt.last_step = step.own_cursor, step.name
        self.error: BaseException | None = None
        self._began = AT_ONCE
        # The attempt keeps this up to date. Most steps never fail, so the frequent calls test it first.
        self._tries = attempt.failure_records[self.name]
        if len(self.name) > MAX_NAME_CHARS:
            attempt.refuse(f"The name {self.name!r} of ctx.step has more than {MAX_NAME_CHARS} characters.")
        if step.timeout is not None and not self.is_async:
            attempt.refuse(
                f"The step {self.name!r} has a timeout, but its function runs in a thread, which cannot be "
                "interrupted. Use an async function, or pass the timeout to the library that it calls."
            )

    @property
    def _newest_try(self) -> StepValue | None:
        tries = (step for step in self._tries.values() if step.kind is StepKind.STEP)
        return max(tries, key=lambda step: step.origin[1] or 0, default=None)

    @property
    def _failures(self) -> int:
        """The number of failed tries. The records of the earlier ones may have been dropped."""
        return 0 if (record := self._newest_try) is None else record.origin[1] or 0

    @property
    def _last_failure(self) -> FailedTry | None:
        return None if (record := self._newest_try) is None else decode(FailedTry, record.value)

    @property
    def position(self) -> int | None:
        if self._tries and (last := self._last_failure) is not None and last.retry_at is None:
            return self.records.positions[TryName.FAILED.of(self.name, self._failures)]
        return self.records.positions.get(self.name)

    @property
    def places(self) -> int:
        return 0 if self._tries and self._failures else 1

    @property
    def marks(self) -> tuple[StepMark, ...]:
        if self.name == self.attempt.cursors.saved_by:
            return (*super().marks, StepMark.CURSOR)
        return super().marks + (StepMark.CLEARED,) * (self.name == self.attempt.cursors.cleared_by)

    @property
    def is_last_try(self) -> bool:
        """Whether a failure of the running try would be final."""
        return is_last(self._as_attempt(), self.attempt.host.now())

    @property
    def due(self) -> Instant:
        pauses = self.waits if self._tries else None
        return pauses[0].until if pauses and pauses[0].name not in self.records.steps else AT_ONCE

    @property
    def waits(self) -> list[NamedWait]:
        if (last := self._last_failure) is None or last.retry_at is None:
            return []
        name = TryName.RETRY.of(self.name, self._failures)
        return [NamedWait(kind=WaitKind.SLEEP, name=name, until=last.retry_at)]

    def result(self) -> Any:
        if self._tries and (last := self._last_failure) is not None and last.retry_at is None:
            raise StepFailed(self.name, last.error_type, last.message, self._failures)
        return self.records.value_of(self.name, StepKind.STEP, self._returns)

    def abandon(self) -> None:
        """Cancel the function if it is async. A value that it has returned is still recorded."""
        super().abandon()
        if self._cancellable is not None:
            self._cancellable.cancel()

    def _begin(self) -> None:
        running_step.set(self)
        if (emitter := self.attempt.host.emitter) is not None:
            emitter.begin(self.name)
        self._began = self.attempt.host.now()
        self.note(self._began)

    @property
    def _ran(self) -> int:
        now = self.attempt.host.now()
        return now - self._began if now > self._began else 0

    async def advance(self) -> None:
        self._begin()
        try:
            value = await self._try()
        except BaseException as error:  # noqa: BLE001  it is recorded or raised
            if not self.is_abandoned:
                await self._failed(error)
        else:
            await self._record(self.name, self._encode(value))

    def advance_blocking(self) -> None:
        """As `advance`, with a plain function in the handler's own thread."""
        self._begin()
        wait = self.attempt.host.wait_in_thread
        try:
            with ending_atomic() if uses_django() else nullcontext():
                value = self._call()
            if inspect.isawaitable(value):
                value = wait(value)
        except BaseException as error:  # noqa: BLE001  it is recorded or raised
            wait(self._failed(error))
        else:
            wait(self._record(self.name, self._encode(value)))
        finally:
            running_step.set(None)  # this runs in `self.context`, which would otherwise form a cycle with it

    async def _record(self, name: str, text: JsonBytes, error: str = "") -> None:
        if (emitter := self.attempt.host.emitter) is not None:
            (emitter.finish if name == self.name else emitter.withdraw)(self.name)
        failures = self._failures if self._tries else 0
        number = failures + 1 if failures else None
        self.note(ran=self._ran, number=number, error=error[:MAX_NOTE_CHARS] if error or failures else None)
        is_alone = self.is_alone and name == self.name
        await self.attempt.record(name, text, marks=self.marks, step=self.name, is_alone=is_alone)

    def _encode(self, value: object) -> JsonBytes:
        return self.records.encode(self.name, self._returns, value)

    def _try(self) -> Awaitable[object]:
        return working(self._run_function())

    async def _run_function(self) -> object:
        value = self._call() if self.is_async else await self.attempt.host.call_in_thread(self._call)
        if type(value) is not CoroutineType and not inspect.isawaitable(value):
            return value
        if self.is_abandoned and inspect.iscoroutine(value):
            value.close()
            raise asyncio.CancelledError
        self._cancellable = asyncio.current_task()
        try:
            if self._step.timeout is None:
                return await value
            async with timeout_without_waits(in_seconds(self._step.timeout)):
                return await value
        finally:
            self._cancellable = None

    async def _failed(self, error: BaseException) -> None:
        attempt, host = self.attempt, self.attempt.host
        is_failure = issubclass(type(error), Exception | asyncio.CancelledError)
        if host.is_stopping():  # libraries answer a cancellation with errors of their own
            attempt.end(asyncio.CancelledError("the handler should stop"))
        elif not is_failure or host.is_group_stop(error):
            attempt.end(wait_in(error) or error)
        elif (cancellation := attempt.cancellation_in(error)) is not None:
            attempt.end(cancellation)
        elif not attempt.is_aborted:  # an aborted attempt may itself have caused the error
            self.error, number = error, self._failures + 1
            retry_at, reason = self._verdict(error)
            message = failure_text(reason, host.redact).error.partition(": ")[2]
            if retry_at is None:
                attempt.room.forget_message(self.name)
            elif not attempt.room.allow_message(self.name, message):
                message = ""
            failure = FailedTry(error_type=type(reason).__name__, message=message, retry_at=retry_at)
            text = host.report_failed_try(self.name, number, error, self._ran, is_last=retry_at is None)
            name = TryName.FAILED.of(self.name, number)
            await self._record(name, JsonBytes(encode(failure)), "" if retry_at is None else text)

    def _as_attempt(self) -> Grant:
        """The running try, as if it were an attempt of a job with the step's policy."""
        grant, own = self.attempt.grant, self._step.retry
        policy = own.policy if own else grant.retry
        return replace(grant, retry=policy, attempt=self._failures + 1, returned=UNSET, expired=UNSET)

    def _verdict(self, error: BaseException) -> tuple[Instant | None, BaseException]:
        """Return the time of the next try, or None, and the exception that has decided this.

        The rules are the same as for the attempts of a job.
        """
        tried, now = self._as_attempt(), self.attempt.host.now()
        rules = self._step.retry or self.attempt.host.rules
        due, reason = verdict_on(error, tried, now, rules)
        if due is BY_POLICY:
            due = rules.due_after(error, tried, now, self.name)
        asked = UNSET if due is BY_POLICY else due
        return tried.retry.next_attempt(tried.attempt, now, tried.deadline or None, asked), reason


def waiting_for(
    attempt: StrictAttempt, operations: Collection[StrictOperation], *, all_calls: bool = False
) -> Waiting:
    """The wait for some operations. It has only as many pauses between tries as the job has room for."""
    # Several calls may wait for the same stopping child.
    waits = list({wait.name: wait for each in operations for wait in each.waits}.values())
    pauses = [wait for each in operations if isinstance(each, StepOperation) for wait in each.waits]
    if len(pauses) == len(waits) and attempt.room.is_full:
        return Waiting(WaitSpec(kind=WaitKind.SNOOZE), DueTime(at=min(pause.until for pause in pauses)))
    spare = {pause.name for pause in attempt.room.spare_pauses(pauses, len(waits))}
    return Waiting.for_all([wait for wait in waits if wait.name not in spare], all_calls=all_calls)
