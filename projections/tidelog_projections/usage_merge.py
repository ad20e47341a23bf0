"""Replaces the rows of usage that a rebuild has counted again, and keeps those that are older than the log.

In each partition, the *cut* is the first hour of which the log has all that the old tables have counted.
The rows from that hour on are replaced, and the position with them. If the old or the new position is before
the cut, the partition stays as it is, and a projector continues from the old position.

Gaps are only ever added, because a later rebuild cannot see what the log had lost before an earlier one.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from tidelog_events.instants import Instant
from tidelog_postgres.connection import SCHEMA
from tidelog_projections.tables.usage import (
    COVERAGE,
    DAYS,
    FIGURES,
    HOUR,
    HOURS,
    KEY_COLUMNS,
    adding_hours,
    day_of,
    days_of,
    hour_of,
)

if TYPE_CHECKING:
    import asyncpg

    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

USAGE_TABLES: Final = frozenset({HOURS, DAYS, COVERAGE})

_COLUMNS: Final = f"{KEY_COLUMNS}, {', '.join(FIGURES)}"
_SAME_ROW: Final = " AND ".join(f"o.{name} = n.{name}" for name in KEY_COLUMNS.split(", "))
_EXISTING: Final = f"SELECT tablename FROM pg_tables WHERE schemaname = '{SCHEMA}' AND tablename = ANY($1)"
_BOTH_POSITIONS: Final = f"""
SELECT partition, o.first_event_at AS old_first, o.last_event_at AS old_last, n.first_event_at AS new_first,
    n.last_event_at AS new_last, n.gaps @> n.first_event_at AS begins_in_gap
FROM {{new}}.{COVERAGE} n JOIN {SCHEMA}.{COVERAGE} o USING (partition) WHERE n.first_event_at IS NOT NULL
"""
_ADD_PARTITIONS: Final = f"""
INSERT INTO {SCHEMA}.{COVERAGE} (partition) SELECT partition FROM {{new}}.{COVERAGE} ON CONFLICT DO NOTHING
"""
# If the new log has fewer partitions, a position that never moves would keep usage incomplete.
_DROP_PARTITIONS: Final = f"""
WITH gone AS (
    DELETE FROM {SCHEMA}.{COVERAGE} WHERE partition > (SELECT max(partition) FROM {{new}}.{COVERAGE})
    RETURNING gaps
)
UPDATE {SCHEMA}.{COVERAGE} SET gaps = gaps + (SELECT range_agg(gaps) FROM gone)
WHERE partition = 0 AND EXISTS (SELECT FROM gone)
"""
_TAKE_POSITION: Final = f"""
UPDATE {SCHEMA}.{COVERAGE} o SET
    sequence = n.sequence, last_event_at = n.last_event_at,
    complete_until = greatest(o.complete_until, n.complete_until),
    first_event_at = coalesce(o.first_event_at, n.first_event_at),
    gaps = o.gaps + (n.gaps + tstzmultirange(tstzrange($3, $4)))
        * tstzmultirange(tstzrange(CASE WHEN o.first_event_at IS NOT NULL THEN $2::timestamptz END, NULL))
FROM {{new}}.{COVERAGE} n WHERE o.partition = $1 AND n.partition = $1
"""
_SECOND_DAY: Final = "$2::timestamptz + interval '24 hours'"
_HOURS_OF_FIRST_DAY: Final = f"""(
    SELECT * FROM {SCHEMA}.{HOURS}
    WHERE partition = $1 AND window_start >= $2 AND window_start < {_SECOND_DAY}
) AS hours"""
_OLDER_HOURS: Final = f"""
SELECT {_COLUMNS} FROM {SCHEMA}.{HOURS} o LEFT JOIN {{new}}.{COVERAGE} USING (partition)
WHERE (first_event_at IS NULL OR window_start < first_event_at)
    AND NOT EXISTS (SELECT FROM {{new}}.{HOURS} n WHERE {_SAME_ROW})
