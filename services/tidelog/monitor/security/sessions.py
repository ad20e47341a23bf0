"""Which browser sessions have ended.

A session is a signed cookie, so a copy of it would outlive the sign-out. Postgres therefore has the ids of
ended sessions, for all monitors and across restarts. While Postgres does not respond, a monitor accepts only
sessions that it has found valid before: its users need the dashboard most during an outage.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidelog.client.freshness import Writes
from tidelog_postgres.errors import ProjectionError
from tidelog_projections.read.queries import end_sessions, has_session_ended

if TYPE_CHECKING:
    from tidelog.monitor.connections import Connections

_logger = logging.getLogger("tidelog.monitor.sessions")

_MAX_KNOWN: Final = 10_000
_CHECK_SECONDS: Final = 1.0
"""How long a request of a known session waits for Postgres."""


class Sessions:
    """The sessions of a monitor. Belongs to one event loop."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._known: dict[str, None] = {}  # valid at the last check; the least recently used first
        self._unsaved: set[str] = set()  # ended, but not yet in Postgres

    def remember(self, session: str) -> None:
        """Note that a session is valid now."""
        self._known.pop(session, None)
        self._known[session] = None
        if len(self._known) > _MAX_KNOWN:
            del self._known[next(iter(self._known))]

    async def is_valid(self, session: str) -> bool:
        """Whether a session with a valid signature has not ended."""
        if session in self._unsaved:
            return False
        try:
            async with asyncio.timeout(_CHECK_SECONDS if session in self._known else None):
                has_ended = await (await self._connections.tables(Writes.NONE)).read(
                    has_session_ended, session
                )
                if not has_ended:
                    await self._save()
        except ProjectionError, TimeoutError:
            return session in self._known
        if has_ended:
            self._known.pop(session, None)
        else:
            self.remember(session)
        return not has_ended

    async def end(self, session: str) -> bool:
        """End a session. False if only this monitor knows it so far: it tries again at each check."""
        self._known.pop(session, None)
        self._unsaved.add(session)
        if (error := await self._save()) is not None:
            _logger.warning("A sign-out is not stored, so other monitors still accept its session: %s", error)
        return error is None

    async def _save(self) -> ProjectionError | None:
        if ended := set(self._unsaved):
            try:
                await (await self._connections.tables(Writes.NONE)).read(end_sessions, ended)
            except ProjectionError as error:
                return error
            self._unsaved -= ended
        return None
