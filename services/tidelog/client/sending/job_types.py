"""What workers have declared, for the senders of jobs (docs/how-to/job-types.md#other-entrances).

An engine would complete the job too. But only the sender can encrypt it, keep a plain payload out of the log,
and tell its id without a reply. So no bare job is sent before the table `job_types` or an engine has told
what its type declares. Afterwards, the last answer applies for as long as neither of them responds.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeAlias, TypeVar

from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.invalid import InvalidCommand
from tidelog.util.clock import Backoff, cancel_and_wait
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
from tidelog_events.identity import DEFAULT_QUEUE, QueueName

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

T = TypeVar("T")
AskEngine: TypeAlias = Callable[[str, QueueName, float], Awaitable[Declarations]]
"""Gets the declarations of a wire name from the engine of a queue, within a timeout."""

_logger: Final = logging.getLogger("tidelog.client.client")

_FRESH_SECONDS: Final = 5.0
_WAIT_SECONDS: Final = 3.0
_PAUSES: Final = (0.01, 30.0)
"""The first and the longest pause after failures, in seconds."""
MAX_NAMES: Final = 4_096
_ENCRYPTION_SECONDS: Final = 60.0
"""How long a sender that has a job type trusts that it is not encrypted."""


def not_encrypted() -> InvalidCommand:
    """The refusal of the plain payload of an encrypted type."""
    return InvalidCommand("payload", f"payload {NOT_ENCRYPTED}")


class CompletedCommand(NamedTuple, Generic[TypedT]):
    """A command with all that its type declares, and the data key with which to encrypt it."""

    command: TypedT
    data_key: str | None
    declaration: JobTypeDeclaration

    def require_encryption(self, *, will_encrypt: bool) -> None:
        """Raise `InvalidCommand` if the payload would be written as plain text, and must not be."""
        if not will_encrypt and is_exposed(self.command.payload, self.declaration):
            raise not_encrypted()


def completed_by(
    declarations: Declarations, command: TypedT, *, is_awaited: bool
) -> CompletedCommand[TypedT] | None:
    """Apply the declaration of a command's job type, if it has one. Raises `InvalidCommand`."""
    try:
        if (declaration := declaration_for(declarations, named_queue(command))) is None:
            return None
        return CompletedCommand(*completed(command, declaration, is_awaited=is_awaited), declaration)
    except InvalidValue as error:
        raise _refusal(error) from None


