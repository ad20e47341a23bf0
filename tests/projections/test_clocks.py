"""No row is deleted or merged because a single clock is ahead."""

import time

from tests.projections.story import START, Story, batch_of

from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_projections.read import queries
from tidelog_projections.tables import idempotency

YEAR = 365 * 86_400


async def test_a_projector_whose_clock_is_ahead_keeps_the_rows_of_today(projection, tables):
    story, next_year = Story(), wall_clock() + YEAR * SECOND
    story.pass_time((wall_clock() - START) // SECOND)
    story.enqueue("default/a")
    story.claim()
    story.report("default/a")
    await projection.apply(batch_of(story.events), now=next_year)
    await projection.read(idempotency.reserve, "key", "jobs")
    await projection.delete_old(next_year)
    assert await tables.tuples("SELECT window_seconds, enqueued FROM queue_stats") == [(60, 1)]
    assert len(await projection.workers()) == 1
    assert not (await projection.read(idempotency.reserve, "key", "jobs")).is_new


async def test_a_session_stays_ended_if_the_clock_of_postgres_jumps_ahead(projection, tables, monkeypatch):
    await projection.read(queries.end_sessions, ["ended"])
    await tables.rows("UPDATE used_links SET used_at = used_at - interval '365 days'")
    last_year = time.time() - YEAR
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: last_year)
        await projection.read(queries.use_link, "first")
    assert await projection.read(queries.has_session_ended, "ended")
    await projection.read(queries.use_link, "second")
    assert not await projection.read(queries.has_session_ended, "ended")
