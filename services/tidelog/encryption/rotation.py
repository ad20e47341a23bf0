"""Wraps the data keys in Postgres again, so that an old key of the application can be retired."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.encryption.envelope import Undecryptable
from tidelog.encryption.keys import Keys
from tidelog_projections.tables import data_keys

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_AT_ONCE: Final = 1_000


@dataclass(slots=True)
class Rewrapping:
    """What `rewrap_all` did.

    Attributes:
        key: the id of the current key.
        rewrapped, unchanged, failed: how many data keys have it now, had it already, and cannot be unwrapped.
        error: why the first of those cannot.
    """

    key: str
    rewrapped: int = 0
    unchanged: int = 0
    failed: int = 0
    error: str | None = None


async def rewrap_all(projection: Projection, keys: Keys) -> Rewrapping:
    """Wrap each data key with the current key. It may be repeated, and run while jobs do."""
    result, after = Rewrapping(keys.current.id), ""
    while page := await projection.read(data_keys.page, after, _AT_ONCE):
        changes: list[tuple[str, bytes, bytes]] = []
        for name, old in page:
            try:
                new = keys.rewrap(name, old)
            except Undecryptable as error:
                result.failed += 1
                result.error = result.error or str(error)
                continue
            if new == old:
                result.unchanged += 1
            else:
                changes.append((name, old, new))
        if changes:
            result.rewrapped += await projection.read(data_keys.replace, changes)
        after = page[-1][0]
    return result
