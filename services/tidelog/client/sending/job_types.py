"""What workers have declared, for a sender that lacks a job type (docs/how-to/job-types.md#other-entrances).

An engine would complete the job too. But only the sender can encrypt it, keep a plain payload out of the log,
and tell its id without a reply. No enqueue depends on Postgres: without the tables, the engine does it all.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, Generic, NamedTuple

from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.invalid import InvalidCommand
from tidelog.util.clock import Backoff
from tidelog_events.completion import (
    NOT_ENCRYPTED,
    Declarations,
    TypedT,
    completed,
    declaration_for,
    is_exposed,
    named_queue,
)
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.errors import TidelogError
from tidelog_events.fields import InvalidValue

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.client.client")

_FRESH_SECONDS: Final = 5.0
_WAIT_SECONDS: Final = 3.0
_PAUSES: Final = (0.01, 30.0)
"""The first and the longest pause after failures, in seconds. A slow one pauses for ten times its length."""
_MAX_NAMES: Final = 4_096


class CompletedCommand(NamedTuple, Generic[TypedT]):
    """A command with all that its type declares, and the data key with which to encrypt it."""

    command: TypedT
    data_key: str | None
    declaration: JobTypeDeclaration

    def require_encryption(self, *, will_encrypt: bool) -> None:
        """Raise `InvalidCommand` if the payload would be written as plain text, and must not be."""
        if not will_encrypt and is_exposed(self.command.payload, self.declaration):
            raise InvalidCommand("payload", f"payload {NOT_ENCRYPTED}")


class DeclaredTypes:
    """Looks up job types, and remembers them for some seconds. Methods raise `InvalidCommand`."""

    def __init__(
        self, read: Callable[[str], Awaitable[Declarations]], fresh_seconds: float = _FRESH_SECONDS
    ) -> None:
        self._read = read
        self._fresh_seconds = fresh_seconds
        self._known: dict[str, tuple[float, Declarations]] = {}
        self._paused_until = 0.0
        self._pauses = Backoff(*_PAUSES)

    @classmethod
    def in_tables(cls, open_tables: Callable[[], Awaitable[Projection]]) -> DeclaredTypes:
        """The job types of the table `job_types`."""

        async def read(wire_name: str) -> Declarations:
            rows = await (await open_tables()).job_types(wire_name)
            return {row.application: row.declaration for row in rows}

        return cls(read)

    def has_read(self, wire_name: str) -> bool:
        """Whether the last lookups could tell if a job type is declared."""
        return wire_name in self._known and time.monotonic() >= self._paused_until

    async def find(
        self, wire_name: str, queue: str | None, timeout: float = DEFAULT_TIMEOUT
    ) -> JobTypeDeclaration | None:
        """The declaration for a job, whose sender may have named a queue. None if none is known.

        `timeout` is that of the enqueue, of which the lookup takes at most a small part.
        """
        known = self._known.get(wire_name)
        if known is not None and time.monotonic() - known[0] < self._fresh_seconds:
            declarations = known[1]
        else:
            declarations = await self._refresh(wire_name, timeout)
        try:
            return declaration_for(declarations, queue)
        except InvalidValue as error:
            raise _refusal(error) from None

    async def complete(
        self, command: TypedT, timeout: float = DEFAULT_TIMEOUT, *, is_awaited: bool = True
    ) -> CompletedCommand[TypedT] | None:
        """Apply the declaration of a command's job type. None if none is known."""
        try:
            return await self._complete(command, timeout, is_awaited=is_awaited)
        except InvalidCommand:  # a deploy may just have changed the type
            await self._refresh(command.wire_name, timeout)
        return await self._complete(command, timeout, is_awaited=is_awaited)

    async def _complete(
        self, command: TypedT, timeout: float, *, is_awaited: bool
    ) -> CompletedCommand[TypedT] | None:
        if (declaration := await self.find(command.wire_name, named_queue(command), timeout)) is None:
            return None
        try:
            return CompletedCommand(*completed(command, declaration, is_awaited=is_awaited), declaration)
        except InvalidValue as error:
            raise _refusal(error) from None

    async def _refresh(self, wire_name: str, timeout: float) -> Declarations:
        """Read a job type again. Meanwhile, and if that fails, what was last known applies."""
        now = time.monotonic()
        declarations: Declarations = {}
        if (known := self._known.get(wire_name)) is not None:
            declarations = known[1]
            self._known[wire_name] = now, declarations
        if now < self._paused_until:
            return declarations
        try:
            async with asyncio.timeout(min(_WAIT_SECONDS, timeout / 3)):
                declarations = await self._read(wire_name)
        except (TidelogError, TimeoutError) as error:
            failed_at = time.monotonic()
            self._paused_until = failed_at + max(self._pauses.take(), 10 * (failed_at - now))
            _logger.debug("The job types cannot be read, so engines apply them: %r", error)
            return declarations
        self._pauses.reset()
        if len(self._known) >= _MAX_NAMES:
            self._known.clear()
        self._known[wire_name] = now, declarations
        return declarations


def _refusal(error: InvalidValue) -> InvalidCommand:
    return InvalidCommand(error.path[1:], f"{error.path[1:]} {error.message}")
