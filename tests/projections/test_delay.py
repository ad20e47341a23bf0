"""A projector collects events for a moment. Readers who wait end that moment."""

import asyncio
from urllib.parse import urlsplit

import pytest
from tests.at_work import at_work
from tests.projections.log import BOUND, TOPICS, log_of, reach, until, write
from tests.projections.story import JOB, Story
from tests.providers.postgres import in_database
from tests.providers.waiting import until as until_found

from tidelog.inspection.lag import end_of_events
from tidelog.roles.projector import Projector
from tidelog.util.clock import cancel_and_wait
from tidelog_events.instants import Instant
from tidelog_projections.projection import Projection
from tidelog_projections.wakeups import Listener

FOREVER = 10 * BOUND
YEAR_2020 = Instant(1_577_836_800_000_000)
HOLDERS = """
SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = x'71DE0004'::int AND mode = 'ShareLock'
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""


async def holding(tables):
    """Wait until a projector holds events back. Returns its process in the server."""
    async with asyncio.timeout(BOUND):
        while not (found := await tables.tuples(HOLDERS)):  # noqa: ASYNC110  there is no event
            await asyncio.sleep(0.005)
    return found[0][0]


def ended_job():
    story = Story()
    story.enqueue()
    story.do("cancel", job_id=JOB)
    return story


async def test_a_short_job_is_one_insert_and_a_stop_writes_it(dsn, tables):
    story = Story()
    story.enqueue()
    log = await log_of(story)
    async with await Projection.connect(dsn) as projection:
        projector = Projector(log, TOPICS, projection, delay=FOREVER)
        async with at_work(projector):
            await holding(tables)
            story.claim()
            story.report()
            write(log, story)
            assert await tables.rows("SELECT FROM jobs") == []
    assert await tables.tuples("SELECT state, ctid::text FROM jobs") == [("Succeeded", "(0,1)")]


async def test_events_are_written_after_the_delay_and_a_backlog_at_once(projection):
    story = ended_job()
    log = await log_of(story)
    projector = Projector(log, TOPICS, projection, delay=0.01)
    async with at_work(projector):
        await until(lambda: projector.counters.records == 2)
    for number in range(5):
        story.enqueue(f"default/{number}")
    write(log, story)
    projector = Projector(log, TOPICS, projection, delay=FOREVER, batch_records=2)
    async with at_work(projector):
        await until(lambda: projector.counters.records == 5)


@pytest.mark.parametrize("read", ["job", "position", "end", "offset"])
async def test_a_reader_wakes_the_projector(projection, tables, dsn, read):
    story = ended_job()
    log = await log_of(story)
    async with (
        at_work(Projector(log, TOPICS, projection, delay=FOREVER)),
        await Projection.connect(
            f"{dsn}{'&' if '?' in dsn else '?'}default_transaction_read_only=on"
        ) as reader,
    ):
        await holding(tables)
        match read:
            case "job":
                await until_found(lambda: reader.job(JOB), BOUND)
            case "position":
                await reach(reader, story)
            case "end":
                await reader.wait_terminal(JOB, timeout=BOUND)
            case _:
                assert await reader.wait_for_offset(
                    0, await end_of_events(log, TOPICS.transitions, 0), timeout=BOUND
                )
        assert await tables.tuples("SELECT state FROM jobs") == [("Cancelled",)]


@pytest.mark.parametrize("hurries", [False, True])
async def test_only_a_catch_up_with_the_log_hurries_the_projector(projection, hurries, monkeypatch):
    monkeypatch.setattr("tidelog_projections.wakeups._AWAKE_SECONDS", FOREVER)
    listener = Listener(projection.postgres)
    try:
        assert await listener.hold()
        wait = projection.wait_for_offset if hurries else projection.wait_for
        waiting = asyncio.create_task(wait(0, 1, timeout=BOUND))
        assert await listener.wait(BOUND)
        assert listener.is_hurried is hurries
        await cancel_and_wait(waiting)
    finally:
        await listener.close()


async def test_a_projector_that_has_lost_its_connection_does_not_wait(projection, tables):
    story = ended_job()
    log = await log_of(story)
    projector = Projector(log, TOPICS, projection, delay=FOREVER)
    async with at_work(projector):
        await tables.rows("SELECT pg_terminate_backend($1)", await holding(tables))
        await until(lambda: projector.counters.records == 2)
        story.enqueue("default/next")
        write(log, story)
        await until(lambda: projector.counters.records == 3)


async def test_behind_a_pooler_it_waits_only_if_the_log_has_a_direct_connection(
    dsn, tables, pgbouncer, postgres_server
):
    story = ended_job()
    log = await log_of(story)
    async with await Projection.connect(in_database(pgbouncer, urlsplit(dsn).path[1:])) as pooled:
        projector = Projector(
            log, TOPICS, pooled, delay=FOREVER, log_address=postgres_server
        )  # another database
        async with at_work(projector):
            await until(lambda: projector.counters.records == 2)
        story.enqueue("default/next")
        write(log, story)
        async with at_work(Projector(log, TOPICS, pooled, delay=FOREVER, log_address=dsn)):
            await holding(tables)
            await reach(pooled, story)
