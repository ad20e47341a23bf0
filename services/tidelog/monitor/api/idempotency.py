"""Refuses an Idempotency-Key that was used for jobs with other ids, or for another array.

Engines recognise a repeated request by the ids of its jobs, and need nothing from here. So while Postgres
does not respond, jobs are enqueued without this check.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Final, TypeVar

from tidelog.client.freshness import Writes
from tidelog.monitor.problems import Problem
from tidelog_events.replies import Result
from tidelog_postgres.errors import ProjectionError
from tidelog_projections.tables import idempotency

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidelog.monitor.connections import Connections
    from tidelog_postgres.connection import Connection

_logger = logging.getLogger(__name__)

_WAIT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 10.0
"""After a failure, requests do not wait for Postgres for this long."""
REUSED: Final = "This Idempotency-Key was used for another request."

T = TypeVar("T")


class IdempotencyKeys:
    """The keys of all monitors, in Postgres."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._paused_until = 0.0

    async def reserve(self, key: str, jobs: str) -> bool:
        """Reserve an idempotency key for a request's jobs. Both arguments are digests.

        Returns True if the key was free. Raises `Problem` if it is reserved for other jobs.
        """
        found = await self._run(lambda connection: idempotency.reserve(connection, key, jobs))
        if found is not None and found.jobs_digest != jobs:
            raise Problem(422, f"{REUSED} That one had other jobs or job ids.", result=Result.DUPLICATE)
        return found is not None and found.is_new

    async def release(self, key: str) -> None:
        """Make a key free again, so that a rejected request can be corrected."""
        await self._run(lambda connection: idempotency.release(connection, key))

    async def _run(self, query: Callable[[Connection], Awaitable[T]]) -> T | None:
        if time.monotonic() < self._paused_until:
            return None
        try:
            async with asyncio.timeout(_WAIT_SECONDS):
                return await (await self._connections.tables(Writes.NONE)).read(query)
        except (ProjectionError, TimeoutError) as error:
            self._paused_until = time.monotonic() + _PAUSE_SECONDS
            cause = str(error) or "Postgres does not respond"
            _logger.warning("An Idempotency-Key that is used for two queues is not noticed now: %s", cause)
            return None
