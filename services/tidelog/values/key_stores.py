"""Where data keys are kept: outside of the log, so that they can be deleted."""

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from tidelog.values.errors import StoreUnavailable


class KeyStoreUnavailable(StoreUnavailable):
    """The store of the data keys failed, or did not respond in time."""


@runtime_checkable
class KeyStore(Protocol):
    """Keeps data keys by their names. It only gets them wrapped: encrypted with a key of the application.

    If the store cannot be reached, each method must raise. A process may call them on several event loops.
    """

    async def get(self, names: Sequence[str]) -> Mapping[str, bytes]:
        """The keys with these names. A name that has no key is left out."""
        ...

    async def add(self, keys: Mapping[str, bytes]) -> None:
        """Store keys durably. A name that has a key must keep it, even if two processes add it at once."""
        ...

    async def delete(self, name: str) -> bool:
        """Delete a key permanently. Returns whether there was one."""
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
