"""What the tables delete for one job, schedule or partition, they keep for all others.

A later job with the same id is a bystander too.
"""

import asyncio

import pytest
from tests.projections.log import BOUND, TOPICS, log_of
from tests.projections.story import DAY, HOUR, JOB, START, Story, batch_of
from tests.projections.test_saved_jobs import enqueue_again
from tests.projections.test_schedules import put

from tidelog.roles.projector import rebuild
from tidelog_events.bounds import MAX_HISTORY_ROWS, MAX_SCHEDULE_SKIPS
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.read import queries
from tidelog_projections.rebuild import Rebuild
from tidelog_projections.tables import idempotency, job_values

OTHER = "default/other"
OF_JOBS = ("jobs", "job_transitions", "job_tags", "job_dependencies", "job_steps", "step_notes")
VALUES = "SELECT job_id, lease FROM job_values ORDER BY lease"


def begin(story, job_id):
    """Give a running job a row in each of `OF_JOBS`. Returns its lease."""
    story.enqueue("parents/done")
    if story.claim("parents"):
        story.report("parents/done")
    story.enqueue(job_id, tags=["red"], parents=["parents/done"])
    leased = story.claim()[-1]
    note = {"name": "ship", "kind": "step", "age": 9, "error": "down"}
    story.do("record_step", job_id=job_id, worker_id="worker-1", attempt=1, name="pay", value=1, notes=[note])
    return leased


def purge(story):
    story.report()
    story.do("purge", job_id=JOB)
    assert JOB not in story.state.jobs


async def emit(projection, *leases):
    parts = [(each.job_id, each.sequence, 0, each.partition, 0, "begin", None, None) for each in leases]
    await projection.read(job_values.put, parts)


async def rows_of(tables, job_id):
    return [await tables.rows(f"SELECT t::text FROM {name} t WHERE job_id = $1", job_id) for name in OF_JOBS]  # noqa: S608


@pytest.mark.parametrize("is_changed_meanwhile", [False, True])
async def test_a_purge_spares_the_rows_of_other_jobs(projection, tables, is_changed_meanwhile):
    story = Story()
    begin(story, OTHER)
    begin(story, JOB)
    await projection.apply(batch_of(story.take()))
    before = await rows_of(tables, OTHER)
    assert all(before)
    purge(story)
    async with tables.connection.transaction(), asyncio.timeout(BOUND):
        if is_changed_meanwhile:  # then the projector deletes with a second statement
            await tables.rows("UPDATE job_tags SET job_id = job_id WHERE job_id = $1", JOB)
        purging = asyncio.create_task(projection.apply(batch_of(story.take())))
        await (tables.until_blocking() if is_changed_meanwhile else purging)
    await purging
    assert not any(await rows_of(tables, JOB))
    assert await rows_of(tables, OTHER) == before


async def test_a_purge_spares_the_values_of_a_later_job_with_the_same_id(projection, tables):
    """Workers write values directly, so these may be ahead of the projector."""
    story = Story()
    other, first = begin(story, OTHER), begin(story, JOB)
    await projection.apply(batch_of(story.take()))
    await emit(projection, other, first)
    purge(story)
    await emit(projection, later := begin(story, JOB))
    await projection.apply(batch_of(story.take()))
    assert await tables.tuples(VALUES) == [(OTHER, other.sequence), (JOB, later.sequence)]


async def test_the_sweep_of_values_spares_a_partition_that_is_behind(projection, tables):
    story, behind = Story(), Story(1)
    older, newer = begin(story, OTHER), begin(story, JOB)
    behind.enqueue("near/job")
    for each in (story, behind):
        await projection.apply(batch_of(each.take()))
    behind.enqueue("far/job")
    early = behind.claim("far")[-1]
    await emit(projection, early, older, newer)
    await projection.delete_old(START)
    assert [job_id for job_id, _ in await tables.tuples(VALUES)] == ["far/job", OTHER, JOB]


async def test_a_rebuild_deletes_lost_values_only_in_their_partition(projection, tables):
    lost, mirror, whole = Story(), Story(), Story(1)
    for story in (lost, mirror):
        story.enqueue("far/job")
    await emit(projection, lost.claim("far")[-1], kept := begin(whole, JOB))
    await rebuild(await log_of(mirror, whole), TOPICS, projection)
    assert await tables.tuples(VALUES) == [(JOB, kept.sequence)]


async def test_a_rebuild_spares_the_values_of_a_job_that_starts_meanwhile(projection, tables):
    story = Story()
    await emit(projection, before := begin(story, OTHER))
    async with Rebuild.begin(projection.postgres) as new:
        await new.apply(batch_of(story.take()))
        await emit(projection, meanwhile := begin(story, JOB))
        await new.finish(lambda: asyncio.sleep(0))
    assert await tables.tuples(VALUES) == [(OTHER, before.sequence), (JOB, meanwhile.sequence)]


