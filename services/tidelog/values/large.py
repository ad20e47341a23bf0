"""`LargeValues`: exchanges values for references, and references for values."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Final

from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog.values.reference import Reference
from tidelog.values.stores import MemoryValues, ValueStore
from tidelog_events.jsontext import JsonBytes

if TYPE_CHECKING:
    from tidelog.settings import Settings

TRANSFER_SECONDS: Final = 60.0
_MAX_CACHED_VALUE: Final = 65_536
_CACHE_BYTES: Final = 4 * 2**20
"""How much a process caches of the values that have at most `_MAX_CACHED_VALUE` bytes."""
NO_STORE: Final = "it has a large value, and TIDELOG_LARGE_VALUES is not set in this process"


class LargeValues:
    """The store of an installation on one event loop. Each method may raise `StoreUnavailable`."""

    def __init__(self, settings: Settings, store: ValueStore) -> None:
        self.settings, self.store = settings, store
        self.max_bytes = int(settings.large_values_limit)
        self._cache: dict[str, bytes] = {}
        """The small values that were loaded last. Each attempt of a job needs those of all its steps."""
        self._cached_bytes = 0

    async def put(self, text: bytes, timeout: float = TRANSFER_SECONDS) -> Reference:
        """Store a value whose size the caller has checked."""
        reference = Reference.new(text)
        async with self.asking(timeout):
            await self.store.put(reference.id, bytes(text))
        return reference

    @asynccontextmanager
    async def asking(self, timeout: float = TRANSFER_SECONDS) -> AsyncIterator[None]:
        """Bound the calls of the store in the block, and raise `StoreUnavailable` for their errors."""
        try:
            # The harness calls its store without an event loop, too.
            async with nullcontext() if type(self.store) is MemoryValues else asyncio.timeout(timeout):
                yield
        except TimeoutError as error:
            raise StoreUnavailable(
                f"The store of large values did not respond within {round(timeout, 1):g} s."
            ) from error
        except Exception as error:
            cause = DEFAULT_REDACTOR(f"{type(error).__name__}: {error}")
            raise StoreUnavailable(f"The store of large values failed with {cause}") from error

    async def get(self, reference: Reference, deadline: float = math.inf) -> JsonBytes:
        """Load a value by a monotonic `deadline`. Raises `ValueUnreadable` if it is missing or damaged."""
        if (found := self._cache.get(reference.id)) is None:
            async with self.asking(min(deadline - time.monotonic(), TRANSFER_SECONDS)):
                found = await self.store.get(reference.id)
        if found is None:
            raise ValueUnreadable(
                f"its large value {reference.id} is not in the store that TIDELOG_LARGE_VALUES names"
            )
        if not reference.matches(found):
            raise ValueUnreadable(
                f"its large value {reference.id} does not match its checksum, and needs a backup"
            )
        if len(found) <= _MAX_CACHED_VALUE and reference.id not in self._cache:
            self._cache[reference.id] = found
            self._cached_bytes += len(found)
            while self._cached_bytes > _CACHE_BYTES:
                self._cached_bytes -= len(self._cache.pop(next(iter(self._cache))))
        return JsonBytes(found)
