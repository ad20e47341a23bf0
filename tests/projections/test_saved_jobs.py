"""A rebuild saves the unfinished jobs that it deletes, and only the lost ones are enqueued again."""

import pytest
from tests.at_work import at_work
from tests.projections.log import BOUND, TOPICS, ExpiringStore, log_of, write
from tests.projections.story import Story, batch_of
from tests.projections.tables import Tables

from tidelog.admin.move.lost import enqueue_saved
from tidelog.log.port import Log
from tidelog.roles.engine import Engine
from tidelog.roles.projector import rebuild
from tidelog_projections.projection import Projection
from tidelog_projections.tables.history import History

SAVED = "SELECT job_id, may_have_ended FROM lost_jobs ORDER BY 1"
ONLY_ALL = "only `tidelog enqueue-lost --all` brings it back"


def run(story: Story, job_id: str, **fields) -> None:
    story.enqueue(job_id)
    story.claim(job_id.partition("/")[0])
    story.report(job_id, **fields)


async def enqueue_again(
    projection: Projection, log: Log | None = None, *, everything: bool = False
) -> dict[str, str | None]:
    """Enqueue the saved jobs on a new log. Returns why each job was left out, or None."""
    log = log or await log_of(Story())
    async with at_work(Engine(log, TOPICS)):
        results = enqueue_saved(log, TOPICS, projection, None, BOUND, everything=everything)
        return {job_id: obstacle async for job_id, obstacle in results}


async def test_the_jobs_of_another_log_are_saved_until_it_is_back(
    projection: Projection, tables: Tables
) -> None:
    old, new = Story(), Story()
    run(old, "done/parent")
    run(old, "done/unrelated")
    run(old, "done/failed", outcome="Failure", error="no", next_due=None)
    old.enqueue("default/child", parents=["done/parent"])
    old.enqueue("default/reused")
    new.pass_time(1)
    new.enqueue("default/reused")
    old_log, new_log = await log_of(old), await log_of(new)
    await rebuild(old_log, TOPICS, projection)

    assert (await rebuild(new_log, TOPICS, projection)).lost == 2
    assert await tables.tuples(SAVED) == [
        ("default/child", False),
        ("default/reused", False),
        ("done/failed", False),
        ("done/parent", False),
    ]
    assert (await rebuild(old_log, TOPICS, projection)).lost == 1
    assert await tables.tuples(SAVED) == [("default/reused", False)]


async def test_jobs_of_a_partition_that_the_log_lacks_are_saved(
    projection: Projection, tables: Tables
) -> None:
    second = Story(1)
    second.enqueue("default/far")
    await rebuild(await log_of(Story(), second), TOPICS, projection)
    await rebuild(await log_of(Story()), TOPICS, projection)
    assert await enqueue_again(projection) == {"default/far": None}
    assert await tables.tuples(SAVED) == []


@pytest.mark.parametrize("gone", ["nothing", "events", "topic", "state"])
async def test_a_job_that_ended_while_the_tables_were_behind_does_not_run_again(
    gone: str, projection: Projection, tables: Tables
) -> None:
    story, store = Story(), ExpiringStore()
    story.enqueue()
    log = await log_of(story, store=store)
    await rebuild(log, TOPICS, projection)
    story.claim()
    story.report()
    story.pass_time(400 * 86_400)
    if gone == "topic":  # `transitions` was created again, and the engine went on
        log = await log_of(Story())
    else:
        write(log, story)
    if gone != "state":
        log.store.append(story.changelog(TOPICS))
    if gone == "events":
        store.expire()

    await rebuild(log, TOPICS, projection)
    assert await tables.tuples("TABLE jobs") == []
    doubt = {"default/job": "it may have ended while the tables were behind the log"}
    doubt["default/job"] += f". If it has not, {ONLY_ALL}"
    assert await enqueue_again(projection) == ({} if gone == "nothing" else doubt)


@pytest.mark.parametrize("history", [History.DETAIL, History.OFF])
async def test_jobs_that_tidelog_creates_again_are_left_out(history: History, postgres_dsn: str) -> None:
    story, of_source = Story(), "accounts/changes:0:17:0123456789abcdef"
    follow_up = {"queue": "payouts", "wire_name": "pay"}
    run(story, "orders/1", follow_ups=[follow_up, {"job_id": "payouts/keyed", "wire_name": "pay"}])
    unkeyed, keyed = story.events[-1].follow_ups
    (plain,) = story.do("enqueue", queue="orders", wire_name="work")
    story.enqueue(of_source)
    async with await Projection.connect(postgres_dsn, migrate=True, history=history) as projection:
        await projection.apply(batch_of(story.events))
        await rebuild(await log_of(Story()), TOPICS, projection)
        assert await enqueue_again(projection) == {
            unkeyed: "it is a follow-up, which may come back with a new id if the job before it runs again."
            f" If that job does not, for example because it had ended and is lost too, {ONLY_ALL}",
            keyed: None,
            plain.job_id: None,
            of_source: "it is the job of a record. If its source does not read that record again,"
            f" {ONLY_ALL}",
        }
        assert await enqueue_again(projection, everything=True) == {unkeyed: None, of_source: None}


@pytest.mark.parametrize(
    ("wait", "is_due"), [({"kind": "Signal", "name": "approved"}, True), ({"kind": "Snooze"}, False)]
)
async def test_a_job_does_not_keep_a_wait_that_is_lost_with_its_steps(
    wait: dict[str, str], is_due: bool, projection: Projection, tables: Tables
) -> None:
    story = Story()
    run(story, "default/job", outcome="Returned", wait=wait, next_due="2999-01-01T00:00:00Z")
    await projection.apply(batch_of(story.events))
    log = await log_of(Story())
    await rebuild(log, TOPICS, projection)
    assert await enqueue_again(projection, log) == {"default/job": None}
    await rebuild(log, TOPICS, projection)
    assert await tables.tuples("SELECT due_time <= now() FROM jobs") == [(is_due,)]
