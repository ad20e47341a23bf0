"""The tables `data_keys` and `erasures`, which clients write. They are not derived from the log.

A name has one row, whose key encrypts. A merged backup may add earlier keys, which only decrypt: their rows
have a line feed and a time after the name (`merge_data_key` in `functions.sql`).
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_MERGE_LOCK: Final = 0x71DE_0020
"""Advisory lock: the trigger holds it while a backup is merged."""
# A key that a crash loses would take the data of its jobs with it, and an erased one must not come back.
_DURABLY: Final = """
SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'
"""
# The range matches a name and its merged keys, whose suffix begins with a line feed. It matches no other
# name, because names are printable and no printable character sorts before the space.
_FIND: Final = """
SELECT n.name, k.key_id, k.wrapped FROM unnest($1::text[]) n (name)
JOIN tidelog.data_keys k ON k.name >= n.name AND k.name < n.name || ' '
"""
_DELETE: Final = (
    "DELETE FROM tidelog.data_keys WHERE name >= $1 AND name < $1 || ' ' RETURNING key_id, wrapped"
)
# In order, so that two clients cannot wait for each other.
_ADD: Final = """
INSERT INTO tidelog.data_keys (name, key_id, wrapped)
SELECT * FROM unnest($1::text[], $2::text[], $3::text[]) ORDER BY 1 ON CONFLICT (name) DO NOTHING
"""
# A key that was erased since it was read stays erased, even if its name has a new key.
_REPLACE: Final = """
UPDATE tidelog.data_keys k SET wrapped = c.after
FROM unnest($1::text[], $2::text[], $3::text[]) c (name, before, after)
WHERE k.name = c.name AND k.wrapped = c.before RETURNING 1
"""
_MARK: Final = """
INSERT INTO tidelog.erasures (name, actor, deleted, key_ids) VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING
"""
# If the name had a key at the upgrade, an id in `earlier_keys` may belong to that key, which was not erased
# then. So the row serves as a mark only while that key is stored, or after it has been erased.
_EARLIER: Final = """
SELECT name, key_ids FROM tidelog.earlier_keys e WHERE name = ANY($1) AND (
    key_created_at IS NULL
    OR EXISTS (SELECT FROM tidelog.erasures WHERE name = e.name AND erased_at >= e.key_created_at)
    OR EXISTS (
        SELECT FROM tidelog.data_keys
        WHERE name >= e.name AND name < e.name || ' ' AND created_at = e.key_created_at
    )
)
"""
_PAYLOADS: Final = """
(SELECT schedule_id, queue, wire_name, payload::text FROM tidelog.schedules
    WHERE starts_with(payload::text, $1) LIMIT $2)
UNION ALL
(SELECT job_id, queue, wire_name, payload::text FROM tidelog.jobs
    WHERE starts_with(payload::text, $1) LIMIT $2)
"""


class StoredKey(NamedTuple):
    """A wrapped data key. `key_id` is the `key` of its envelopes, or None if the store does not know it."""

    key_id: str | None
    wrapped: bytes


async def get(connection: Connection, names: Sequence[str]) -> dict[str, bytes]:
    """The wrapped keys that encrypt for these names."""
    rows = await connection.fetch("SELECT name, wrapped FROM tidelog.data_keys WHERE name = ANY($1)", names)
    return {name: wrapped.encode() for name, wrapped in rows}


async def find(connection: Connection, names: Sequence[str]) -> dict[str, list[StoredKey]]:
    """All keys with these names, including those of merged backups."""
    found: dict[str, list[StoredKey]] = {}
    for name, key_id, wrapped in await connection.fetch(_FIND, names):
        found.setdefault(name, []).append(StoredKey(key_id, wrapped.encode()))
    return found


async def add(connection: Connection, keys: Mapping[str, StoredKey]) -> None:
    """Store each key, unless its name already has one."""
    rows = [(name, key.key_id, key.wrapped.decode()) for name, key in keys.items()]
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        await connection.execute(_ADD, *zip(*rows, strict=True))


async def page(connection: Connection, after: str, limit: int) -> list[tuple[str, bytes]]:
    """The names of the next rows, with their wrapped keys."""
    query = "SELECT name, wrapped FROM tidelog.data_keys WHERE name > $1 ORDER BY name LIMIT $2"
    return [(name, wrapped.encode()) for name, wrapped in await connection.fetch(query, after, limit)]


def key_name(row_name: str) -> str:
    """The name of the data key in a row of `page`."""
    return row_name.partition("\n")[0]


async def replace(connection: Connection, changes: Sequence[tuple[str, bytes, bytes]]) -> int:
    """Replace the old wrapping of each row's key with a new one. Returns how many rows were changed."""
    rows = [(name, before.decode(), after.decode()) for name, before, after in changes]
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        return len(await connection.fetch(_REPLACE, *zip(*rows, strict=True)))


async def erase(
    connection: Connection,
    name: str,
    actor: str | None,
    ids_of: Callable[[list[StoredKey]], list[str] | None],
) -> bool:
    """Delete all keys of a name and leave a mark, in one transaction. Returns whether there was a key."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        await connection.execute("SELECT pg_advisory_xact_lock_shared($1)", _MERGE_LOCK)
        rows = await connection.fetch(_DELETE, name)
        deleted = [StoredKey(key_id, wrapped.encode()) for key_id, wrapped in rows]
        await connection.execute(_MARK, name, actor, bool(deleted), ids_of(deleted))
    return bool(deleted)


async def mark(
    connection: Connection, name: str, actor: str | None, key_ids: list[str] | None, deleted: bool
) -> None:
    """Record the erasure of a key that was kept in the application's own key store."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_DURABLY)
        await connection.execute(_MARK, name, actor, deleted, key_ids)


async def marks(connection: Connection, names: Sequence[str]) -> list[tuple[str, list[str] | None]]:
    """The name and the key ids of each erasure of these names, including those of release 0.3.0."""
    from asyncpg import InsufficientPrivilegeError

    rows = await connection.fetch("SELECT name, key_ids FROM tidelog.erasures WHERE name = ANY($1)", names)
    with suppress(InsufficientPrivilegeError):  # the contract asks for no grant on `earlier_keys`
        rows += await connection.fetch(_EARLIER, names)
    return [(name, key_ids) for name, key_ids in rows]


async def payloads(connection: Connection, prefix: str, limit: int) -> list[tuple[str, str, str, str]]:
    """The id, queue, wire name and payload of some schedules and jobs whose payloads begin with a prefix."""
    return [tuple(row) for row in await connection.fetch(_PAYLOADS, prefix, limit)]
