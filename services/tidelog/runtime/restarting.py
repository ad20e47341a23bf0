"""What happens when a role fails: a command waits for missing services, and `running` restarts any role.

`supervisor.py` restarts child processes. All three use the loop in `util/restarts.py`.
"""

import asyncio
import errno
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Final

from tidelog.log.address import is_outage
from tidelog.log.port import LogNotFound, LogNotMoved, LogUnavailable, UnknownTopic
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.roles import OpenRole
from tidelog.util.clock import Reminder, gather, unless_stopped
from tidelog.util.restarts import keep_running
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError
from tidelog_postgres.errors import ProjectionUnavailable, is_full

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
    """Repeat `run` while it raises one of these errors or Postgres is full, and log what is missing."""
    logged, logged_at = "", 0.0

    def report(error: Exception, _: float) -> None:
        nonlocal logged, logged_at
        if is_full(error):
            missing = "a connection"
        elif isinstance(error, errors):
            missing = next(_WAIT_FOR[kind] for kind in type(error).__mro__ if kind in _WAIT_FOR)
        else:
            raise error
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
    One that finds no free connection in Postgres always does. An exception in the block stops the roles
    without a grace time.
    """
    restarter = _Restarter(roles, watch, must_start=must_start, may_wait=may_wait)
    async with meanwhile(restarter.keep_all()) as ended:
        if restarter.unopened:
            await restarter.start_is_over.wait()
        if restarter.unopened:  # the start has failed, and this raises its error
            await ended
        yield
        restarter.stop.set()
        await ended


class _Restarter:
    """Keeps the roles of one block of `restarting` running.

    Attributes:
        unopened: the roles for which the block still waits. An error of such a role is raised.
        start_is_over: set when no role is unopened any more, or when all have ended.
        stop: asks the roles to stop.
    """

    def __init__(
        self, roles: Mapping[str, OpenRole], watch: RoleWatch, *, must_start: bool, may_wait: bool
    ) -> None:
        self._roles = roles
        self._watch = watch
        self._may_wait = may_wait
        self.unopened = set(roles if must_start else ())
        self.start_is_over = asyncio.Event()
        self.stop = asyncio.Event()

    async def keep_all(self) -> None:
        """Run all roles until `stop` is set, or until an error is raised."""
        try:
            await gather(map(self._keep, self._roles))
        finally:
            self.start_is_over.set()
            for name in self._roles:
                self._watch.failures.pop(name, None)

    async def _keep(self, name: str) -> None:
        on_failure = partial(self._handle_failure, name, Reminder())
        await keep_running(partial(self._open_and_run, name), self.stop, on_failure, pauses=(1.0, 30.0))

    async def _open_and_run(self, name: str) -> bool:
        """Returns True, so that a role that ends by itself is opened again at once."""
        async with AsyncExitStack() as stack:
            opening = stack.enter_async_context(self._roles[name]())
            is_restart = name in self._watch.failures
            # A restart may hang on the service that has made the role fail.
            role = await (unless_stopped(self.stop, opening) if is_restart else opening)
            if role is not None:
                self._watch.failures.pop(name, None)
                self._count_as_open(name)
                await role(self.stop)
        return True

    def _count_as_open(self, name: str) -> None:
        self.unopened.discard(name)
        if not self.unopened:
            self.start_is_over.set()

    def _handle_failure(
        self, name: str, reminder: Reminder, error: Exception, seconds: float
    ) -> float | None:
        """Raise the error of a start or a stop. Record and log any other, for `keep_running`."""
        if is_full(error) or (self._may_wait and (is_outage(error) or _is_disk_full(error))):
            self._count_as_open(name)
        failed_to_stop = self.stop.is_set() and name not in self._watch.failures
        if name in self.unopened or failed_to_stop:
            raise error
        self._watch.failures[name] = str(error) if isinstance(error, TidelogError) else type(error).__name__
        effect = _EFFECTS.get(name, "")
        if is_outage(error):
            _logger.log(reminder.log_level, "Tidelog's %s waits%s. %s", name, effect, error)
            return _RETRY_SECONDS
        message = "Tidelog's %s has failed%s. It restarts in %.0f s."
        _logger.error(message, name, effect, seconds, exc_info=error)
        return None
