"""No query costs more because there are more jobs. `make queries` measures the same at 1,000,000 jobs."""

from bench.monitor import QUERIES, explain, fill, most_buffers

from tidelog_projections.projection import Projection

_JOBS = 30_000
"""With so many, a statement that lacks its index accesses more buffers than it may."""


async def _excessive(projection: Projection, dropped: str | None = None) -> dict[str, int]:
    """The queries that access too many buffers. If an index is dropped, only the first of them."""
    found = {}
    async with projection.postgres.session() as connection:
        now = await connection.fetchval("SELECT now()")
        transaction = connection.transaction(isolation="repeatable_read")
        await transaction.start()
        if dropped is not None:
            await connection.execute(f"DROP INDEX tidelog.{dropped}")
        for name, query in QUERIES.items():
            buffers = max((await explain(connection, query, now)).buffers)
            if buffers > most_buffers(name):
                found[name] = buffers
                if dropped is not None:
                    break
        await transaction.rollback()
    return found


async def test_no_query_scans_a_table_and_each_index_is_needed(projection, monkeypatch):
    monkeypatch.setattr("tidelog_projections.read.payloads.MAX_JOBS", 600)  # later statements are the same
    await fill(projection, "failures", _JOBS)
    assert await _excessive(projection) == {}
    async with projection.postgres.session() as connection:
        indexes = await connection.fetch(
            "SELECT indexrelname AS name FROM pg_stat_user_indexes"
            " WHERE schemaname = 'tidelog' AND relname IN ('jobs', 'audit')"
            # Others are for handlers and `tidelog doctor`, which look at few jobs of a batch or order key.
            " AND indexrelname NOT LIKE '%pkey' AND indexrelname NOT IN"
            " ('jobs_members', 'jobs_members_left', 'jobs_batches_left', 'jobs_in_order', 'jobs_stopping')"
        )
    useless = [row["name"] for row in indexes if not await _excessive(projection, row["name"])]
    assert useless == []
