"""What the audit knows of the settings that a queue had earlier."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from tidelog_events.identity import QueueName
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection


class Change(NamedTuple):
    """When a command changed a queue, and what it set. `detail` is None for pauses and in old entries."""

    at: Instant
    detail: JsonBytes | None


async def last_changes(connection: Connection, queue: QueueName, before: Instant) -> dict[str, Change]:
    """For each type of command, the last one before a time, or a later one if there was none."""
    rows = await connection.fetch(
        "SELECT DISTINCT ON (action) action, at, detail FROM tidelog.audit WHERE target = $1"
        " ORDER BY action, at < $2 DESC, at DESC, sequence DESC",
        queue,
        before,
    )
    return {action: Change(at, detail) for action, at, detail in rows}
