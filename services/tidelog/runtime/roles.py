"""The lifecycle of a role: open it, run it until a stop, and close it."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from tidelog.util.clock import unless_stopped
from tidelog.util.threads import LoopThread
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings

logger = logging.getLogger("tidelog.cli")

Role = Callable[[asyncio.Event], Awaitable[None]]
"""Works until the event is set, then stops gracefully."""

OpenRole = Callable[[], AbstractAsyncContextManager[Role]]
"""Opens a role with its connections, on the event loop that will run it."""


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


@asynccontextmanager
async def together(roles: Mapping[str, OpenRole]) -> AsyncIterator[Role]:
    """Open several roles as one. They stop at the same time, so their grace times do not add up."""
    async with AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(open_role()) for open_role in roles.values()]

        async def run_all(stop: asyncio.Event) -> None:
            await asyncio.gather(*(role(stop) for role in opened))
            await stop.wait()  # even without any, a role must run until it is stopped

        yield run_all


@asynccontextmanager
async def own_loop(name: str) -> AsyncIterator[LoopThread[object]]:
    """Run a thread with an event loop during the block."""
    thread, is_over = LoopThread[object](name), asyncio.Event()
    thread.start(is_over.wait)
    try:
        yield thread
    finally:
        thread.call_soon(is_over.set)
        await asyncio.wait([asyncio.wrap_future(thread.ended)])


@asynccontextmanager
async def on_own_loop(name: str, open_role: OpenRole) -> AsyncIterator[Role]:
    """Open a role on a thread with its own event loop, so that nothing else can block it."""
    async with own_loop(name) as thread, on_loop(thread, open_role) as role:
        yield role


@asynccontextmanager
async def on_loop(thread: LoopThread[object], open_role: OpenRole) -> AsyncIterator[Role]:
    """Open a role on the event loop of another thread.

    The role starts to work when it is called. It is closed at the end of the block, or by a cancellation.
    """
    start, stopping, opened = asyncio.Event(), asyncio.Event(), Future[None]()

    async def serve() -> None:
        async with open_role() as role:
            opened.set_result(None)
            await start.wait()
            await role(stopping)

    async def run(stop: asyncio.Event) -> None:
        thread.call_soon(start.set)
        try:
            await unless_stopped(stop, asyncio.wait([ended]))
            thread.call_soon(stopping.set)
            await asyncio.wait([ended])
        finally:
            await close()
        ended.result()

    async def close() -> None:
        cancel()
        await asyncio.wait([ended])
        ended.exception()  # `run` raises it; without this call, asyncio would log it as never retrieved

    ended, cancel = thread.spawn(serve)
    try:
        await asyncio.wait({asyncio.wrap_future(opened), ended}, return_when=asyncio.FIRST_COMPLETED)
        if not opened.done():
            ended.result()
        yield run
    finally:
        await close()
