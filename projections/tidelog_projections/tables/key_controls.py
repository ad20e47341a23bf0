"""The table `key_controls`: what events change about single concurrency keys, and writing it.

An event replaces one part of a row. So a rebuild may apply old events to newer rows, and ends right.
"""

from typing import TYPE_CHECKING, Final, TypeAlias

from tidelog_events.identity import QueueName
from tidelog_events.instants import from_seconds, to_seconds
from tidelog_events.key_controls import KeyControls
from tidelog_events.limits import Rate
from tidelog_postgres.statements import Row, execute_rows, insert, names, storable, unnest

if TYPE_CHECKING:
    from collections.abc import Collection

    import asyncpg

    from tidelog_events.transitions import KeyEvent
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

KeyRows: TypeAlias = dict[tuple[QueueName, str], KeyControls]
"""The controls of some keys of one partition, by queue and key."""

KEY_COLUMNS: Final = (
    ("queue", "text"),
    ("concurrency_key", "text"),
    ("partition", "integer"),
    ("paused_at", "timestamptz"),
    ("paused_by", "text"),
    ("paused_until", "timestamptz"),
    ("concurrency_limit", "bigint"),
    ("rate_limit", "integer"),
    ("rate_window", "double precision"),
    ("rate_burst", "integer"),
    ("weight", "integer"),
    ("set_at", "timestamptz"),
    ("set_by", "text"),
)
_KEY: Final = KEY_COLUMNS[:3]
_FOUND: Final = f"""{unnest(_KEY)}, LATERAL (
    SELECT ctid AS place, * FROM key_controls
    WHERE ({names(_KEY)}) = (new.queue, new.concurrency_key, new.partition) LIMIT 1
) AS found"""
_READ: Final = f"SELECT found.* FROM {_FOUND}"
_DELETE: Final = f"DELETE FROM key_controls WHERE ctid = ANY(ARRAY(SELECT place FROM {_FOUND}))"
_PUT: Final = insert(
    "key_controls",
    KEY_COLUMNS,
    f"({names(_KEY)}) DO UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name, _ in KEY_COLUMNS[3:]),
)


def read_controls(row: asyncpg.Record) -> KeyControls:
    """A record from a row of `KEY_COLUMNS`."""
    limit = row["rate_limit"]
    return KeyControls(
        **{name: row[name] for name in KeyControls.__struct_fields__ if name not in ("limit", "rate")},
        limit=row["concurrency_limit"],
        rate=None if limit is None else Rate(limit, from_seconds(row["rate_window"]), row["rate_burst"]),
    )


def _row(controls: KeyControls) -> Row:
    rate = controls.rate
    return (
        controls.queue,
        controls.concurrency_key,
        controls.partition,
        controls.paused_at,
        storable(controls.paused_by),
        controls.paused_until,
        controls.limit,
        *((None, None, None) if rate is None else (rate.limit, to_seconds(rate.window_seconds), rate.burst)),
        controls.weight,
        controls.set_at,
        storable(controls.set_by),
    )


async def read_keys(connection: Connection, events: Collection[KeyEvent]) -> KeyRows:
    """The stored controls of the keys that the events name."""
    keys = {(event.queue, event.concurrency_key, event.partition) for event in events}
    rows = await connection.fetch(_READ, *zip(*keys, strict=True)) if keys else []
    return {(row["queue"], row["concurrency_key"]): read_controls(row) for row in rows}


async def write_keys(connection: Connection, keys: KeyRows) -> None:
    """Write changed controls, and delete the rows of the keys that have none left."""
    await execute_rows(connection, _PUT, (_row(each) for each in keys.values() if not each.is_default))
    await execute_rows(connection, _DELETE, (_row(each)[:3] for each in keys.values() if each.is_default))
