"""The steps, the waits and the cursor of one attempt (contract section 8, Steps and waits).

Guarantees:

- A function that has returned is recorded before its step ends, also if the handler is cancelled meanwhile.
- A wait or a broken rule sets the attempt's *ending*, which the worker reports whatever the handler catches.
  From then on no step starts, and the attempt ends when the running ones have.

Steps may run in several tasks and threads at once. Values are plain here, and encrypted as they leave.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NoReturn, Protocol, Self, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from tidelog.client.invalid import shown
from tidelog.client.values import PlainJson, UnfitValue, ValueType, return_hint, value_type
from tidelog.handler.failure import DueTime, GiveUp
from tidelog.handler.waits import SignalTimeout, Waiting
from tidelog_events.bounds import MAX_CURSOR_BYTES, MAX_STEP_BYTES, MAX_STEPS
from tidelog_events.errors import TidelogError
from tidelog_events.fields import InvalidValue
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.replies import Grant, Result, StepReply
from tidelog_events.spellings import in_seconds
from tidelog_events.steps import STEP_NAME, StepKind, StepValue, WaitKind, WaitSpec

T = TypeVar("T")

ReadCursor: TypeAlias = Callable[[], JsonBytes]
"""Returns the newest cursor of an attempt."""

FEWER_STEPS: Final = "Store large values elsewhere, and use `ctx.save_cursor` in loops instead of many steps."
_PLAIN: Final = PlainJson()
_enclosing_step: Final[ContextVar[tuple[Steps, str] | None]] = ContextVar("tidelog_step", default=None)
_return_types: Final[WeakKeyDictionary[Callable[..., Any], ValueType]] = WeakKeyDictionary()


class InvalidStep(GiveUp):
    """A handler has broken a rule of steps. The job is dead-lettered, even if this is caught."""

    __module__ = "tidelog"


class StepChanged(TidelogError):
    """A recorded value does not fit the handler's type. The job is returned, even if this is caught."""


class StepHost(Protocol):
    """What the worker does for the steps of an attempt."""

    def raise_if_cancelled(self) -> None:
        """As `JobContext.raise_if_cancelled`."""

    async def record(self, name: str, value: JsonBytes) -> StepReply:
        """Send `record_step` until an engine replies. Raises `CancelledError` if the attempt is over."""

    def call_in_thread(self, function: Callable[[], T]) -> asyncio.Future[T | None]:
        """Start a plain function in a thread, with the caller's context variables."""

    def wait_in_thread(self, awaitable: Awaitable[T]) -> T:
        """Run an awaitable on the event loop of the async handlers, from a handler's thread."""

    @property
    def cursor_saved(self) -> Callable[[ReadCursor], None]:
        """Announces a new cursor. No other call follows until its argument is called."""


class StepCipher(Protocol):
    """The encryption of an attempt. It has decrypted the grant."""

    def encrypt(self, field: str, plain: bytes) -> JsonBytes:
        """The envelope of a value of the job."""

    def capacity(self, envelope_bytes: int) -> int:
        """The size of the largest value whose envelope has at most so many bytes."""

    async def decrypt_step(self, step: StepValue) -> StepValue:
        """A step with its plain value. Raises `TidelogError`."""


