"""The tables as seen with plain SQL."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

_TABLES = (
    *("jobs", "job_transitions", "job_tags", "job_dependencies", "queues", "queue_depths", "queue_activity"),
    *("job_counts", "job_steps", "step_notes", "failure_groups", "workflow_shares"),
    *("schedules", "schedule_skips", "audit", "worker_shares", "roster", "job_types", "jobs_archive"),
)
_ALL_ROWS = {table: f"SELECT t::text AS row FROM {table} t ORDER BY 1" for table in _TABLES} | {  # noqa: S608
    "projection_position": "SELECT (partition, sequence, next_offset, unread)::text AS row"
    " FROM projection_position ORDER BY 1",
    "projection_rejects": "SELECT (partition, log_offset, reason, value)::text AS row"
    " FROM projection_rejects ORDER BY 1",
}

_FAILURES_KEPT = """
SELECT failure_group, queue, retrying, dead_lettered, quarantined
FROM failure_groups WHERE retrying + dead_lettered + quarantined > 0 ORDER BY 1, 2
"""
_FAILURES_COUNTED = """
SELECT failure_group, queue, count(*) FILTER (WHERE terminal_at IS NULL),
    count(*) FILTER (WHERE state = 'DeadLettered'), count(*) FILTER (WHERE state = 'Quarantined')
FROM jobs WHERE failure_group IS NOT NULL GROUP BY 1, 2 ORDER BY 1, 2
"""
_WORKFLOWS_KEPT = """
SELECT workflow_id, partition, live, succeeded, failed, cancelled FROM workflow_shares ORDER BY 1, 2
"""
_WORKFLOWS_COUNTED = """
SELECT workflow_id, partition, count(*) FILTER (WHERE state_ordinal < 3),
    count(*) FILTER (WHERE state_ordinal = 3), count(*) FILTER (WHERE state_ordinal > 4),
    count(*) FILTER (WHERE state_ordinal = 4)
FROM jobs WHERE workflow_id IS NOT NULL AND wire_name <> 'tidelog.join' GROUP BY 1, 2 ORDER BY 1, 2
"""

Rows = list[dict[str, Any]]


class Tables:
    """The schema `tidelog` of one database."""

    def __init__(self, connection: asyncpg.Connection[asyncpg.Record]) -> None:
        self.connection = connection

    @classmethod
    @asynccontextmanager
    async def of(cls, dsn: str) -> AsyncIterator[Tables]:
        """Those of the database with this DSN."""
        connection = await asyncpg.connect(dsn, server_settings={"search_path": "tidelog"})
        try:
            yield cls(connection)
        finally:
            await connection.close()

    async def until_blocking(self) -> None:
        """Wait until another session waits for a lock of this one."""
        waiters = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        while not await self.rows(waiters):
            pass

    async def rows(self, query: str, *arguments: object) -> Rows:
        """The rows of a query."""
        return [dict(row) for row in await self.connection.fetch(query, *arguments)]

    async def tuples(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        """The rows of a query, without column names."""
        return [tuple(row) for row in await self.connection.fetch(query, *arguments)]

    async def everything(self) -> dict[str, list[str]]:
        """The rows of all tables as text, without the times at which they were written."""
        return {
            table: [row for (row,) in await self.connection.fetch(query)]
            for table, query in _ALL_ROWS.items()
        }

    async def clear(self) -> None:
        """Delete all rows."""
        tables = ", ".join(_ALL_ROWS).replace("job_transitions", "stored_transitions")
        await self.connection.execute(f"TRUNCATE {tables}")

    async def check_counts(self) -> None:
        """Fail unless the counts of jobs and leases are those of the rows in `jobs`."""
        for kept, counted in (
            (
                "SELECT queue, state, count FROM queue_depths ORDER BY 1, 2",
                "SELECT queue, state, count(*) FROM jobs GROUP BY 1, 2 ORDER BY 1, 2",
            ),
            (
                "SELECT wire_name, queue, state, count FROM job_counts ORDER BY 1, 2, 3",
                "SELECT wire_name, queue, state, count(*) FROM jobs GROUP BY 1, 2, 3 ORDER BY 1, 2, 3",
            ),
            (_FAILURES_KEPT, _FAILURES_COUNTED),
            (_WORKFLOWS_KEPT, _WORKFLOWS_COUNTED),
            (
                "SELECT worker_id, leases FROM workers WHERE leases <> 0 ORDER BY 1",
                "SELECT lease_owner, count(*) FROM jobs WHERE lease_owner IS NOT NULL GROUP BY 1 ORDER BY 1",
            ),
        ):
            assert await self.tuples(kept) == await self.tuples(counted)
