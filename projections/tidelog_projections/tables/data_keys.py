"""The table `data_keys`, which clients write. It is not derived from the log."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

# A key that a crash loses would take the data of its jobs with it, and an erased one must not come back.
_DURABLY: Final = """
SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'
"""
# In order, so that two clients cannot wait for each other.
_ADD: Final = """
INSERT INTO tidelog.data_keys (name, wrapped)
SELECT * FROM unnest($1::text[], $2::text[]) ORDER BY 1 ON CONFLICT (name) DO NOTHING
"""


async def get(connection: Connection, names: Sequence[str]) -> dict[str, bytes]:
    """The wrapped keys with these names."""
    rows = await connection.fetch("SELECT name, wrapped FROM tidelog.data_keys WHERE name = ANY($1)", names)
    return {name: wrapped.encode() for name, wrapped in rows}


async def add(connection: Connection, keys: Mapping[str, bytes]) -> None:
    """Store the keys whose names have none."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        await connection.execute(_ADD, list(keys), [wrapped.decode() for wrapped in keys.values()])


async def delete(connection: Connection, name: str) -> bool:
    """Delete a key. Returns whether there was one."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        return bool(await connection.fetch("DELETE FROM tidelog.data_keys WHERE name = $1 RETURNING 1", name))