class _DeferredCancellation:
    """Holds back a cancellation of the current task in its methods, and raises it at the block's end."""

    def __init__(self) -> None:
        self.error: asyncio.CancelledError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.error is not None:
            raise self.error

    async def outlast(self, future: asyncio.Future[T]) -> T:
        while not future.done():
            try:
                await asyncio.wait([future])
            except asyncio.CancelledError as error:
                self.error = error
        return future.result()

    async def complete(self, call: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Await an idempotent call. Only if a cancellation interrupts it is it repeated in a task."""
        try:
            await call()
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or not task.cancelling():
                raise  # the call itself has given up
            self.error = error
            await self.outlast(asyncio.create_task(call()))


class Steps:
    """What `JobContext` does for steps, waits and the cursor. It is created when a handler first uses one."""

    def __init__(self, grant: Grant, host: StepHost, cipher: StepCipher | None = None) -> None:
        self._host = host
        self._cipher = cipher
        self._stored = {step.name: step for step in grant.steps or ()}
        self._cursor = grant.cursor or NULL
        self._has_announced_cursor = False
        self._lock = threading.Lock()
        """Guards the fields below, so that no step starts after the ending is set."""
        self._used: set[str] = set()
        """The names that run or have completed in this attempt."""
        self._running: dict[str, asyncio.Task[Any] | None] = {}
        """The task of each running step."""
        self._idle: Future[None] | None = None
        """Done when no step runs. It exists only while something waits for that."""
        self._ending: BaseException | None = None
        self._is_over = False

    # Steps

    async def step(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        """The recorded value of a step. If there is none, `call` calls the function, and it is recorded."""
        try:
            with self._step(name, function, asyncio.current_task()) as returns:
                if name not in self._stored:
                    await self._run(name, returns, function, call)
                return self._value_of(name, StepKind.STEP, returns)
        except Waiting as waiting:
            await self._leave(waiting)

    def step_blocking(self, name: str, function: Callable[..., Any], call: Callable[[], Any]) -> Any:
        """As `step`, in the handler's thread."""
        _refuse_event_loop()
        with self._step(name, function, None) as returns:
            if name not in self._stored:
                value = call()
                if inspect.isawaitable(value):
                    value = self._host.wait_in_thread(value)
                self._host.wait_in_thread(self._record(name, returns, value))
            return self._value_of(name, StepKind.STEP, returns)

    async def _run(
        self, name: str, returns: ValueType, function: Callable[..., Any], call: Callable[[], Any]
    ) -> None:
        with _DeferredCancellation() as cancellation:
            if inspect.iscoroutinefunction(function):
                value = call()
            else:  # a thread cannot be interrupted
                value = await cancellation.outlast(self._host.call_in_thread(call))
            if inspect.iscoroutine(value) and cancellation.error is not None:
                value.close()
                return
            if inspect.isawaitable(value):
                value = await value
            await cancellation.complete(partial(self._record, name, returns, value))

    @contextmanager
    def _step(
        self, name: str, function: Callable[..., Any], task: asyncio.Task[Any] | None
    ) -> Iterator[ValueType]:
        """Surrounds a step. Everything that can be checked is checked before its function costs anything."""
        with self._lock:
            self._use(name, "ctx.step")
            self._running[name] = task
        token, has_completed = _enclosing_step.set((self, name)), False
        try:
            if name not in self._stored and len(self._stored) >= MAX_STEPS:
                self._refuse_size(name, f"the job has {MAX_STEPS} steps already, which is the limit")
            try:
                returns = _return_type(function)
            except UnfitValue as error:
                self._refuse_unfit(name, error)
            yield returns
            has_completed = True
        finally:
            _enclosing_step.reset(token)
            with self._lock:
                del self._running[name]
                if not has_completed:
                    self._used.discard(name)
                if self._idle is not None and not self._running:
                    self._idle.set_result(None)
                    self._idle = None

    async def _record(self, name: str, returns: ValueType, value: object) -> None:
        try:
            text = returns.encode(value)
            returns.decode(text)  # a value that no attempt can read must not be recorded
        except UnfitValue as error:
            self._refuse_unfit(name, error)
        if len(text) > (bound := self._bound(MAX_STEP_BYTES)):
            self._refuse_size(name, f"it has {len(text)} bytes of JSON; at most {bound} are allowed")
        reply = await self._host.record(name, self._encrypted(f"step:{name}", text))
        if reply.result is Result.PAYLOAD_TOO_LARGE:
            self._refuse_size(name, reply.message)
        first = reply.step
        if first is not None and self._cipher is not None:
            first = await self._cipher.decrypt_step(first)
        self._stored[name] = first or StepValue(name=name, kind=StepKind.STEP, value=text)

    def _value_of(self, name: str, kind: StepKind, expected: ValueType) -> Any:
        step = self._stored[name]
        if step.kind is StepKind.TIMEOUT and kind is StepKind.SIGNAL:
            raise SignalTimeout(name)
        if step.kind is not kind:
            self._refuse(f"The name {name!r} is that of a {step.kind.lower()}, not of a {kind.lower()}.")
        try:
            return expected.decode(step.value)
        except UnfitValue as error:
            reason = error if self._cipher is None else "does not fit its type"  # a validator may quote it
            self.end_with(StepChanged(f"the recorded value of {name!r} {reason}"))

    # Waits

    def sleep(self, name: str, duration: float | timedelta | datetime) -> None:
        """Return if the sleep is over. Otherwise raise `Waiting`."""
        if isinstance(duration, datetime):
            end = DueTime.of("ctx.sleep", None, duration)
        else:  # the time until some date is negative when the handler runs again after it
            end = DueTime.of("ctx.sleep", _seconds(duration, "duration of ctx.sleep"), None)
        self._wait(WaitKind.SLEEP, name, "ctx.sleep", end)
        self._value_of(name, StepKind.SLEEP, _PLAIN)

    def wait_for(self, name: str, hint: Any, timeout: float | timedelta) -> Any:
        """The payload of a signal. Raises `SignalTimeout`, or `Waiting` if neither is recorded."""
        end = DueTime.of("ctx.wait_for", _seconds(timeout, "timeout of ctx.wait_for"), None)
        try:
            expected = value_type(hint)
        except UnfitValue as error:
            self._refuse_unfit(name, error)
        self._wait(WaitKind.SIGNAL, name, "ctx.wait_for", end)
        return self._value_of(name, StepKind.SIGNAL, expected)

    async def waiting(self, call: Callable[[], T]) -> T:
        """Call `sleep` or `wait_for` for an async handler."""
        try:
            return call()
        except Waiting as waiting:
            await self._leave(waiting)

    def _wait(self, kind: WaitKind, name: str, what: str, end: DueTime) -> None:
        with self._lock:
            self._use(name, what)
            if name not in self._stored:
                self.end_with(Waiting(WaitSpec(kind=kind, name=name), end))

    async def _leave(self, waiting: Waiting) -> NoReturn:
        """Raise a wait once the running steps have ended. Before that, a `TaskGroup` would cancel them."""
        if waiting is self._ending and (idle := self._until_idle()) is not None:
            await asyncio.wait([asyncio.wrap_future(idle)])
        raise waiting

    # The cursor

    @property
    def cursor(self) -> Any:
        """The newest cursor; None if there is none."""
        return _PLAIN.decode(self._cursor)

    def save_cursor(self, value: object) -> None:
        """Replace the cursor. Raises `ValueError`."""
        if (step := self._enclosing()) is not None:
            raise ValueError(
                f"save_cursor cannot be used in the step {step!r}. Move the loop out of the step."
            )
        try:
            text = _PLAIN.encode(value)
        except UnfitValue as error:
            raise ValueError(f"The cursor {error}. Only plain JSON values can be saved.") from None
        if len(text) > (bound := self._bound(MAX_CURSOR_BYTES)):
            raise ValueError(f"The cursor has {len(text)} bytes of JSON; the limit is {bound}.")
        self._cursor = text
        if not self._has_announced_cursor:
            self._has_announced_cursor = True
            self._host.cursor_saved(self._read_cursor)

    def _read_cursor(self) -> JsonBytes:
        """Called on another thread. The next change is announced again."""
        self._has_announced_cursor = False  # first, or a change could be missed
        return self._encrypted("cursor", self._cursor)

    # Encryption

    def _encrypted(self, field: str, text: JsonBytes) -> JsonBytes:
        return text if self._cipher is None else self._cipher.encrypt(field, text)

    def _bound(self, stored_bytes: int) -> int:
        return stored_bytes if self._cipher is None else self._cipher.capacity(stored_bytes)

    # Rules

    def refuse_in_step(self, what: str) -> None:
        """Dead-letter the job if the caller is within a step."""
        if (step := self._enclosing()) is not None:
            self._refuse(f"{what} cannot be used in the step {step!r}, since a later attempt would skip it.")

    def _enclosing(self) -> str | None:
        found = _enclosing_step.get()
        return found[1] if found is not None and found[0] is self else None

    def _use(self, name: str, what: str) -> None:
        """Take a name for this attempt, if the attempt may go on. The caller holds the lock."""
        self.refuse_in_step(what)
        if self._ending is not None:
            raise self._ending
        self._host.raise_if_cancelled()
        if self._is_over:
            raise asyncio.CancelledError("the handler has ended")
        try:
            STEP_NAME.read(name)
        except InvalidValue as error:
            self._refuse(f"The name {shown(str(name))} of {what} {error.message}.")
        if name in self._used:
            self._refuse(f"The name {name!r} is used twice in one attempt. In a loop, add a number to it.")
        self._used.add(name)

    def _refuse_unfit(self, name: str, error: UnfitValue) -> NoReturn:
        self._refuse(f"The value of {name!r} cannot be stored: it {error}.")

    def _refuse_size(self, name: str, reason: str | None) -> NoReturn:
        self._refuse(f"The step {name!r} cannot be stored: {reason}. {FEWER_STEPS}")

    def _refuse(self, message: str) -> NoReturn:
        self.end_with(InvalidStep(message))

    def end_with(self, ending: BaseException) -> NoReturn:
        """The first ending counts, except that an error of a running step replaces a wait."""
        if self._ending is None or isinstance(self._ending, Waiting):
            self._ending = ending
        raise self._ending from None

    # The end of the attempt

    async def finish(self) -> None:
        """The handler has ended: wait for its running steps, and raise the ending if there is one."""
        with self._lock:
            self._is_over = True
        while (idle := self._until_idle()) is not None:
            try:
                await asyncio.wait([asyncio.wrap_future(idle)])
            except asyncio.CancelledError:  # only the steps are left to stop
                for task in filter(None, list(self._running.values())):
                    task.cancel()
        if self._ending is not None:
            raise self._ending

    def finish_blocking(self) -> None:
        """As `finish`, in the handler's thread."""
        with self._lock:
            self._is_over = True
        if (idle := self._until_idle()) is not None:
            idle.result()
        if self._ending is not None:
            raise self._ending

    def _until_idle(self) -> Future[None] | None:
        """A future that is done when the running steps have ended; None if there are none."""
        with self._lock:
            if self._running and self._idle is None:
                self._idle = Future()
                self._idle.set_running_or_notify_cancel()  # so that no waiter can cancel it
            return self._idle


def _return_type(function: Callable[..., Any]) -> ValueType:
    """The type of a step's value. It is cached for functions and methods, since hints are slow to read."""
    key = getattr(function, "__func__", function)
    if not inspect.isfunction(key):
        return value_type(return_hint(function))
    if (returns := _return_types.get(key)) is None:
        returns = _return_types[key] = value_type(return_hint(function))
    return returns


def _seconds(duration: float | timedelta, what: str) -> float:
    try:
        return max(in_seconds(duration), 0)
    except TypeError:
        raise TypeError(f"The {what} must be seconds or a timedelta, not {duration!r}.") from None


def _refuse_event_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError("ctx.step_blocking would block the event loop. Use `await ctx.step(...)` here.")
