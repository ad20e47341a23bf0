"""`why`, `check` and `what-if` on the real logs, in Postgres and in Kafka."""

import pytest
from tests.admin.doctor.local import QUEUES, LocalInstallation
from tests.explain.why.session import session_of
from tests.explain.why.story import QUEUE, Story
from tests.log.conformance.cluster import own_id

from tidelog import App
from tidelog.admin.check import deploy
from tidelog.explain.whatif import process
from tidelog.explain.whatif.answer import what_if
from tidelog.explain.whatif.question import Question, parse_changes
from tidelog.explain.why import ask_timeline, asking
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord
from tidelog.log.topics import Topics
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog.values.codec import PLAIN
from tidelog_events.codec import encode_transition
from tidelog_events.instants import SECOND
from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued

DAY = 86_400 * SECOND


async def check(session, app, *queues):
    installation = deploy.CheckTarget(session.log, session.local.topics, session.projection, PLAIN, queues)
    return await deploy.check_deploy(app, installation)


async def ask_about_a_moved_log(session, monkeypatch, story, job_ids):
    """The events are appended long after they happened, as `move-log` does. Only their own times count.

    Almost without a lead-in, pauses, limits, running jobs and their keys have to come from the tables.
    """
    monkeypatch.setattr(asking, "LEAD_IN", 1)
    monkeypatch.setattr("tidelog.inspection.spans._PROBE_RECORDS", 20)
    log, topics, projection = session.log, session.local.topics, session.projection
    writer = await log.writer(own_id("story"))
    records = [
        NewRecord(topics.transitions, 0, event.record_key.encode(), encode_transition(event))
        for event in story.events
    ]
    for first in range(0, len(records), 10):
        await writer.append(records[first : first + 10], timeout=30)
    assert await projection.wait_for(0, story.events[-1].sequence, timeout=30)

    for job_id in job_ids:
        story.check(await ask_timeline(log, topics, projection, job_id, clock=lambda: story.now))
    assert await ask_timeline(log, topics, projection, f"{QUEUE}/none") is None

    # The records before the period exceed what may be read for so few attempts.
    arrivals = [event.at for event in story.events if isinstance(event, Enqueued)]
    question = Question(QUEUE, arrivals[-1], arrivals[-1] + SECOND)
    found = await what_if(log, topics, projection, question, max_attempts=2)
    assert (found.jobs, found.until) == (arrivals.count(arrivals[-1]), question.until)

    ended = sum(job.state.is_terminal for job in story.state.jobs.values())
    for days, sampled in ((34, ended), (36, 0)):
        monkeypatch.setattr(deploy, "wall_clock", lambda days=days: story.now + days * DAY)
        assert (await check(session, App(), QUEUE)).sampled == sampled < 2 * ended


async def test_on_postgres(postgres_dsn, monkeypatch):
    story = Story(105, has_rates=False)
    local = LocalInstallation(lambda: open_log(postgres_dsn), Topics("test"), postgres_dsn)
    async with session_of(local, engine=False) as session:
        await ask_about_a_moved_log(session, monkeypatch, story, story.state.jobs)


async def test_on_kafka(kafka, postgres_dsn, monkeypatch):
    """Three workers wait for three jobs, which a pause and a limit hold back."""
    local, queue = LocalInstallation.on_kafka(kafka.address, postgres_dsn), QUEUES[1]
    async with session_of(local) as session:
        client = session.client
        await client.set_concurrency_limit(queue, 1)
        await client.pause_queue(queue, actor="ann")
        since = wall_clock()
        jobs = [await client.enqueue("send", {"to": "bob"}, queue=queue) for _ in range(3)]
        assert await session.codes(jobs[0]) == ["queue_paused", "no_worker"]
        for worker_id in "abc":
            await session.claim(queue, worker_id, wait_seconds=60, slots=1)
        assert await session.codes(jobs[0]) == ["queue_paused"]
        await client.resume_queue(queue)
        for job_id in jobs:
            await session.report(await session.until(job_id, JobState.LEASED), "Success")
        await session.until(jobs[-1], JobState.SUCCEEDED)

        paused, limited = (await client.timeline(jobs[-1])).before
        assert (paused.phrase, limited.kind) == ("the queue was paused by ann", "limit")
        assert set(limited.jobs) == set(jobs[:2])

        settings = Settings(log=session.log.address, postgres=postgres_dsn, prefix=local.topics.prefix)
        question = Question(queue, since, wall_clock(), changes=parse_changes(queue, limit="none"))
        found = await process.ask(settings, question)
        late = (paused.microseconds + limited.microseconds) / SECOND
        assert (found.jobs, found.recorded.slots) == (3, 3)
        assert found.recorded.waits.longest >= late
        assert found.unchanged.waits.p95 == pytest.approx(found.recorded.waits.p95, rel=0.1)
        assert found.simulated.waits.p50 < found.recorded.waits.p50

        app = App()

        @app.job("send", queue=queue)
        async def send(to: str, vat_id: str) -> None: ...

        await client.get(await client.enqueue("send", {"to": "bob"}, queue=queue, delay=3_600))
        result = await check(session, app)
        [finding] = result.findings
        assert (finding.cause, finding.waiting, result.sampled) == ("`vat_id` is missing", 1, 3)

        story = Story(105, has_rates=False)
        await ask_about_a_moved_log(session, monkeypatch, story, list(story.state.jobs)[-1:])
