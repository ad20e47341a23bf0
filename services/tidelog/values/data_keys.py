"""`DataKeys`: the store of the data keys, together with the marks that `erase` leaves.

Only a mark makes a key erased. A key that is absent without one may come back with a backup. The marks are
in Postgres even if the application has its own store, so that a `KeyStore` needs only three methods. For
what release 0.3.0 has erased, the rows of `earlier_keys` serve as marks.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog.values.key_stores import KeyStore, KeyStoreUnavailable, MemoryKeyStore
from tidelog_events.errors import TidelogError
from tidelog_projections.tables import data_keys as table
from tidelog_projections.tables.data_keys import StoredKey

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.client")

OpenProjection: TypeAlias = Callable[[], Awaitable["Projection"]]
IdsOf: TypeAlias = Callable[[list[StoredKey]], list[str] | None]
"""Returns the key ids for the mark of some deleted keys, or None if they are not all known."""
Mark: TypeAlias = tuple[str, list[str] | None]
"""The name and the key ids of an erasure."""


class DataKeys:
    """Keys and marks in Postgres. `projection` returns the connection, and opens it if necessary."""

    def __init__(self, projection: OpenProjection) -> None:
        self._projection = projection

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        """The wrapped keys that encrypt for these names."""
        return await (await self._projection()).read(table.get, names)

    async def find(self, names: Sequence[str]) -> Mapping[str, list[StoredKey]]:
        """All keys with these names. After a restore, a name may have several."""
        return await (await self._projection()).read(table.find, names)

    async def add(self, keys: Mapping[str, StoredKey]) -> None:
        """Store the keys whose names have none."""
        await (await self._projection()).read(table.add, keys)

    async def erase(self, name: str, actor: str | None, ids_of: IdsOf) -> bool:
        """Delete the keys of a name, and leave a mark even if there are none. Returns whether there were."""
        return await (await self._projection()).read(table.erase, name, actor, ids_of)

    async def marks(self, names: Sequence[str]) -> Iterable[Mark]:
        """The erasures of these names."""
        return await (await self._projection()).read(table.marks, names)


class CustomDataKeys(DataKeys):
    """Keys in a store of the application, and marks in Postgres."""

    def __init__(self, store: KeyStore, projection: OpenProjection) -> None:
        super().__init__(projection)
        self.store = store

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        return await self.store.get(names)

    async def find(self, names: Sequence[str]) -> Mapping[str, list[StoredKey]]:
        return {name: [StoredKey(None, wrapped)] for name, wrapped in (await self.store.get(names)).items()}

    async def add(self, keys: Mapping[str, StoredKey]) -> None:
        await self.store.add({name: key.wrapped for name, key in keys.items()})

    async def erase(self, name: str, actor: str | None, ids_of: IdsOf) -> bool:
        """Delete the key, and then write the mark, so that no mark describes a key that still exists.

        If the call fails between the two, repeating it adds the mark.
        """
        key_ids = ids_of((await self.find([name])).get(name, []))
        deleted = await self.store.delete(name)
        await self._mark(name, actor, key_ids, deleted)
        return deleted

    async def marks(self, names: Sequence[str]) -> Iterable[Mark]:
        try:
            return await super().marks(names)
        except TidelogError as error:  # an observer without access to Postgres must not wait for it forever
            _logger.warning("Erased data keys count as missing, because Postgres cannot be read: %s", error)
            return []

    async def _mark(self, name: str, actor: str | None, key_ids: list[str] | None, deleted: bool) -> None:
        try:
            await (await self._projection()).read(table.mark, name, actor, key_ids, deleted)
        except TidelogError as error:  # a client with its own store may have no access to Postgres
            raise KeyStoreUnavailable(
                f"the data key {name!r} is deleted, but Postgres has not recorded the erasure, so its jobs "
                f"wait. Erase it again with access to Postgres. Cause: {error}"
            ) from error


class MemoryDataKeys(CustomDataKeys):
    """Keys and marks in memory, for the test harness. Its methods never wait."""

    def __init__(self) -> None:
        self.store = MemoryKeyStore()
        self._marks: list[Mark] = []

    async def marks(self, names: Sequence[str]) -> Iterable[Mark]:
        return [mark for mark in self._marks if mark[0] in names]

    async def _mark(self, name: str, actor: str | None, key_ids: list[str] | None, deleted: bool) -> None:  # noqa: ARG002
        self._marks.append((name, key_ids))


@asynccontextmanager
async def asking(store: DataKeys, timeout: float) -> AsyncIterator[None]:
    """Bound the calls of a store in the block, and raise `KeyStoreUnavailable` for any of their errors."""
    try:
        # The harness calls its store without an event loop, too.
        async with nullcontext() if type(store) is MemoryDataKeys else asyncio.timeout(timeout):
            yield
    except TimeoutError as error:
        raise KeyStoreUnavailable(
            f"The store of the data keys did not respond within {timeout:g} s."
        ) from error
    except TidelogError as error:
        raise KeyStoreUnavailable(
            f"The store of the data keys failed: {DEFAULT_REDACTOR(str(error))}"
        ) from error
    except Exception as error:  # its message may have the store's credentials
        raise KeyStoreUnavailable(
            f"The store of the data keys failed with {type(error).__name__}."
        ) from error