"""


async def merge_usage(
    connection: Connection, new: str, lost: Mapping[int, tuple[int, int]], timeout: float
) -> None:
    """Bring the usage of the schema `new` into the old tables, in the caller's transaction.

    If one of the old tables is missing, the swap replaces the others. Then the new ones get the older rows.

    Args:
        connection: holds the lock that projectors wait for.
        new: the schema of the rebuild.
        lost: for each partition whose log has lost its end, the times between which it lacks events.
        timeout: for a statement on a whole table, in seconds.
    """
    existing = {name for (name,) in await connection.fetch(_EXISTING, USAGE_TABLES)}
    if existing != USAGE_TABLES:
        if HOURS in existing:
            keep = f"WITH hours AS ({_OLDER_HOURS.format(new=new)}), {adding_hours(f'{new}.')} SELECT"
            await connection.execute(keep, timeout=timeout)
        return
    await connection.execute(_ADD_PARTITIONS.format(new=new))
    await connection.execute(_DROP_PARTITIONS.format(new=new))
    for row in await connection.fetch(_BOTH_POSITIONS.format(new=new)):
        if (cut := _cut(row)) is None:
            continue
        partition = row["partition"]
        await _replace_rows(connection, new, partition, cut, timeout)
        since, until = lost.get(partition, (cut, cut - HOUR))
        gap = hour_of(since), hour_of(until + HOUR)
        await connection.execute(_TAKE_POSITION.format(new=new), partition, cut, *gap)


def _cut(row: asyncpg.Record) -> Instant | None:
    """The hour from which a partition's rows are replaced. None if they all stay."""
    old_first, new_first = row["old_first"], row["new_first"]
    if row["old_last"] is None or (old_first == new_first and not row["begins_in_gap"]):
        return hour_of(new_first)
    cut = hour_of(max(old_first or 0, new_first) + HOUR)
    return cut if min(row["old_last"], row["new_last"]) >= cut else None


async def _replace_rows(
    connection: Connection, new: str, partition: int, cut: Instant, timeout: float
) -> None:
    """Replace the hours from the cut on, and the days. The day of the cut has old and new hours."""
    hours = f"SELECT {_COLUMNS} FROM {new}.{HOURS} WHERE partition = $1 AND window_start >= $2"
    await _make_equal(connection, HOURS, hours, partition, cut, timeout=timeout)
    days = (
        f"SELECT {_COLUMNS} FROM {new}.{DAYS} WHERE partition = $1 AND window_start >= {_SECOND_DAY}"
        f" UNION ALL {days_of(_HOURS_OF_FIRST_DAY)}"
    )
    await _make_equal(connection, DAYS, days, partition, day_of(cut), timeout=timeout)


async def _make_equal(
    connection: Connection, table: str, rows: str, partition: int, since: Instant, *, timeout: float
) -> None:
    """Change only the rows that differ, since triggers and subscribers see each change."""
    old = f"{SCHEMA}.{table}"
    olds, news = (", ".join(f"{side}.{name}" for name in FIGURES) for side in ("o", "n"))
    delete = (
        f"DELETE FROM {old} o WHERE partition = $1 AND window_start >= $2"
        f" AND NOT EXISTS (SELECT FROM ({rows}) n WHERE {_SAME_ROW})"
    )
    update = (
        f"UPDATE {old} o SET ({', '.join(FIGURES)}) = ({news}) FROM ({rows}) n"
        f" WHERE {_SAME_ROW} AND o.window_start >= $2 AND ({olds}) <> ({news})"
    )
    insert = (
        f"INSERT INTO {old} ({_COLUMNS}) SELECT * FROM ({rows}) n"
        f" WHERE NOT EXISTS (SELECT FROM {old} o WHERE {_SAME_ROW} AND o.window_start >= $2)"
    )
    for statement in (delete, update, insert):
        await connection.execute(statement, partition, since, timeout=timeout)