async def test_trimming_a_long_history_spares_that_of_other_jobs(projection, tables):
    story = Story()
    for job_id in ("far/job", JOB):
        story.enqueue(job_id)
        for _ in range(3):
            story.claim(job_id.partition("/")[0])
            story.report(job_id, "Returned")
    await projection.apply(batch_of(story.take()))
    before = await rows_of(tables, "far/job")
    for _ in range(MAX_HISTORY_ROWS // 2):
        story.claim()
        story.report(JOB, "Returned")
    await projection.apply(batch_of(story.take()))
    assert len(await projection.history(JOB)) == MAX_HISTORY_ROWS
    assert await rows_of(tables, "far/job") == before


async def test_trimming_the_skipped_ticks_of_a_schedule_spares_those_of_another(projection):
    story = Story()
    put(story, "default/rare", cron="0 1,2 1 1 *", no_overlap=True)
    story.pass_time(3 * HOUR)
    put(story, "default/often", no_overlap=True)
    story.pass_time((MAX_SCHEDULE_SKIPS + 3) * HOUR)
    await projection.apply(batch_of(story.take()))
    assert len(await projection.schedule_skips("default/rare")) == 1
    assert len(await projection.schedule_skips("default/often")) == MAX_SCHEDULE_SKIPS


async def test_housekeeping_spares_a_group_of_failures_that_is_empty_but_recent(projection, tables):
    story = Story()
    story.enqueue()
    story.claim()
    story.report(outcome="Failure", error="down", next_due=None)
    story.do("requeue", job_id=JOB)
    await projection.apply(batch_of(story.events))
    for days, groups in ((13, 1), (15, 0)):
        await projection.delete_old(Instant(START + days * DAY * SECOND))
        assert await tables.tuples("SELECT count(*) FROM failure_groups") == [(groups,)]


async def test_releasing_an_idempotency_key_spares_the_others(projection):
    for key in ("released", "kept"):
        await projection.read(idempotency.reserve, key, "first")
    await projection.read(idempotency.release, "released")
    assert await projection.read(idempotency.reserve, "released", "second") == ("second", True)
    assert await projection.read(idempotency.reserve, "kept", "second") == ("first", False)


async def test_a_session_stays_ended_for_as_long_as_it_could_be_valid(projection, tables):
    await projection.read(queries.end_sessions, ["ended"])
    await tables.rows("UPDATE used_links SET used_at = used_at - interval '7 days'")
    await projection.read(queries.use_link, "link")
    assert await projection.read(queries.has_session_ended, "ended")


async def test_a_saved_job_stays_although_the_log_has_jobs_with_its_id_and_its_time(projection, tables):
    lost, mirror = Story(), Story()
    for story in (lost, mirror):
        story.enqueue()
    lost.enqueue(OTHER)
    mirror.pass_time(1)
    mirror.enqueue(OTHER)
    await projection.apply(batch_of(lost.events))
    await rebuild(await log_of(Story()), TOPICS, projection)
    await rebuild(await log_of(mirror), TOPICS, projection)
    assert await tables.tuples("SELECT job_id FROM lost_jobs") == [(OTHER,)]


async def test_a_saved_job_stays_when_another_one_with_its_id_is_enqueued_again(projection, tables):
    for seconds in (1, 2):
        (story := Story()).pass_time(seconds)
        story.enqueue()
        await projection.apply(batch_of(story.events))
        await rebuild(await log_of(Story()), TOPICS, projection)
    await enqueue_again(projection)
    assert await tables.tuples("SELECT job_id FROM lost_jobs") == [(JOB,)]


async def test_saved_changes_stay_when_those_of_another_partition_are_back(projection, tables):
    back, lost = Story(), Story(1)
    back.pass_time(1)
    for story, queue in ((back, "back"), (lost, "lost")):
        story.do("pause_queue", queue=queue)
        await projection.apply(batch_of(story.events))
    await rebuild(await log_of(Story(), Story(1)), TOPICS, projection)
    await rebuild(await log_of(back, Story(1)), TOPICS, projection)
    assert await tables.tuples("SELECT target FROM lost_changes") == [("lost",)]


async def test_saved_changes_stay_when_those_of_a_later_loss_are_back(projection, tables):
    lost, back = Story(), Story()
    back.pass_time(1)
    for story, queue in ((lost, "lost"), (back, "back")):
        story.do("pause_queue", queue=queue)
        await projection.apply(batch_of(story.events))
        await rebuild(await log_of(Story()), TOPICS, projection)
    await rebuild(await log_of(back), TOPICS, projection)
    assert await tables.tuples("SELECT target FROM lost_changes") == [("lost",)]