class _Source:
    """The table or the engines. A source that fails is left alone for a while."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._paused_until = 0.0
        self._pauses = Backoff(*_PAUSES)
        self._is_silent = False  # the last lookup has timed out, so nobody waits for the next one
        self._probe: asyncio.Task[bool] | None = None

    @property
    def is_paused(self) -> bool:
        """Whether it has just failed."""
        return time.monotonic() < self._paused_until

    async def attempt(self, look_up: Callable[[], Awaitable[object]], seconds: float) -> bool:
        """Returns whether a lookup has succeeded. If the source is silent, it runs in the background."""
        if self.is_paused:
            return False
        if not self._is_silent:
            return await self._run(look_up, seconds)
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._run(look_up, _WAIT_SECONDS))
        return False

    async def close(self) -> None:
        """End a lookup for which nobody waits."""
        if self._probe is not None and self._probe.get_loop() is asyncio.get_running_loop():
            await cancel_and_wait(self._probe)

    async def _run(self, look_up: Callable[[], Awaitable[object]], seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await look_up()
        except (TidelogError, TimeoutError) as error:
            self._is_silent = isinstance(error, TimeoutError)
            self._paused_until = time.monotonic() + self._pauses.take()
            _logger.debug("The job types cannot be read from %s: %r", self._name, error)
            return False
        self._is_silent = False
        self._pauses.reset()
        return True


class DeclaredTypes:
    """Looks up job types, and remembers them for some seconds.

    Methods raise `InvalidCommand`. If the table cannot tell a type that is not remembered, they also raise as
    `ask` does.

    Args:
        read: reads the declarations of a wire name from the table.
        ask: gets them from an engine.
        fresh_seconds: how long an answer applies without another lookup.
    """

    def __init__(
        self,
        read: Callable[[str], Awaitable[Declarations]],
        ask: AskEngine,
        fresh_seconds: float = _FRESH_SECONDS,
    ) -> None:
        self._read = read
        self._ask = ask
        self._fresh_seconds = fresh_seconds
        self._table = _Source("the table")
        self._engines = _Source("an engine")
        self._known: dict[str, tuple[float, Declarations]] = {}
        self._awaited: dict[str, asyncio.Future[None]] = {}
        """For each lookup that a sender waits for, a future that ends with it."""

    @classmethod
    def in_tables(cls, open_tables: Callable[[], Awaitable[Projection]], ask: AskEngine) -> DeclaredTypes:
        """The job types of the table `job_types`."""

        async def read(wire_name: str) -> Declarations:
            rows = await (await open_tables()).job_types(wire_name)
            return {row.application: row.declaration for row in rows}

        return cls(read, ask)

    def has_read(self, wire_name: str) -> bool:
        """Whether the last lookups could tell if a job type is declared."""
        return wire_name in self._known and not (self._table.is_paused and self._engines.is_paused)

    def is_plain(self, wire_name: str) -> bool:
        """Whether a recent lookup has found that no application encrypts a job type."""
        declarations = self._recent(wire_name, _ENCRYPTION_SECONDS if self._fresh_seconds else 0)
        return declarations is not None and not any(each.encrypted for each in declarations.values())

    async def find(self, wire_name: str, queue: str | None) -> JobTypeDeclaration | None:
        """The declaration for a job, whose sender may have named a queue. None if it has none."""
        try:
            return declaration_for(await self._named(wire_name, queue, DEFAULT_TIMEOUT), queue)
        except InvalidValue as error:
            raise _refusal(error) from None

    async def complete(
        self, command: TypedT, timeout: float = DEFAULT_TIMEOUT
    ) -> CompletedCommand[TypedT] | None:
        """Apply the declaration of a command's job type, for a sender that waits. None if it has none."""
        complete = partial(completed_by, command=command, is_awaited=True)
        return await self.apply(complete, command.wire_name, named_queue(command), timeout)

    async def apply(
        self,
        use: Callable[[Declarations], T],
        wire_name: str,
        queue: str | None,
        timeout: float,
        *,
        is_required: bool = True,
    ) -> T:
        """Use the declarations of a wire name. After a refusal, use those that are in force now.

        Unless an answer `is_required`, the name counts as undeclared for as long as nobody can tell.
        """
        declarations = await self._named(wire_name, queue, timeout, is_required=is_required)
        with suppress(InvalidCommand):  # a deploy may just have changed the type
            return use(declarations)
        return use(await self._refreshed(wire_name, queue, timeout, is_required=is_required))

    async def close(self) -> None:
        """End the lookups for which nobody waits."""
        await self._table.close()
        await self._engines.close()

    async def _named(
        self, wire_name: str, queue: str | None, timeout: float, *, is_required: bool = True
    ) -> Declarations:
        """The declarations of a wire name.

        Concurrent senders share a lookup, so their jobs keep the order of their calls.
        """
        lookup = self._awaited.get(wire_name)
        if lookup is not None and lookup.get_loop() is asyncio.get_running_loop():
            deadline = time.monotonic() + timeout
            await asyncio.wait([lookup], timeout=timeout * 2 / 3)
            if lookup.done() and wire_name in self._known:
                return self._known[wire_name][1]
            if lookup.done() and not is_required:
                return {}
            timeout = max(deadline - time.monotonic(), 0.0)
        if (declarations := self._recent(wire_name, self._fresh_seconds)) is not None:
            return declarations
        return await self._refreshed(wire_name, queue, timeout, is_required=is_required)

    async def _refreshed(
        self, wire_name: str, queue: str | None, timeout: float, *, is_required: bool
    ) -> Declarations:
        """Look up a job type again. Only a first answer that `is_required` may take the whole `timeout`."""
        began, seconds = time.monotonic(), min(_WAIT_SECONDS, timeout / 3)
        if (before := self._known.get(wire_name)) is not None:
            self._known[wire_name] = began, before[1]  # other senders use it meanwhile
        must_wait = is_required and before is None

        async def read() -> None:
            self._remember(wire_name, began, await self._read(wire_name))

        async def ask() -> Declarations:
            left = max(began + timeout - time.monotonic(), 0.0 if must_wait else _WAIT_SECONDS)
            found = await self._ask(wire_name, QueueName(queue or DEFAULT_QUEUE), round(left, 2))
            return self._remember(wire_name, began, found)

        with self._shared_lookup(wire_name):
            if not await self._table.attempt(read, seconds):
                if must_wait:
                    return await ask()
                await self._engines.attempt(ask, seconds)
        return self._known.get(wire_name, before or (began, {}))[1]

    def _recent(self, wire_name: str, seconds: float) -> Declarations | None:
        known = self._known.get(wire_name)
        return known[1] if known is not None and time.monotonic() - known[0] < seconds else None

    def _remember(self, wire_name: str, asked_at: float, declarations: Declarations) -> Declarations:
        if len(self._known) >= MAX_NAMES:
            self._known.clear()
        self._known[wire_name] = asked_at, declarations
        return declarations

    @contextmanager
    def _shared_lookup(self, wire_name: str) -> Iterator[None]:
        ended = self._awaited[wire_name] = asyncio.get_running_loop().create_future()
        try:
            yield
        finally:
            ended.set_result(None)
            if self._awaited.get(wire_name) is ended:
                del self._awaited[wire_name]


def _refusal(error: InvalidValue) -> InvalidCommand:
    return InvalidCommand(error.path[1:], f"{error.path[1:]} {error.message}")
