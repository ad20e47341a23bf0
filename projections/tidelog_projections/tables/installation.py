"""The table `installation`: what an installation remembers of itself, and the log does not have."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidelog_events.instants import Instant
    from tidelog_postgres.connection import Connection

_NOTE_FOLDER: Final = """
INSERT INTO tidelog.installation (has_had_folder) VALUES (true)
ON CONFLICT (is_this_one) DO UPDATE SET has_had_folder = true
"""
_ACKNOWLEDGE: Final = """
INSERT INTO tidelog.installation AS old (acknowledged_until) VALUES ($1)
ON CONFLICT (is_this_one) DO UPDATE SET acknowledged_until = greatest(old.acknowledged_until, $1)
"""


async def has_had_folder(connection: Connection) -> bool:
    """Whether a folder of large values has ever existed."""
    return bool(await connection.fetchval("SELECT has_had_folder FROM tidelog.installation"))


async def note_folder(connection: Connection) -> None:
    """Remember that a folder of large values exists."""
    await connection.execute(_NOTE_FOLDER)


async def acknowledged_until(connection: Connection) -> Instant | None:
    """The time of the newest loss that an operator has acknowledged."""
    until: Instant | None = await connection.fetchval("SELECT acknowledged_until FROM tidelog.installation")
    return until


async def acknowledge(connection: Connection, until: Instant) -> None:
    """Acknowledge all losses up to this time."""
    await connection.execute(_ACKNOWLEDGE, until)
