"""What a rebuild keeps. `test_random_stories` proves that its rows are right."""

import tracemalloc
from uuid import uuid4

import pytest
from tests.at_work import at_work
from tests.projections.log import TOPICS, log_of, reach, write
from tests.projections.story import JOB, PARTITION, Story, at_start, batch_of, random_story
from tests.projections.tables import Tables

from tidelog.roles.projector import Projector, rebuild
from tidelog_projections.errors import RebuildRunning, SequenceGap
from tidelog_projections.projection import Projection
from tidelog_projections.read.queries import use_link
from tidelog_projections.rebuild import Rebuild
from tidelog_projections.tables.position import ProjectionPosition


async def test_a_running_projector_continues_after_a_rebuild(projection: Projection, tables: Tables) -> None:
    story = random_story(seed=8, steps=100)
    log = await log_of(story)
    async with at_work(Projector(log, TOPICS, projection, clock=at_start)):
        await reach(projection, story)
        async with Rebuild.begin(projection.postgres) as new:
            await new.restore([], [], [], ProjectionPosition(PARTITION))
            await new.apply(batch_of(story.events[:20]))
            await new.finish()
        # The new position is behind that of the projector, which has to go back.
        write(log, random_story(seed=8, steps=100, story=story))
        await reach(projection, story)
    rows = await tables.everything()
    seen: list[int] = []
    log.store.append(story.changelog(TOPICS))
    progress = await rebuild(
        log, TOPICS, projection, progress=lambda now: seen.append(now.transitions), clock=at_start
    )
    assert await tables.everything() == rows
    assert (progress.done, progress.jobs) == (1, len(story.state.jobs))
    assert seen[-1] == len(story.events)


async def test_a_rebuild_does_not_hold_all_jobs_in_memory(
    projection: Projection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog_projections.rebuild._ROWS_AT_ONCE", 10)
    story, size = Story(), 50_000
    log = await log_of(story)  # without events, as after their retention
    for number in range(400):
        story.enqueue(f"default/{number}", payload="x" * size)
    log.store.append(story.changelog(TOPICS))
    tracemalloc.start()
    try:
        assert (await rebuild(log, TOPICS, projection)).jobs == 400
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 200 * size


async def test_an_unfinished_rebuild_changes_nothing(projection: Projection, tables: Tables) -> None:
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.events))
    before = await tables.everything()
    async with Rebuild.begin(projection.postgres) as new:
        with pytest.raises(RebuildRunning, match="another process is rebuilding the projection at postgres"):
            await rebuild(await log_of(Story()), TOPICS, projection)
        transactions = await tables.rows(
            "SELECT query FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)"
        )
        assert transactions == [], "these would hold up VACUUM"
        await new.restore([], [], [], ProjectionPosition(PARTITION))
        with pytest.raises(SequenceGap):
            await new.apply(batch_of(random_story(seed=1, steps=30).events[5:]))
    assert await tables.everything() == before


async def test_a_rebuild_keeps_tables_of_users_in_its_schema(projection: Projection, tables: Tables) -> None:
    """Postgres creates the tables of a role in the schema with its name, and many call the role `tidelog`."""
    story = Story()
    story.enqueue()
    await tables.rows("CREATE TABLE orders AS SELECT 42 AS id")
    await tables.rows("CREATE VIEW last_order AS SELECT max(id) AS id FROM orders")
    await rebuild(await log_of(story), TOPICS, projection)
    assert await tables.tuples("SELECT id FROM tidelog.last_order") == [(42,)]


async def test_a_rebuild_keeps_grants_views_of_users_and_used_links(
    projection: Projection, tables: Tables
) -> None:
    story = Story()
    story.enqueue()
    log = await log_of(story)
    await projection.apply(batch_of(story.events))
    await tables.rows("CREATE VIEW public.report AS SELECT job_id FROM tidelog.jobs")

    role = f"reader_{uuid4().hex}"
    await tables.rows(f"CREATE ROLE {role}")
    try:
        await tables.rows(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
        await tables.rows(f"GRANT SELECT ON tidelog.jobs TO {role} WITH GRANT OPTION")
        await tables.rows("GRANT SELECT ON tidelog.audit TO PUBLIC")
        assert await projection.read(use_link, "link")
        await rebuild(log, TOPICS, projection)
        assert not await projection.read(use_link, "link")
        assert await tables.tuples("SELECT * FROM public.report") == [(JOB,)]
        [rights] = await tables.tuples(
            "SELECT has_schema_privilege($1, 'tidelog', 'USAGE'),"
            " has_table_privilege($1, 'tidelog.jobs', 'SELECT WITH GRANT OPTION'),"
            " has_table_privilege($1, 'tidelog.audit', 'SELECT'),"
            " has_table_privilege($1, 'tidelog.queues', 'SELECT')",
            role,
        )
        assert rights == (True, True, True, False)
    finally:
        await tables.rows(f"DROP OWNED BY {role}")
        await tables.rows(f"DROP ROLE {role}")


@pytest.mark.parametrize("has_events", [True, False])
async def test_a_rebuild_keeps_the_controls_of_keys(
    projection: Projection, tables: Tables, has_events
) -> None:
    story = Story()
    log = await log_of(story)
    for key in ("kept", "gone"):
        story.do("set_key", queue="default", concurrency_key=key, limit=3, actor="ann")
        story.do("pause_key", queue="default", concurrency_key=key, duration_seconds=60)
    story.do("pause_key", queue="*", partition=PARTITION, concurrency_key="kept")
    await projection.apply(batch_of(story.events))
    story.do(
        "set_key",
        queue="default",
        concurrency_key="kept",
        rate={"limit": 1, "window_seconds": 0.5, "burst": 2},
    )
    story.do("set_key", queue="default", concurrency_key="gone", limit=None)
    story.do("resume_key", queue="default", concurrency_key="gone")
    await projection.apply(batch_of(story.events))
    query = "SELECT queue, concurrency_limit, rate_window, * FROM key_controls ORDER BY 1"
    rows = await tables.tuples(query)
    assert [row[:3] for row in rows] == [("*", None, None), ("default", 3, 0.5)]
    await tables.rows("DELETE FROM key_controls")
    if has_events:
        write(log, story)
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection, clock=at_start)
    assert await tables.tuples(query) == rows
    assert await tables.tuples("SELECT queue FROM queues") == [("default",)]


@pytest.mark.parametrize("has_events", [True, False])
async def test_a_rebuild_keeps_declared_limits_and_overrides(projection: Projection, has_events) -> None:
    story = Story()
    log = await log_of(story)
    story.do("declare_limits", queues={"default": {"limit": 3, "key_limit": 2}})
    story.do("set_concurrency_limit", queue="default", limit=1)
    story.do("declare_limits", queues={"default": {"limit": 1}})  # only the record shows the override now
    if has_events:
        log = await log_of(story)
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection, clock=at_start)
    [queue] = [load.settings for load in await projection.queues()]
    assert (queue.declared.limit, queue.declared.key_limit, queue.overridden) == (1, 2, ("limit",))
