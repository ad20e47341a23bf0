"""The lifecycle of a role: wait for its services, open it, run it until a stop, and close it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from typing import TYPE_CHECKING, Any, Final

from tidelog.log.port import LogNotFound, LogNotMoved, LogUnavailable, UnknownTopic
from tidelog.util.clock import pause
from tidelog.util.threads import LoopThread
from tidelog_events.errors import TidelogError
from tidelog_postgres.errors import ProjectionUnavailable

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings

logger = logging.getLogger("tidelog.cli")

Role = Callable[[asyncio.Event], Awaitable[None]]
"""Works until the event is set, then stops gracefully."""

OpenRole = Callable[[], AbstractAsyncContextManager[Role]]
"""Opens a role with its connections, on the event loop that will run it."""

_RETRY_SECONDS: Final = 0.5
_REPEAT_SECONDS: Final = 30.0
_WAIT_FOR: Final = {
    LogNotFound: "the log",
    LogUnavailable: "the log",
    UnknownTopic: "the topics",
    LogNotMoved: "the move to Kafka",
    ProjectionUnavailable: "Postgres",
}
"""What to wait for after each of these errors."""


async def run_when_available(open_role: OpenRole, stop: asyncio.Event) -> None:
    """Open a role and run it until `stop` is set. Until log, topics and Postgres are available, retry.

    Raises:
        TidelogError: waiting would not help, for example because a setting is wrong.
    """
    logged, logged_at = "", 0.0
    while not stop.is_set():
        try:
            async with AsyncExitStack() as stack:
                role = await _open(stack, open_role, stop)
                if role is not None:
                    await role(stop)
                return
        except tuple(_WAIT_FOR) as error:
            missing = next(_WAIT_FOR[kind] for kind in type(error).__mro__ if kind in _WAIT_FOR)
            if missing != logged or time.monotonic() - logged_at >= _REPEAT_SECONDS:
                logged, logged_at = missing, time.monotonic()
                logger.warning("Waiting for %s. %s", missing, error)
        await pause(stop, _RETRY_SECONDS)


async def run_roles(roles: list[Role], stop: asyncio.Event) -> None:
    """Run roles until `stop` is set or one of them ends, then stop them one by one, in order.

    Raises the exception of the first role in the list that failed.
    """
    stops = [asyncio.Event() for _ in roles]
    tasks = [asyncio.ensure_future(role(event)) for role, event in zip(roles, stops, strict=True)]
    stopped = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([stopped, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task, event in zip(tasks, stops, strict=True):
            event.set()
            await asyncio.wait([task])
    except asyncio.CancelledError:
        for task in tasks:
            task.cancel()
            await asyncio.wait([task])
        raise
    finally:
        stopped.cancel()
    for task in tasks:
        task.result()


@asynccontextmanager
async def beside(role: Role, failure: str) -> AsyncIterator[None]:
    """Run a role while the block runs. If it fails, only log that."""
    stop = asyncio.Event()

    async def run() -> None:
        try:
            await role(stop)
        except TidelogError as error:
            logger.warning("%s %s", failure, error)
        except Exception:
            logger.exception(failure)

    work = asyncio.ensure_future(run())
    try:
        yield
    finally:
        stop.set()
        await work


async def require_topics(log: Log, settings: Settings, *, reads_state: bool = True) -> None:
    """Raise `UnknownTopic` unless the log has all topics, and the errors of `check_ready`."""
    for spec in settings.topics.specs():
        await log.partitions(spec.name)
    if reads_state and settings.kafka is not None:
        from tidelog.admin.move.target import check_ready

        await check_ready(log, settings)


async def _open(stack: AsyncExitStack, open_role: OpenRole, stop: asyncio.Event) -> Role | None:
    """Open the role, which may take many seconds; None if `stop` is set before it is open."""
    stopped = asyncio.ensure_future(stop.wait())
    with _mute_kafka_client():
        opening = asyncio.ensure_future(stack.enter_async_context(open_role()))
        try:
            await asyncio.wait([stopped, opening], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
            if not opening.done():
                opening.cancel()
                await asyncio.wait([opening])
    return None if opening.cancelled() else opening.result()


@contextmanager
def _mute_kafka_client() -> Iterator[None]:
    """aiokafka logs each failed connection as an error. We log the exception that it raises."""
    client = logging.getLogger("aiokafka")
    level = client.level
    if client.getEffectiveLevel() > logging.DEBUG:
        client.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        client.setLevel(level)


@asynccontextmanager
async def on_own_loop(name: str, open_role: OpenRole) -> AsyncIterator[Role]:
    """Open a role on a thread with its own event loop, so that nothing else can block it.

    The role starts to work when it is called. It is closed at the end of the block.
    """
    thread = _RoleThread(name, open_role)
    await thread.open()
    try:
        yield thread.run
    finally:
        await thread.close()


class _RoleThread:
    """A role on its thread. `_serve` runs there, everything else on the caller's loop."""

    def __init__(self, name: str, open_role: OpenRole) -> None:
        self._open_role = open_role
        self._start = asyncio.Event()
        self._stop = asyncio.Event()
        self._opened: Future[None] = Future()
        self._thread = LoopThread[None](name)

    async def open(self) -> None:
        """Start the thread and open the role. Raises what opening it raises."""
        self._thread.start(self._serve)
        self._ended = asyncio.wrap_future(self._thread.ended)
        await self._wait_for(asyncio.wrap_future(self._opened))
        if not self._opened.done():
            self._ended.result()

    async def run(self, stop: asyncio.Event) -> None:
        """Run the role until `stop` is set. Raises what the role raises."""
        self._thread.call_soon(self._start.set)
        stopped = asyncio.ensure_future(stop.wait())
        try:
            await self._wait_for(stopped)
        finally:
            stopped.cancel()
        self._thread.call_soon(self._stop.set)
        await self._wait_for(self._ended)
        self._ended.result()

    async def close(self) -> None:
        """Cancel the role if it still runs, and wait until its connections are closed."""
        self._thread.cancel()
        await asyncio.wait([self._ended])
        self._ended.exception()  # `run` raises it; without this call, asyncio would log it as never retrieved

    async def _wait_for(self, event: asyncio.Future[Any]) -> None:
        """Wait until `event` is done or the thread has ended. A cancellation closes the role."""
        try:
            await asyncio.wait({event, self._ended}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self.close()
            raise

    async def _serve(self) -> None:
        with suppress(asyncio.CancelledError):
            async with self._open_role() as role:
                self._opened.set_result(None)
                await self._start.wait()
                await role(self._stop)
