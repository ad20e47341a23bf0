"""Where data keys are kept: outside of the log, so that they can be deleted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from tidelog_events.errors import TidelogError
from tidelog_projections.tables import data_keys

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection


class KeyStoreUnavailable(TidelogError):
    """The store of the data keys failed, or did not respond in time. It is safe to repeat the call."""


@runtime_checkable
class KeyStore(Protocol):
    """Keeps data keys by their names. It only gets them wrapped: encrypted with a key of the application.

    If the store cannot be reached, each method must raise. A process may call them on several event loops.
    """

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        """The keys with these names. A name that is missing in the result counts as erased."""
        ...

    async def add(self, keys: Mapping[str, bytes]) -> None:
        """Store keys durably. A name that has a key must keep it, also if two processes add it at once."""
        ...

    async def delete(self, name: str) -> bool:
        """Delete a key for good. Returns whether there was one."""
        ...


class MemoryKeyStore:
    """A `KeyStore` that lasts as long as its process, for tests. The harness has one."""

    def __init__(self) -> None:
        self._keys: dict[str, bytes] = {}

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        return {name: key for name in names if (key := self._keys.get(name)) is not None}

    async def add(self, keys: Mapping[str, bytes]) -> None:
        for name, key in keys.items():
            self._keys.setdefault(name, key)

    async def delete(self, name: str) -> bool:
        return self._keys.pop(name, None) is not None


class PostgresKeyStore:
    """The table `data_keys`. `projection` returns the connection, and opens it if necessary."""

    def __init__(self, projection: Callable[[], Awaitable[Projection]]) -> None:
        self._projection = projection

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        return await (await self._projection()).read(data_keys.get, names)

    async def add(self, keys: Mapping[str, bytes]) -> None:
        await (await self._projection()).read(data_keys.add, keys)

    async def delete(self, name: str) -> bool:
        return await (await self._projection()).read(data_keys.delete, name)


@asynccontextmanager
async def asking(store: KeyStore, timeout: float) -> AsyncIterator[None]:
    """Bound the calls of a store in the block, and raise `KeyStoreUnavailable` for any of their errors."""
    try:
        # The harness calls its store without an event loop, too.
        async with nullcontext() if type(store) is MemoryKeyStore else asyncio.timeout(timeout):
            yield
    except TimeoutError as error:
        raise KeyStoreUnavailable(
            f"The store of the data keys did not respond within {timeout:g} s."
        ) from error
    except TidelogError as error:
        raise KeyStoreUnavailable(f"The store of the data keys failed: {error}") from error
    except Exception as error:  # its message may have the store's credentials
        raise KeyStoreUnavailable(
            f"The store of the data keys failed with {type(error).__name__}."
        ) from error
