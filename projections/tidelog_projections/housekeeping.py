"""Deletes and merges the rows that are too old to keep, in slices that each have a transaction."""

from functools import partial
from typing import TYPE_CHECKING, Final

from tidelog_events.instants import SECOND, Instant
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.errors import ProjectionRefused, QueryTimeout
from tidelog_postgres.silence import end_silent
from tidelog_postgres.statements import row_count
from tidelog_projections.apply import begin
from tidelog_projections.tables import job_values, statistics, usage

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection, Postgres

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_SLICE_ROWS: Final = 1_000
_DAY: Final = 24 * 3_600 * SECOND
_HOUSEKEEPING_LOCK: Final = 0x71DE_0006
"""Advisory lock: two projectors that work on the same rows could deadlock."""
# A slice that waits for a lock may hold rows that a batch needs.
_TAKE_TURN: Final = "SELECT pg_try_advisory_xact_lock($1), set_config('lock_timeout', '500ms', true)"


def _delete(table: str, condition: str) -> str:
    """SQL that deletes a slice. It checks the condition again, since a batch may change a row meanwhile."""
    rows = f"SELECT ctid FROM {table} WHERE {condition} LIMIT {_SLICE_ROWS}"
    return f"DELETE FROM {table} WHERE ctid = ANY(ARRAY({rows})) AND ({condition}) IS TRUE"


_SILENT: Final = f"""
SELECT worker_id FROM worker_shares GROUP BY worker_id
HAVING max(last_seen) < $1 AND sum(leases) = 0 LIMIT {_SLICE_ROWS}
"""
_KEPT: Final = {
    f"DELETE FROM worker_shares WHERE worker_id = ANY(ARRAY({_SILENT})) AND last_seen < $1": 7 * _DAY,
    _delete("roster", "left_at < $1"): 7 * _DAY,
    _delete("failure_groups", "last_at < $1 AND retrying + dead_lettered + quarantined = 0"): 14 * _DAY,
    _delete("idempotency_keys", "used_at < $1"): _DAY,
    _delete("queue_activity", "window_start < $1"): statistics.HOURS_KEPT,
}
_MERGE_MINUTES: Final = (
    f"WITH minutes AS ({_delete('queue_activity', 'window_seconds = 60 AND window_start < $1')} RETURNING *)"
    f" {statistics.ADD_MINUTES_TO_HOURS}"
)
# No row goes before its time is a gap in all partitions, even if the first statement has failed.
_IS_EXPIRED_USAGE: Final = f"window_start < $1 AND NOT EXISTS ({usage.UNNOTED_EXPIRIES})"
_EXPIRE_USAGE: Final = (
    usage.NOTE_EXPIRY,
    _delete(usage.DAYS, _IS_EXPIRED_USAGE),
    _delete(usage.HOURS, _IS_EXPIRED_USAGE),
)


async def delete_old(postgres: Postgres, now: Instant) -> None:
    """Work through all tables, unless another process does. An error of one table is raised at the end.

    A row is old only if both `now` and the server's clock say so.
    """
    await postgres.run(partial(end_silent, lock=_HOUSEKEEPING_LOCK))
    now = min(now, await postgres.run(lambda connection: connection.fetchval("SELECT now()")))
    limits = {statement: Instant(now - kept) for statement, kept in _KEPT.items()}
    limits[_MERGE_MINUTES] = statistics.oldest_minute(now)
    limits |= dict.fromkeys(_EXPIRE_USAGE, usage.oldest_day(now))
    errors = []
    for statement, limit in limits.items():
        try:
            while await postgres.run(partial(_run_slice, statement, limit)):
                pass
        except (ProjectionRefused, QueryTimeout) as error:
            errors.append(error)
    after: str | None = "" if await postgres.run(job_values.is_used) else None
    while after is not None:
        after = await postgres.run(partial(_sweep_values, after))
    if errors:
        raise errors[0]


async def _sweep_values(after: str, connection: Connection) -> str | None:
    async with connection.transaction():
        return await job_values.sweep(connection, after) if await _take_turn(connection) else None


async def _take_turn(connection: Connection) -> bool:
    await begin(connection, SCHEMA)
    return bool(await connection.fetchval(_TAKE_TURN, _HOUSEKEEPING_LOCK))


async def _run_slice(statement: str, limit: Instant, connection: Connection) -> bool:
    """Returns whether there may be more."""
    async with connection.transaction():
        return bool(await _take_turn(connection) and row_count(await connection.execute(statement, limit)))
