"""Schedules and their skipped ticks in Postgres (docs/postgres.md)."""

from tests.projections.log import TOPICS, ExpiringStore, log_of, write
from tests.projections.story import DAY, HOUR, START, Story, at_start, batch_of
from tests.projections.tables import Tables

from tidelog.roles.projector import rebuild
from tidelog_events.bounds import MAX_SCHEDULE_SKIPS
from tidelog_events.identity import QueueName, ScheduleId
from tidelog_events.instants import SECOND, Instant, parse_instant
from tidelog_events.jsontext import Json
from tidelog_events.schedule_record import ScheduleRecord, ScheduleView
from tidelog_events.states import JobState
from tidelog_events.zones import BUNDLED, ZoneDatabase
from tidelog_projections.projection import Projection

NIGHTLY = ScheduleId("default/nightly")


def put(story: Story, schedule_id: str = NIGHTLY, **fields: Json) -> None:
    """Put a schedule, hourly by default."""
    story.do(
        "put_schedule", **{"schedule_id": schedule_id, "cron": "0 * * * *", "wire_name": "work", **fields}
    )


async def applied(projection: Projection, story: Story) -> ScheduleView:
    """Apply the story. Its only schedule must be as the engine has it."""
    await projection.apply(batch_of(story.events))
    [view] = await projection.schedules()
    engine = story.state.schedules[view.schedule_id]
    assert {name: getattr(view, name) for name in ScheduleRecord.__struct_fields__} == {
        name: getattr(engine, name) for name in ScheduleRecord.__struct_fields__
    }
    return view


async def test_a_schedule_has_its_definition_and_next_tick(projection: Projection, tables: Tables) -> None:
    story = Story()
    put(
        story,
        cron="0 3 * * *",
        time_zone="Europe/Berlin",
        payload={"b": [1, None], "a": 10**30},
        tags=["red", {"tenant": "acme"}],
        retry={"max_attempts": 3, "delays": [1, 5]},
        catch_up="Coalesce",
        no_overlap=True,
        actor="ann",
    )
    view = await applied(projection, story)
    assert (view.cron, view.time_zone, view.put_by, view.put_at) == (
        "0 3 * * *",
        "Europe/Berlin",
        "ann",
        START,
    )
    assert view.next_due == parse_instant("2026-01-01T02:00:00Z")
    assert (view.last_job_id, view.last_job_state, view.last_skipped) == (None, None, None)
    assert await tables.tuples("SELECT payload::text, tags::text, retry::text FROM schedules") == [
        (
            '{"b":[1,null],"a":1000000000000000000000000000000}',
            '["red",{"tenant":"acme"}]',
            '{"max_attempts":3,"delays":[1,5]}',
        )
    ]
    assert await projection.schedule(NIGHTLY) == view
    assert await projection.schedules(QueueName("other")) == []
    assert await projection.schedule(ScheduleId("default/none")) is None


async def test_a_schedule_names_its_newest_job_even_after_the_purge(projection: Projection) -> None:
    story = Story()
    put(story, cron="0 1,2 1 1 *")
    story.pass_time(2.5 * HOUR)
    view = await applied(projection, story)
    assert (view.last_job_id, view.last_job_state) == ("default/nightly@20260101T020000Z", JobState.SCHEDULED)
    story.do("trigger_schedule", schedule_id=NIGHTLY, command_id="now")
    triggered = "default/nightly@trigger-now"
    assert (await applied(projection, story)).last_job_id == triggered
    story.do("cancel", job_id=triggered)
    story.pass_time(DAY + 1)
    view = await applied(projection, story)
    assert (view.last_job_id, view.last_job_state) == (triggered, None)


async def test_skipped_ticks_are_counted_and_the_newest_are_kept(projection: Projection) -> None:
    story = Story()
    put(story, no_overlap=True)
    story.pass_time((MAX_SCHEDULE_SKIPS + 7) * HOUR)
    for first in range(0, len(story.events), 7):
        await projection.apply(batch_of(story.events[first : first + 7]))
    view = await applied(projection, story)
    assert view.skipped_count == MAX_SCHEDULE_SKIPS + 6
    assert view.last_skipped == story.state.now
    skips = await projection.schedule_skips(NIGHTLY)
    newest = [Instant(story.state.now - ago * HOUR * SECOND) for ago in range(MAX_SCHEDULE_SKIPS)]
    assert [skip.tick for skip in skips] == [skip.at for skip in skips] == newest[::-1]


async def test_a_schedule_with_an_unknown_time_zone_has_an_error(projection: Projection) -> None:
    story = Story()
    put(story, cron="0 3 * * *", time_zone="Europe/Berlin")
    story.state.schedule_index.zones = ZoneDatabase("a release without Berlin", {"UTC": "UTC"})
    story.pass_time(2.5 * HOUR)
    broken = await applied(projection, story)
    assert broken.next_due is None
    assert "Europe/Berlin" in (broken.error or "")
    story.state.schedule_index.zones = BUNDLED
    story.pass_time(DAY)
    repaired = await applied(projection, story)
    assert (repaired.error, repaired.next_due) == (None, parse_instant("2026-01-03T02:00:00Z"))


async def test_a_new_definition_keeps_the_counts_and_a_removal_deletes_them(
    projection: Projection, tables: Tables
) -> None:
    story = Story()
    put(story, no_overlap=True, actor="ann")
    story.pass_time(3 * HOUR)
    put(story, cron="30 * * * *", payload=5, actor="bob")
    view = await applied(projection, story)
    assert (view.cron, view.payload, view.put_by) == ("30 * * * *", b"5", "bob")
    assert (view.skipped_count, view.last_job_id) == (2, "default/nightly@20260101T010000Z")

    story.do("remove_schedule", schedule_id=NIGHTLY, actor="cleo")
    await projection.apply(batch_of(story.events))
    assert await projection.schedules() == []
    assert await projection.schedule_skips(NIGHTLY) == []
    put(story)
    story.do("trigger_schedule", schedule_id=NIGHTLY, actor="dan")
    assert (await applied(projection, story)).skipped_count == 0
    assert await tables.tuples("SELECT actor, action, target FROM audit ORDER BY sequence") == [
        ("ann", "put_schedule", NIGHTLY),
        ("bob", "put_schedule", NIGHTLY),
        ("cleo", "remove_schedule", NIGHTLY),
        (None, "put_schedule", NIGHTLY),
        ("dan", "trigger_schedule", NIGHTLY),
    ]


async def test_a_rebuild_restores_schedules_whose_events_have_expired(projection: Projection) -> None:
    store = ExpiringStore()
    story = Story()
    put(story, payload={"big": 10**30}, tags=["nul\0"], no_overlap=True, actor="nul\0")
    story.pass_time(5 * HOUR)
    log = await log_of(story, store=store)
    store.expire()
    story.pass_time(HOUR)
    write(log, story)
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection, clock=at_start)
    [view] = await projection.schedules()
    assert (view.skipped_count, view.put_by) == (5, "nul\u2400")
    assert [skip.tick for skip in await projection.schedule_skips(NIGHTLY)] == [story.state.now]
