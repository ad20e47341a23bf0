"""What `why`, `doctor` and autoscalers learn of the controls of single keys."""

from tests.admin.doctor.local import problems

from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read import audit, queues


async def late_findings(session):
    """What the doctor says of jobs that were due ten minutes ago, while a worker waits for more."""
    await session.claim("hooks", "idle", wait_seconds=20, watch=True)
    return [each.message for each in problems(await session.local.examine("queues"))]


async def enqueue_late(session, key):
    at = Instant(wall_clock() - 600 * SECOND).to_datetime()
    return await session.client.enqueue("w", queue="hooks", concurrency_key=key, due=at)


async def test_a_paused_key_is_named_with_who_paused_it_and_is_no_backlog(session):
    client = session.client
    await client.set_fairness("hooks", True)
    await client.pause_key("*", "a/b c", actor="billing")
    await client.pause_key("hooks", "a/b c", duration=3_600, actor="ann")
    job_id = await enqueue_late(session, "a/b c")
    everywhere, here, *_ = (await client.why(job_id)).reasons
    assert "'a/b c' was paused in all queues by billing" in everywhere.sentence
    assert everywhere.sentence.endswith("`tidelog keys --all-queues --key 'a/b c' --resume`.")
    assert (here.code, here.details["queue"], here.details["paused_by"]) == ("key_paused", "hooks", "ann")
    assert f", until {here.details['paused_until']}. " in here.sentence
    assert await late_findings(session) == []
    assert await session.projection.read(queues.startable, "hooks", wall_clock(), None) == 0
    changes = await session.projection.read(audit.page, audit.AuditFilter(action="pause_key"))
    assert [each.target for each in changes.entries] == [
        "concurrency_key:hooks/a/b c",
        "concurrency_key:*/a/b c",
    ]

    await client.get(await enqueue_late(session, "other"))
    [backlog] = await late_findings(session)
    assert "the oldest for 10 min" in backlog
    assert await session.projection.read(queues.startable, "hooks", wall_clock(), None) == 1


async def test_the_limit_and_the_rate_of_a_key_are_named_and_hide_no_backlog_of_others(session):
    client = session.client
    await client.set_key("hooks", "trial", limit=1, actor="plans")
    await client.set_key("hooks", "slow", rate="1/h", actor="plans")
    first, waiting, slow, _ = [await enqueue_late(session, key) for key in ("trial", "trial", "slow", "slow")]
    await client.get(slow)
    assert await session.projection.read(queues.startable, "hooks", wall_clock(), None) == 2
    assert await late_findings(session) == []
    await session.run(first)
    limit = (await client.why(waiting)).reasons[0]
    assert "has its own limit of 1. Its controls were last set by plans" in limit.sentence
    assert limit.sentence.endswith("`tidelog keys hooks --key trial --limit N`.")
    assert (limit.details["limit"], limit.details["set_by"]) == (1, "plans")
    await session.run(slow)
    assert await late_findings(session) == []

    await client.get(await enqueue_late(session, "without a plan"))
    assert len(await late_findings(session)) == 1


async def test_the_timeline_books_a_pause_that_began_before_the_job(session):
    client = session.client
    await client.pause_key("*", "acme", actor="billing")
    job_id = await client.enqueue("w", queue="hooks", concurrency_key="acme")
    await client.get(job_id)
    await client.resume_key("*", "acme")
    await session.report(await session.run(job_id), "Success")
    await session.until(job_id, JobState.SUCCEEDED)
    first = (await client.timeline(job_id)).before[0]
    assert (first.kind, first.subject) == ("key_paused", "billing")
