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
# A key that was erased since it was read stays so, also if its name has a new one.
_REPLACE: Final = """
UPDATE tidelog.data_keys k SET wrapped = c.after
FROM unnest($1::text[], $2::text[], $3::text[]) c (name, before, after)
WHERE k.name = c.name AND k.wrapped = c.before RETURNING 1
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


async def page(connection: Connection, after: str, limit: int) -> list[tuple[str, bytes]]:
    """The next names, with their wrapped keys."""
    query = "SELECT name, wrapped FROM tidelog.data_keys WHERE name > $1 ORDER BY name LIMIT $2"
    return [(name, wrapped.encode()) for name, wrapped in await connection.fetch(query, after, limit)]


async def replace(connection: Connection, changes: Sequence[tuple[str, bytes, bytes]]) -> int:
    """For each name, replace one wrapping of its key by another. Returns how many still had the first."""
    rows = [(name, before.decode(), after.decode()) for name, before, after in changes]
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        return len(await connection.fetch(_REPLACE, *zip(*rows, strict=True)))


async def delete(connection: Connection, name: str) -> bool:
    """Delete a key. Returns whether there was one."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        return bool(await connection.fetch("DELETE FROM tidelog.data_keys WHERE name = $1 RETURNING 1", name))
