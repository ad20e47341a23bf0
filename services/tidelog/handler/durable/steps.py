"""What `StrictContext` does: it checks who asks, and hands each operation to the scheduler."""

import asyncio
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from msgspec import UNSET

from tidelog.client.building.job_options import CallOptions
from tidelog.client.building.job_request import JobRequest
from tidelog.handler.cursor import Cursor
from tidelog.handler.django_connections import connections_in_atomic
from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.branches import AnyCoroutine, Fork, RaceDecision
from tidelog.handler.durable.calls import AskedCall, CallOperation
from tidelog.handler.durable.cursors import OF_JOB
from tidelog.handler.durable.errors import CallFailed, InvalidStep, SignalTimeout, StepFailed
from tidelog.handler.durable.operations import StrictOperation, WaitOperation
from tidelog.handler.durable.repair import MetFailures
from tidelog.handler.durable.scheduler import BranchScheduler
from tidelog.handler.durable.step_port import StepHost
from tidelog.handler.durable.tries import BoundCall, Step, StepOperation, running_step, waiting_for
from tidelog.handler.durable.unawaited import Unawaited
from tidelog.handler.durable.undo import UndoOperation, undo_next
from tidelog.handler.waits import Snooze, Waiting
from tidelog_events.replies import Grant
from tidelog_events.steps import NamedWait, StepMark

OperationT = TypeVar("OperationT", bound=StrictOperation | Fork)


