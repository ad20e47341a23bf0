"""What happens when a role fails: a command waits for missing services, and `running` restarts any role.

`supervisor.py` restarts child processes. All three use the loop in `util/restarts.py`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Final

from tidelog.log.address import is_outage
from tidelog.log.port import LogNotFound, LogNotMoved, LogUnavailable, UnknownTopic
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.roles import OpenRole
from tidelog.util.clock import Reminder, gather, unless_stopped
from tidelog.util.restarts import keep_running
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError
from tidelog_postgres.errors import ProjectionUnavailable

_logger: Final = logging.getLogger("tidelog")

_RETRY_SECONDS: Final = 0.5
_REPEAT_SECONDS: Final = 30.0
_WAIT_FOR: Final[dict[type[TidelogError], str]] = {
    LogNotFound: "the log",
    LogUnavailable: "the log",
    UnknownTopic: "the topics",
    LogNotMoved: "the move to Kafka",
    ProjectionUnavailable: "Postgres",
}
"""What to wait for after each of these errors."""
_EFFECTS: Final = {"worker": ", so this process runs no jobs", "engine": ", so jobs and enqueues may wait"}


async def run_when_available(open_role: OpenRole, stop: asyncio.Event) -> None:
    """Open a role and run it until `stop` is set. Until log, topics and Postgres are available, retry.

    Raises:
        TidelogError: waiting would not help, for example because a setting is wrong.
    """

    async def run() -> None:
        async with AsyncExitStack() as stack:
            with _mute_kafka_client():
                role = await unless_stopped(stop, stack.enter_async_context(open_role()))
            if role is not None:
                await role(stop)

    await wait_for_services(run, stop, *_WAIT_FOR)


async def wait_for_services(
    run: Callable[[], Awaitable[None]], stop: asyncio.Event, *errors: type[TidelogError]
) -> None:
    """Repeat `run` while it raises one of these errors, and log what is missing."""
    logged, logged_at = "", 0.0

    def report(error: Exception, _: float) -> None:
        nonlocal logged, logged_at
        if not isinstance(error, errors):
            raise error
        missing = next(_WAIT_FOR[kind] for kind in type(error).__mro__ if kind in _WAIT_FOR)
        if missing != logged or time.monotonic() - logged_at >= _REPEAT_SECONDS:
            logged, logged_at = missing, time.monotonic()
            logging.getLogger("tidelog.cli").warning("Waiting for %s. %s", missing, error)

    await keep_running(run, stop, report, pauses=(_RETRY_SECONDS, _RETRY_SECONDS))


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


def _is_disk_full(error: BaseException) -> bool:
    if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return True
    return error.__cause__ is not None and _is_disk_full(error.__cause__)


@asynccontextmanager
async def restarting(
    roles: Mapping[str, OpenRole], watch: RoleWatch, *, must_start: bool = True, may_wait: bool = False
) -> AsyncIterator[None]:
    """Run roles during the block, and restart each one that fails. Raises the errors of their stop.

    With `must_start`, the block begins when all are open, and an error before that is raised. With
    `may_wait`, a role that meets an outage or a full disk counts as open, and starts when that has passed.
    An exception in the block stops them without a grace time.
    """
    stop, unopened = asyncio.Event(), set(roles if must_start else ())
    are_open = asyncio.Event()

    async def keep(name: str) -> None:
        reminder = Reminder()

        def settle() -> None:
            unopened.discard(name)
            if not unopened:
                are_open.set()

        async def run() -> bool:
            async with AsyncExitStack() as stack:
                opening = stack.enter_async_context(roles[name]())
                # A restart may hang on the service that has made the role fail.
                role = await (unless_stopped(stop, opening) if name in watch.failures else opening)
                if role is not None:
                    watch.failures.pop(name, None)
                    settle()
                    await role(stop)
            return True

        def report(error: Exception, seconds: float) -> float | None:
            if may_wait and (is_outage(error) or _is_disk_full(error)):
                settle()
            if name in unopened or (stop.is_set() and name not in watch.failures):
                raise error
            watch.failures[name] = str(error) if isinstance(error, TidelogError) else type(error).__name__
            if is_outage(error):
                _logger.log(
                    reminder.log_level, "Tidelog's %s waits%s. %s", name, _EFFECTS.get(name, ""), error
                )
                return _RETRY_SECONDS
            message = "Tidelog's %s has failed%s. It restarts in %.0f s."
            _logger.error(message, name, _EFFECTS.get(name, ""), seconds, exc_info=error)
            return None

        await keep_running(run, stop, report, pauses=(1.0, 30.0))

    async def keep_all() -> None:
        try:
            await gather(map(keep, roles))
        finally:
            are_open.set()
            for name in roles:
                watch.failures.pop(name, None)

    async with meanwhile(keep_all()) as ended:
        if unopened:
            await are_open.wait()
        if unopened:
            await ended
        yield
        stop.set()
        await ended
