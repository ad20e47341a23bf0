"""The steps of a first attempt are in the job's row. `job_transitions` reads as it did in 0.2.0."""

from dataclasses import astuple, replace
from uuid import uuid4

import pytest
from tests.projections.log import TOPICS, log_of
from tests.projections.story import JOB, Story, at_start, batch_of
from tests.projections.tables import Tables

from tidelog.roles.projector import rebuild
from tidelog_events.transitions import JobTransition
from tidelog_postgres.migration import ensure_schema
from tidelog_postgres.statements import execute_rows, insert
from tidelog_projections.projection import Projection
from tidelog_projections.tables.rows import TRANSITION_COLUMNS, transition_row
from tidelog_projections.versions import PROJECTION

STORED = "SELECT job_id, type FROM stored_transitions ORDER BY sequence"
FILES = "SELECT pg_relation_filenode('jobs'), pg_relation_filenode('{}')"
KIND = "SELECT relkind::text FROM pg_class WHERE oid = 'job_transitions'::regclass"


def short_job():
    story = Story()
    story.enqueue()
    story.pass_time(1)
    story.claim()
    story.pass_time(2)
    story.report()
    return story


def transitions(story):
    return [transition_row(event) for event in story.events if isinstance(event, JobTransition)]


async def history(projection, job_id=JOB):
    return [astuple(step) for step in await projection.history(job_id)]


async def create_tables_of_0_2_0(tables):
    released = {number: sql for number, sql in PROJECTION.migrations.items() if number <= 20}
    await ensure_schema(tables.connection, replace(PROJECTION, migrations=released, functions=""))


async def test_only_steps_that_the_row_cannot_show_are_stored(projection, tables):
    story = short_job()
    story.enqueue("default/odd", actor="ann")
    story.claim()
    story.report("default/odd", "Cancelled", cause="not needed")
    story.enqueue("default/late", due_time="2026-01-02T00:00:00Z")
    story.do("reschedule", job_id="default/late")
    for event in story.events:  # each from its row
        await Projection(projection.postgres).apply(batch_of([event]))
    assert await history(projection) == transitions(story)[:3]
    assert await history(projection, "default/odd") == transitions(story)[3:6]
    assert await history(projection, "default/late") == [transitions(story)[6]]
    assert await tables.tuples(STORED) == [("default/odd", "enqueued"), ("default/odd", "cancelled")]

    await tables.rows("SET enable_seqscan = off")
    join = "SELECT * FROM job_tags JOIN job_transitions USING (job_id) WHERE key = 'tenant'"
    await tables.connection.execute("SET enable_hashjoin = off; SET enable_mergejoin = off")
    plan = [line for (line,) in await tables.tuples(f"EXPLAIN {join}")]
    assert sum("Index Cond: (job_id = job_tags.job_id)" in line for line in plan) == 4, plan


async def test_a_projector_does_not_read_back_the_jobs_that_it_has_written(dsn):
    async with await Projection.connect(dsn, max_connections=1) as projection:
        for event in short_job().events:
            await projection.apply(batch_of([event]))
        async with projection.postgres.session() as connection:
            await connection.execute("SELECT pg_stat_force_next_flush()")
            used = await connection.fetchrow(
                "SELECT n_tup_ins, n_tup_upd, idx_scan FROM pg_stat_user_tables WHERE relname = 'jobs'"
            )
    assert tuple(used) == (1, 2, 2)


async def test_an_upgrade_keeps_steps_and_grants_and_the_view_takes_deletes(postgres_dsn):
    story, role = short_job(), f"reader_{uuid4().hex}"
    enqueued, leased, succeeded = transitions(story)
    old_insert = insert("job_transitions", TRANSITION_COLUMNS, "DO NOTHING")
    async with Tables.of(postgres_dsn) as tables:
        await create_tables_of_0_2_0(tables)
        await tables.connection.execute(
            f"CREATE ROLE {role}; GRANT SELECT ON job_transitions TO {role} WITH GRANT OPTION"
        )
        async with (
            await Projection.connect(postgres_dsn, max_connections=1) as old,
            old.postgres.session() as connection,
        ):
            await connection.execute("SET search_path = tidelog")
            await execute_rows(connection, old_insert, [enqueued, leased, succeeded])
            files = await tables.tuples(FILES.format("job_transitions"))
            async with await Projection.connect(postgres_dsn, migrate=True) as new:
                assert await tables.tuples(FILES.format("stored_transitions")) == files, (
                    "a table was rewritten"
                )
                assert await tables.tuples(KIND) == [("v",)]
                assert await history(new) == [enqueued, leased, succeeded]

                await connection.execute("DELETE FROM job_transitions")
                await new.apply(batch_of(story.events))
                await connection.execute("DELETE FROM job_transitions WHERE ordinal <= 0")
                assert await history(new) == [leased, succeeded]
                await connection.execute("WITH steps AS (DELETE FROM job_transitions) DELETE FROM jobs")
                assert await history(new) == []
        may_read = "SELECT has_table_privilege($1, 'job_transitions', 'SELECT WITH GRANT OPTION')"
        assert await tables.tuples(may_read, role) == [(True,)]
        await tables.connection.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE INDEX ON job_transitions (at)",
        "GRANT SELECT (job_id) ON job_transitions TO PUBLIC",
        "ALTER TABLE job_transitions ENABLE ROW LEVEL SECURITY",
        "CREATE PUBLICATION everything FOR ALL TABLES",
    ],
)
async def test_an_upgrade_keeps_the_table_if_a_user_has_built_on_it(postgres_dsn, statement):
    async with Tables.of(postgres_dsn) as tables:
        await create_tables_of_0_2_0(tables)
        await tables.rows(statement)
        await ensure_schema(tables.connection, PROJECTION)
        assert await tables.tuples(KIND) == [("r",)]


async def test_a_view_of_a_user_gets_all_steps_and_a_rebuild_without_it_saves_space(postgres_dsn):
    story = short_job()
    async with Tables.of(postgres_dsn) as tables:
        await create_tables_of_0_2_0(tables)
        await tables.rows("CREATE VIEW public.report AS SELECT type FROM job_transitions ORDER BY ordinal")
        async with await Projection.connect(postgres_dsn, migrate=True) as projection:
            await projection.apply(batch_of(story.events))
            assert await tables.tuples("TABLE public.report") == [("enqueued",), ("leased",), ("succeeded",)]
            await tables.rows("DELETE FROM job_transitions WHERE ordinal = 1")
            await rebuild(await log_of(short_job()), TOPICS, projection, clock=at_start)
            assert await tables.tuples("TABLE public.report") == [("enqueued",), ("leased",), ("succeeded",)]
            await tables.rows("DROP VIEW public.report")
            await rebuild(await log_of(story), TOPICS, projection, clock=at_start)
            assert await history(projection) == transitions(story)
            assert await tables.tuples(STORED) == []
