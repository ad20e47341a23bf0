"""The rows depend only on the events, not on how they are split, repeated or rebuilt."""

import asyncio
import random
from dataclasses import astuple

import pytest
from tests.fold import Folded, folded
from tests.projections.log import TOPICS, ExpiringStore, log_of, project, until, write
from tests.projections.story import DAY, PARTITION, at_start, batch_of, random_story
from tests.projections.tables import Tables

from tidelog.roles.projector import Projector, rebuild
from tidelog_events.record import RECORD_FIELDS, JobRecord
from tidelog_events.transitions import JobTransition, Purged
from tidelog_events.wire import Tags
from tidelog_projections.projection import Projection
from tidelog_projections.read.jobs import JobFilter, page
from tidelog_projections.tables.job_steps import job_steps
from tidelog_projections.tables.rows import transition_row


@pytest.mark.parametrize("seed", range(4))
async def test_batches_redelivery_and_rebuilds_lead_to_the_same_rows(
    projection: Projection, tables: Tables, seed: int
) -> None:
    archive = seed % 2 == 0
    projection = Projection(projection.postgres, archive=archive)
    story = random_story(seed, steps=300)
    snapshot = story.changelog(TOPICS, story.state.now)
    story.pass_time(15 * DAY)  # so that jobs are purged, whatever the seed
    events = random_story(seed, steps=100, story=story).events
    choose = random.Random(seed)  # noqa: S311
    other = Projection(projection.postgres, archive=archive)
    done = 0
    while done < len(events):
        # A projector that was killed reads some events again.
        start = max(0, done - choose.choice([0, 0, 1, 10]))
        done = min(len(events), done + choose.choice([1, 7, 40, 80]))
        # Another projector makes the jobs that this one remembers out of date.
        await choose.choice([projection, projection, other]).apply(batch_of(events[start:done]))
        await tables.check_counts()
    rows = await tables.everything()
    purged = sum(isinstance(event, Purged) for event in events)
    assert len(rows["jobs_archive"]) == (purged if archive else 0)
    assert purged > 10

    listed = await projection.read(page, JobFilter(), limit=500)
    jobs = {job.job_id: await projection.job(job.job_id) for job in listed.jobs}
    assert jobs == {job_id: _as_stored(record) for job_id, record in folded(events).items()}
    steps = {job_id: [astuple(step) for step in await projection.history(job_id)] for job_id in jobs}
    assert steps == _histories(events)
    journals = {job_id: job.journal.records() for job_id, job in story.state.jobs.items() if job.journal}
    assert sum(map(len, journals.values())) == len(rows["job_steps"])
    assert {job_id: await projection.read(job_steps, job_id) for job_id in journals} == journals
    schedules = {each.schedule_id: each for each in await projection.schedules()}
    assert schedules.keys() == story.state.schedules.keys()
    for schedule_id, record in story.state.schedules.items():
        for name in ("next_due", "last_job_id", "skipped_count", "sequence", "cancel_at_deadline"):
            assert getattr(schedules[schedule_id], name) == getattr(record, name), name

    await tables.clear()
    await projection.apply(batch_of(events))
    assert await tables.everything() == rows

    log = await log_of(story)
    # Without a state of the engine, with one that is behind the transitions, and with the newest. Some of its
    # jobs are missing at first.
    for state in ([], snapshot, story.changelog(TOPICS, story.state.now), story.changelog(TOPICS)):
        log.store.append(state)
        await tables.clear()
        await rebuild(log, TOPICS, projection, clock=at_start)
        assert await tables.everything() == rows


async def test_a_projector_may_be_killed_anywhere(projection: Projection, tables: Tables) -> None:
    story = random_story(seed=11, steps=400)
    log = await log_of(story)
    last = story.events[-1].sequence
    kills = 0
    while kills == 0 or (await projection.positions())[PARTITION].sequence < last:
        projector = Projector(log, TOPICS, projection, batch_records=20, clock=at_start)
        task = asyncio.create_task(projector.run(asyncio.Event()))
        await until(lambda projector=projector: projector.counters.records > 0)  # type: ignore[misc]
        task.cancel()
        await asyncio.wait([task])
        kills += 1
    assert kills > 3
    rows = await tables.everything()
    await tables.clear()
    await projection.apply(batch_of(story.events))
    assert await tables.everything() == rows


@pytest.mark.parametrize("steps_kept", [0, 50])
async def test_a_rebuild_restores_jobs_whose_events_have_expired(
    projection: Projection, tables: Tables, steps_kept: int
) -> None:
    story = random_story(seed=4, steps=250)
    store = ExpiringStore()
    log = await log_of(story, store=store)
    store.expire()
    write(log, random_story(seed=4, steps=steps_kept, story=story))
    log.store.append(story.changelog(TOPICS))
    await projection.apply(batch_of(story.events))

    # Only the events have the history of a job, when it was leased or tagged, and why it is retried.
    async def forget_attempts() -> None:
        await tables.rows("DELETE FROM job_transitions")
        await tables.rows(
            "UPDATE jobs SET leased_at = NULL, first_leased_at = NULL, first_lease_expiry = NULL,"
            " first_worker_id = NULL, tagged_sequence = NULL"
        )
        await tables.rows("UPDATE jobs SET last_error = NULL, failure_group = NULL WHERE terminal_at IS NULL")

    await forget_attempts()
    before = await tables.everything()

    await rebuild(log, TOPICS, projection, clock=at_start)
    await forget_attempts()
    after = await tables.everything()
    counts = ("queue_depths", "job_counts")
    for table in ("jobs", "job_steps", "job_tags", "job_dependencies", *counts, "projection_position"):
        assert after[table] == before[table], table
    story.enqueue("alpha/after")
    write(log, story)
    await project(log, projection, story)


def _histories(events):
    histories = {}
    for event in events:
        if isinstance(event, Purged):
            del histories[event.job_id]
        elif isinstance(event, JobTransition):
            histories.setdefault(event.job_id, []).append(transition_row(event))
    return {job_id: steps[-64:] for job_id, steps in histories.items()}


def _as_stored(folded: Folded) -> JobRecord:
    """The record with its texts as Postgres stores them."""

    def stored(text: str) -> str:
        return text.replace("\0", "\u2400")

    record = JobRecord(**{name: getattr(folded, name) for name in RECORD_FIELDS})
    record.wire_name = stored(record.wire_name)
    record.terminal_cause = None if record.terminal_cause is None else stored(record.terminal_cause)
    tags = (stored(tag) if isinstance(tag, str) else (stored(tag[0]), stored(tag[1])) for tag in record.tags)
    record.tags = Tags(tags)
    return record