class StrictSteps:
    """The `StepModel` of an attempt of a durable handler."""

    def __init__(self, grant: Grant, host: StepHost, version: int) -> None:
        self._host = host
        self._attempt = StrictAttempt(grant, host, version)
        self._scheduler = BranchScheduler(self._attempt)
        self._owner: object = host.task
        """The task or thread that may use the context: that of the handler, or else of its middleware."""
        self._outer_error = sys.exception()
        """What the code around the handler is handling."""
        self._unawaited = Unawaited()
        self._bare: WeakKeyDictionary[AnyCoroutine, AskedCall | None] = WeakKeyDictionary()
        """The coroutines of single steps, waits and calls."""
        self.failures = MetFailures()
        self.warn_once, self.last_notes = host.warn_once, self._attempt.last_notes
        self.refuse, self.end_with = self._attempt.refuse, self._attempt.end_with
        self.first_version = version if grant.first_version is UNSET else grant.first_version

    # Steps, waits and calls

    def coroutine(self, method: str, name: object, begin: Callable[[], Awaitable[Any]]) -> AnyCoroutine:
        """The coroutine that an async method of the context returns. `name` is its first argument."""
        name = name.name if isinstance(name, Step) else name
        what = f"ctx.{method}({name!r}, …)" if isinstance(name, str) else f"ctx.{method}(…)"
        is_fork = method in ("gather", "race")
        if isinstance(self._owner, threading.Thread):
            other = "" if is_fork else f", or use ctx.{method}_blocking"
            self._attempt.refuse(f"A plain handler cannot await {what}. Declare it with `async def`{other}.")
        coroutine = self._unawaited.track(what, begin)
        if not is_fork:
            self._bare[coroutine] = None
        return coroutine

    async def step(self, step: str | Step, function: Callable[..., Any], call: BoundCall, /) -> Any:
        """The recorded value of a step. Raises `StepFailed`."""
        return await self._perform(self._new_step(step, function, call))

    def step_blocking(self, step: str | Step, function: Callable[..., Any], call: BoundCall, /) -> Any:
        """As `step`, in the handler's thread."""
        return self._perform_blocking(self._new_step(step, function, call))

    async def wait(self, wait: NamedWait, hint: Any = Any) -> Any:
        """The result of a wait. Raises `SignalTimeout`."""
        return await self._perform(self._new_wait(wait, hint))

    def wait_blocking(self, wait: NamedWait, hint: Any = Any) -> Any:
        """As `wait`, in the handler's thread."""
        return self._perform_blocking(self._new_wait(wait, hint))

    def call(
        self, name: str, job: JobRequest, options: CallOptions, timeout: float | timedelta | None = None
    ) -> AnyCoroutine:
        """Return a coroutine for the output of a child.

        The coroutine is remembered, so that a `gather` can recognize bare calls and wake its job only once.
        """
        asked = AskedCall(name, (job, options), timeout)
        coroutine = self.coroutine("call", name, lambda: self._perform(self._new_call(asked)))
        self._bare[coroutine] = asked
        return coroutine

    def call_blocking(
        self, name: str, job: JobRequest, options: CallOptions, timeout: float | timedelta | None = None
    ) -> Any:
        """As `call`, in the handler's thread."""
        return self._perform_blocking(self._new_call(AskedCall(name, (job, options), timeout)))

    async def on_cancel(self, name: str, job: object, options: CallOptions) -> None:
        """Record an undo."""
        await self._perform(self._new_undo(name, job, options))

    def on_cancel_blocking(self, name: str, job: object, options: CallOptions) -> None:
        """As `on_cancel`, in the handler's thread."""
        self._perform_blocking(self._new_undo(name, job, options))

    async def undo(self) -> None:
        """Stand in for the handler of a job that runs its undos."""
        await undo_next(self._attempt)

    def _new_undo(self, name: str, job: object, options: CallOptions) -> UndoOperation:
        self._admit(f"The undo {name!r}")
        if job is None and self._scheduler.current.parent is not None:
            self.refuse(
                f"The point of no return {name!r} could drop the undos of other branches. "
                "Move it before or after ctx.gather or ctx.race."
            )
        self._handle_failures()
        return self._marked(UndoOperation(self._attempt, name, job, options))

    def _new_step(self, step: str | Step, function: Callable[..., Any], call: BoundCall) -> StepOperation:
        step = step if isinstance(step, Step) else Step(step)
        self._admit(f"The step {step.name!r}", call)
        self._handle_failures()
        return self._marked(StepOperation(self._attempt, step, function, call))

    def _new_wait(self, wait: NamedWait, hint: Any) -> WaitOperation:
        self._admit(f"The wait {wait.name!r}")
        return self._marked(WaitOperation(self._attempt, wait, hint))

    def _new_call(self, asked: AskedCall) -> CallOperation:
        self._admit(f"The call {asked.name!r}")
        self._handle_failures()
        return self._marked(CallOperation(self._attempt, asked))

    def _marked(self, operation: OperationT) -> OperationT:
        operation.cause, branch = self._cause, self._scheduler.current
        if isinstance(operation, StrictOperation):
            operation.is_alone = branch.parent is None
            branch.ask_for(operation)
            self._note_opening(operation)
        return operation

    def _note_opening(self, operation: StrictOperation) -> None:
        """Note what no record will tell: when a wait or a race has begun, and what belongs to a race."""
        races = self._scheduler.current.races
        is_recorded = isinstance(operation, StepOperation | CallOperation | UndoOperation) and not races
        if not is_recorded and all(each.position is None for each in (operation, *races)):
            operation.note(self._host.now(), race=races[0].name if races else None, is_lost=False)

    @property
    def _cause(self) -> StepMark | None:
        """The mark for the exception because of which the branch is in an `except` or `finally` block."""
        error, fork = sys.exception(), self._scheduler.current.parent
        if error is None or error is self._outer_error:
            return None if fork is None else fork.cause
        if isinstance(error, StepFailed | CallFailed | SignalTimeout):
            return StepMark.FALLBACK
        return StepMark.LOST if isinstance(error, asyncio.CancelledError) else StepMark.UNDO

    async def _perform(self, operation: StrictOperation) -> Any:
        try:
            await self._scheduler.wait_for(operation)
        except asyncio.CancelledError:
            if self._attempt.ending is None:  # the branch has lost its race
                self._unawaited.excuse()
            raise
        return self._result(operation)

    def _perform_blocking(self, operation: StrictOperation) -> Any:
        attempt, name = self._attempt, operation.name
        if isinstance(self._owner, asyncio.Task):
            attempt.refuse(f"{name!r} would block the event loop. Await the method without `_blocking`.")
        if connections_in_atomic():
            attempt.refuse(
                f"The step {name!r} is within Django's `atomic`, whose rollback would not undo its record. "
                "Move the `atomic` into the function of a step."
            )
        if isinstance(operation, WaitOperation) and attempt.waves.lead:
            self._settle_blocking()
        while operation.position is None:
            attempt.check_running()
            attempt.check_replayed(f"begins {name!r}")
            if attempt.wants_replay:
                attempt.end_with(Snooze(0))
            if (due := operation.due) is None or due > self._host.now():
                operation.check_wait()
                attempt.end_with(waiting_for(attempt, [operation]))
            operation.check_begin()
            try:
                if isinstance(operation, StepOperation) and not operation.is_async:
                    operation.context.run(operation.advance_blocking)
                else:
                    self._host.wait_in_thread(operation.advance())
            except BaseException as error:  # noqa: BLE001  the handler must not take it for a failed step
                attempt.end_with(error)
        return self._result(operation)

    def _settle_blocking(self) -> None:
        try:
            self._host.wait_in_thread(self._attempt.waves.settle())
        except BaseException as error:  # noqa: BLE001  the handler must not take it for a failed step
            self._attempt.end_with(error)

    def _result(self, operation: StrictOperation) -> Any:
        try:
            return operation.result()
        except (StepFailed, CallFailed) as error:
            self._scheduler.current.failures.add(self.failures.add(operation, error))
            raise

    def _handle_failures(self) -> None:
        failures = self._scheduler.current.failures
        while failures:
            failures.pop().is_handled = True

    # Branches

    async def gather(self, coroutines: Sequence[AnyCoroutine], limit: int | None) -> list[Any]:
        """The results of all branches."""
        with self._owning("ctx.gather", coroutines):
            if limit is not None and (type(limit) is not int or limit < 1):
                self._attempt.refuse(f"The limit of ctx.gather is {limit!r}; it must be 1 or more, or None.")
            fork = self._marked(Fork(self._scheduler.current, coroutines, limit))
            if len(calls := list(filter(None, map(self._bare.get, coroutines)))) == len(coroutines):
                fork.calls = dict(zip(fork.branches, calls, strict=True))
            await self._join(fork)
            return [branch.value for branch in fork.branches]

    async def race(self, name: str, coroutines: Mapping[str, AnyCoroutine]) -> tuple[str, Any]:
        """The label and the result of the branch that ends first."""
        with self._owning(f"The race {name!r}", branches := list(coroutines.values())):
            if not branches:
                self._attempt.refuse(f"The race {name!r} has no branch. Pass each as a keyword argument.")
            self._handle_failures()
            fork = self._marked(Fork(self._scheduler.current, branches))
            for branch in fork.branches:
                branch.is_bare = branch.coroutine in self._bare
            fork.race = race = self._marked(RaceDecision(self._attempt, name, list(coroutines), fork))
            await self._join(fork)
            return race.result()["winner"], fork.winner and fork.winner.value

    @contextmanager
    def _owning(self, what: str, coroutines: Sequence[AnyCoroutine]) -> Iterator[None]:
        """Check the branches of a fork, and close those that never start."""
        try:
            self._admit(what)
            if not all(map(inspect.iscoroutine, coroutines)) or len(set(coroutines)) < len(coroutines):
                self._attempt.refuse(
                    f"{what} takes a new coroutine for each branch, such as ctx.step(…) without `await`. "
                    "It takes no task, and a list needs a `*`."
                )
            yield
        finally:
            for each in filter(inspect.iscoroutine, coroutines):
                if inspect.getcoroutinestate(each) == inspect.CORO_CREATED:
                    self._unawaited.excuse()
                with suppress(Exception, asyncio.CancelledError):  # only after a broken rule
                    each.close()

    async def _join(self, fork: Fork) -> None:
        """Wait for a fork, and raise its first error. The cancellation of a loser is not an error."""
        await self._scheduler.wait_for(fork)
        for branch in fork.branches:  # none runs again, and a reference cycle would keep the whole attempt
            branch.parent = None
        errors = [each.error for each in fork.ended if each.error is not None]
        if fork.is_cancelled or fork.winner is not None:
            errors = [each for each in errors if not isinstance(each, asyncio.CancelledError)]
        if errors:
            self.failures.join(errors)
            raise errors[0]
        if fork.is_cancelled or (fork.winner is not None and fork.winner.error is not None):
            raise asyncio.CancelledError("the branch has lost its race")

    # The rules

    def _admit(self, what: str, call: BoundCall | None = None) -> None:
        self.refuse_in_step(what)
        self._attempt.check_running()
        if _caller() is not (owner := self._owner):
            error = InvalidStep(
                f"{what} was begun in another task or thread than the handler's. Use ctx.gather or ctx.race "
                "instead of asyncio's tasks, `gather` and `wait_for`, and instead of threads."
            )
            ending = self._attempt.end(error)
            if isinstance(owner, asyncio.Task):  # the handler might wait forever for the refused task
                owner.get_loop().call_soon_threadsafe(owner.cancel)
            raise ending
        if self._unawaited.dropped and not self._cause:  # an exception may have come before the `await`
            self._refuse_unawaited(self._unawaited.dropped[0])
        self._follow_path(what, call)

    def _refuse_unawaited(self, what: str) -> None:
        self.refuse(
            f"The handler has never awaited {what}. Add `await`, or pass it to ctx.gather or ctx.race."
        )

    def _follow_path(self, what: str, call: BoundCall | None = None) -> None:
        if self._host.on_path is not None and (difference := self._host.on_path(what, call)) is not None:
            self._attempt.refuse(difference)

    def refuse_in_step(self, what: str) -> None:
        """Dead-letter the job if the caller is within a step."""
        if (step := self.running_step) is not None:
            self._attempt.refuse(
                f"{what} cannot be used in the step {step.name!r}, since a later attempt would skip it."
            )

    @property
    def running_step(self) -> StepOperation | None:
        """The step whose function is asking."""
        step = running_step.get()
        return step if step is not None and step.attempt is self._attempt else None

    @property
    def cursor(self) -> Cursor:
        """The cursor that the caller reads."""
        step, cursors = self.running_step, self._attempt.cursors
        if step is not None and step.own_cursor:
            return cursors.of(step.name)
        self._check_cursor(step, "reads")
        return cursors.of(OF_JOB)

    def _check_cursor(self, step: StepOperation | None, does: str) -> None:
        if step is not None and (other := self._attempt.cursors.saved_by) not in (None, step.name):
            self.refuse(
                f"The step {step.name!r} {does} the cursor that the step {other!r} has saved. Give each step "
                f"its own cursor, as in Step({step.name!r}, own_cursor=True)."
            )

    def save_cursor(self, value: object) -> None:
        """Replace the caller's cursor. Raises `ValueError`."""
        step, cursors = self.running_step, self._attempt.cursors
        if step is not None and step.own_cursor:
            cursors.save(step.name, value)
        else:
            if cursors.saved_by in self._attempt.room.claims:  # that step still runs, and may have to resume
                self._check_cursor(step, "replaces")
            cursors.save(OF_JOB, value)
            name = None if step is None else step.name
            cursors.saved_by, cursors.cleared_by = (None, name) if value is None else (name, None)

    # The beginning and the end

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        """Surrounds the call of the handler, in its own task or thread."""
        before, self._owner, self._outer_error = self._owner, _caller(), sys.exception()
        try:
            yield
        except asyncio.CancelledError as error:  # middleware gets the reason
            raise self._attempt.ending or error from None
        finally:
            self._owner = before

    async def finish(self, error: BaseException | None) -> None:
        """The handler has returned or raised `error`. Raises the ending, if there is one."""
        if self._must_settle(error):
            await self._attempt.waves.settle()
        if places := self._places_of_wait():
            await self._attempt.make_room(places)
        self._finish(error)

    def finish_blocking(self, error: BaseException | None) -> None:
        """As `finish`, in the handler's thread."""
        if self._must_settle(error):
            self._settle_blocking()
        if places := self._places_of_wait():
            self._host.wait_in_thread(self._attempt.make_room(places))
        self._finish(error)

    def release(self) -> None:
        """Break the reference cycles of an attempt whose outcome is decided."""
        self._host.release()
        ending = self._attempt.ending
        if isinstance(ending, Waiting) and not isinstance(ending, Snooze):  # that one is the application's
            ending.__traceback__ = None

    def _must_settle(self, error: BaseException | None) -> bool:
        """A job that may run again needs all of its records. A stopped handler leaves them to the log."""
        has_succeeded = error is None and self._attempt.ending is None
        return bool(self._attempt.waves.lead) and not (has_succeeded or self._host.is_stopping())

    def _places_of_wait(self) -> int:
        """The places that the attempt's wait takes, if records must be dropped for it. Otherwise 0."""
        ending = self._attempt.ending
        places = 1 + len(ending.wait.others or ()) if isinstance(ending, Waiting) else 0
        return places if places and self._attempt.room.drops(places=places) else 0

    def _finish(self, error: BaseException | None) -> None:
        attempt, self._owner = self._attempt, None
        attempt.cursors.settle()
        self.failures.attach_causes()
        unawaited = self._unawaited.close()
        attempt.check_snooze(error)
        if attempt.ending is not None:
            raise attempt.ending
        if error is not None and attempt.cancellation_in(error) is not None:
            attempt.check_old_pauses()
        if error is None:
            if attempt.interrupted is not None:  # a handler that was stopped has not done its steps
                attempt.check_running()
            self._follow_path("The end of the handler")
            attempt.check_complete()
            if unawaited:
                self._refuse_unawaited(unawaited[0])
            if attempt.wants_replay:
                attempt.end_with(Snooze(0))


def _caller() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.current_thread()
