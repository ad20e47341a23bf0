"""The table `idempotency_keys`, which monitors write: for which jobs each Idempotency-Key was used."""

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# The update changes nothing. It waits for a concurrent insert, and returns its row.
_RESERVE: Final = """
INSERT INTO tidelog.idempotency_keys AS known (key_digest, jobs_digest) VALUES ($1, $2)
ON CONFLICT (key_digest) DO UPDATE SET jobs_digest = known.jobs_digest
RETURNING jobs_digest, used_at = now()
"""


class Reservation(NamedTuple):
    """The jobs for which a key was first used, and whether that was now."""

    jobs_digest: str
    is_new: bool


async def reserve(connection: Connection, key_digest: str, jobs_digest: str) -> Reservation:
    """Reserve a key for some jobs, unless it is reserved already."""
    [row] = await connection.fetch(_RESERVE, key_digest, jobs_digest)
    return Reservation(*row)


async def release(connection: Connection, key_digest: str) -> None:
    """Make a key free again."""
    await connection.execute("DELETE FROM tidelog.idempotency_keys WHERE key_digest = $1", key_digest)
