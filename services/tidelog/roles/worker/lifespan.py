"""Runs the lifespan of an application around a worker (docs/how-to/handlers.md)."""

import asyncio
import inspect
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any, Final, Self, TypeVar

from tidelog.handler.failure import failure_text
from tidelog.handler.signature import DefinitionError
from tidelog.util.annotations import signature_of
from tidelog.util.clock import unless_stopped
from tidelog.util.redaction import DEFAULT_REDACTOR, Redact
from tidelog_events.errors import TidelogError

_logger = logging.getLogger("tidelog.worker")

AppT = TypeVar("AppT")

_LEAVE_SECONDS: Final = 10.0
"""How long leaving may take. A pool of connections may wait for a handler that hangs."""
_CANCEL_SECONDS: Final = 1.0


def check_lifespan(
    lifespan: Callable[[AppT], AbstractAsyncContextManager[object]] | None,
) -> Callable[[AppT], AbstractAsyncContextManager[object]]:
    """The `lifespan` of an `App`, ready to call. Raises `DefinitionError` if it takes no application."""
    if not lifespan:
        return without_lifespan
    if not callable(lifespan):
        raise DefinitionError("lifespan must be a function with @contextlib.asynccontextmanager.")
    function: Any = lifespan
    # Look only through contextlib's decorator, because other decorators may supply arguments.
    if inspect.isfunction(function) and function.__code__ is asynccontextmanager(function).__code__:
        function = vars(function).get("__wrapped__")
    if inspect.isfunction(function):
        try:
            signature_of(function, follow_wrapped=False).bind(None)
        except TypeError:
            raise DefinitionError(
                f"The lifespan must take the application: `async def {function.__name__}(app)`."
            ) from None
    return asynccontextmanager(lifespan) if inspect.isasyncgenfunction(lifespan) else lifespan


def without_lifespan(_: object) -> AbstractAsyncContextManager[None]:
    """The lifespan of an application that declares none."""
    return nullcontext()


class LifespanFailed(TidelogError):
    """The lifespan of the application raised an exception, hangs, or ended before the worker."""


class Lifespan:
    """Enters the lifespan of an application, and leaves it at the end of the block.

    Both happen in a task of its own, because task groups and timeouts cannot be left in another task.

    Attributes:
        state: what the lifespan yielded.
        task: ends before `leave` if the lifespan fails, for example in one of its background tasks.
    """

    def __init__(
        self,
        context: AbstractAsyncContextManager[object],
        redact: Redact = DEFAULT_REDACTOR,
        *,
        leave_seconds: float = _LEAVE_SECONDS,
    ) -> None:
        self._context = context
        self._redact = redact
        self._leave_seconds = leave_seconds
        self._entered = asyncio.Event()
        self._leaving = asyncio.Event()
        self.state: object = None
        self.task: asyncio.Task[None]

    async def __aenter__(self) -> Self:
        """Raises `LifespanFailed`."""
        self.task = asyncio.create_task(self._run(), name="tidelog lifespan")
        self.task.add_done_callback(lambda _: self._entered.set())
        try:
            await self._entered.wait()
        except asyncio.CancelledError:
            await self._end(0)
            raise
        if self.task.done():
            await self.leave()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is None:
            await self.leave()
        elif (failure := await self._end(self._leave_seconds)) is not None:
            _logger.error("%s", failure)

    async def leave(self) -> None:
        """Leave the lifespan before the end of the block, with a time limit. Raises `LifespanFailed`."""
        if (failure := await self._end(self._leave_seconds)) is not None:
            raise failure

    async def run(self, stop: asyncio.Event) -> None:
        """Act as a role: leave the lifespan when `stop` is set. Raises `LifespanFailed` if it ends before."""
        await unless_stopped(stop, asyncio.wait([self.task]))
        await self.leave()

    async def _run(self) -> None:
        async with self._context as self.state:
            self._entered.set()
            await self._leaving.wait()
        if not self._leaving.is_set():
            raise RuntimeError("it ended before the worker")

    async def _end(self, timeout: float) -> LifespanFailed | None:
        self._leaving.set()
        await asyncio.wait([self.task], timeout=timeout)
        if not self.task.done():
            self.task.cancel()
            await asyncio.wait([self.task], timeout=_CANCEL_SECONDS)
            return LifespanFailed(f"The lifespan of the application did not end within {timeout:g} s.")
        error = asyncio.CancelledError() if self.task.cancelled() else self.task.exception()
        if error is None:
            return None
        text = failure_text(error, self._redact)
        failure = LifespanFailed(f"The lifespan of the application failed: {text.error}")
        failure.add_note(text.detail)
        return failure
