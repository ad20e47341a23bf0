"""Why a job was late. Random scripts run through the core, whose state in each second is the truth."""

import asyncio

import pytest
from tests.core import playing
from tests.core.rated_queue import RatedQueue
from tests.explain.why.story import QUEUE, START, Story

from tidelog import App, Debounce, Retry, Snooze
from tidelog.core.installation import Installation
from tidelog.explain.why import TimeKind, asking
from tidelog.explain.why.accounting import Span, account
from tidelog.testing import Harness
from tidelog_events.instants import SECOND, Instant, format_instant
from tidelog_events.transitions import Transition
from tidelog_projections.read.queue_past import QueuePast
from tidelog_projections.tables.fold import QueueRow


def test_the_parts_are_what_the_core_saw():
    kinds = set()
    for seed in range(25):
        story = Story(seed)
        for job in story.state.jobs.values():
            span = Span(job)
            for event in story.events:
                span.add(event)
            story.check(account(span, QueuePast(START, QueueRow(queue=QUEUE, partition=0)), story.now))
            kinds |= {kind for _, kind, _ in story.truth[job.job_id]}
    assert kinds == set(TimeKind) - {"unknown", "unique_key", "engine_behind"}


@pytest.mark.parametrize("name", ["rate", "key_rate"])
def test_a_wait_for_a_full_window_is_one_for_the_rate(name):
    queue = RatedQueue()
    queue.set_rate("8/min", name)
    queue.enqueue(9, "a")
    for seconds in (7.5, 53.5, 0):
        assert queue.run()
        queue.wait(seconds)
    span = Span(queue.state.jobs["q/8"])
    for event in queue.events:
        span.add(event)
    timeline = account(span, QueuePast(0, QueueRow(queue="q", partition=0)), queue.now)
    assert [(part.kind, part.microseconds) for part in timeline.before] == [(name, 61_000_000)]


def timeline_of_b(*script, side="before"):
    """The time of the job `q/b` around its start. A line has its arrival, its decision and its command."""
    core, events = Installation(now=START), []
    for arrived, decided, command in script:
        events += core.pass_time(Instant(START + round(decided * SECOND)))
        arrived_at = Instant(START + round(arrived * SECOND)) if arrived < decided else None
        events += core.read(command, (len(events),), arrived_at=arrived_at)
    span = Span(core.job("q/b"))
    for event in events:
        if isinstance(event, Transition):
            span.add(event)
    timeline = account(span, QueuePast(START, QueueRow(queue="q", partition=0)), core.now)
    return {part.kind: part.microseconds / SECOND for part in getattr(timeline, side)}


CLAIM = playing.claim("q", "w", lease_seconds=600)
ONE_FOR_EACH_KEY = (
    (0, 0, {"type": "set_key_limit", "queue": "q", "limit": 1}),
    (0, 0, playing.enqueue("q/a", concurrency_key="calm")),
    (0, 0, CLAIM),
)


def test_a_flood_is_blamed_on_the_engine_and_not_on_the_limit_of_the_key():
    assert timeline_of_b(
        *ONE_FOR_EACH_KEY,
        (1, 20, playing.enqueue("q/b", concurrency_key="calm")),
        (25, 100, playing.report("w", playing.success("q/a"))),
        (100, 150, CLAIM),
    ) == {"engine_behind": 144, "key_limit": 5}


def test_a_small_lag_of_other_jobs_does_not_hide_a_limit():
    assert timeline_of_b(
        *ONE_FOR_EACH_KEY,
        (0, 0, playing.enqueue("q/b", concurrency_key="calm")),
        (9.5, 10, playing.report("w", playing.success("q/a"))),
        (10, 10, CLAIM),
    ) == {"key_limit": 10}


def test_a_job_does_not_run_while_its_report_waits_for_the_engine():
    assert timeline_of_b(
        (0, 0, playing.enqueue("q/a")),
        (0, 0, playing.enqueue("q/b")),
        (0, 0, CLAIM),
        (0, 0, CLAIM),
        (1, 10, playing.report("w", playing.success("q/a"))),
        (3, 21, playing.report("w", playing.success("q/b"))),
        side="after",
    ) == {"running": 3, "engine_behind": 18}


def test_a_lag_that_ends_before_the_due_time_makes_no_job_late():
    delayed = playing.enqueue("q/b", due_time=format_instant(START + 60 * SECOND))
    assert timeline_of_b((0, 20, delayed), (60, 60, CLAIM)) == {"delayed": 40}


async def test_rates_under_a_backlog_and_gaps(session, monkeypatch):
    client = session.client
    await client.set_rate_limit("mail", 1, per=3_600)
    await session.run(await client.enqueue("work", queue="mail"))
    await client.enqueue("work", queue="mail")
    job_id = await client.enqueue("work", queue="mail")
    monkeypatch.setattr(asking, "LEAD_IN", 0)
    assert [part.kind for part in (await client.timeline(job_id)).before] == ["rate"]

    await client.cancel(job_id)
    whole = await client.timeline(job_id)
    monkeypatch.setattr(asking, "MAX_RECORDS", 1)
    cut = await client.timeline(job_id)
    assert (cut.gap, cut.before[-1].kind, cut.end) == ("bound", "unknown", whole.end)
    assert "Reading has stopped at its bound" in cut.sentence

    async def start_offset(source):
        return await session.log.end_offset(source) - 1

    monkeypatch.setattr(session.log, "start_offset", start_offset)
    lost = await client.timeline(job_id)
    assert [(part.kind, part.microseconds) for part in lost.before] == [("unknown", whole.end - whole.start)]
    assert lost.sentence.endswith("The log no longer has the first events of this job.")


async def test_the_key_of_a_purged_job_is_missed(session, monkeypatch):
    client = session.client
    await client.set_key_limit("mail", 1)
    holder = await session.run(await client.enqueue("work", queue="mail", concurrency_key="a"))
    job_id = await client.enqueue("work", queue="mail", concurrency_key="a")
    await session.report(holder, "Success")
    await session.run(job_id)
    monkeypatch.setattr(asking, "LEAD_IN", 0)
    known = await client.timeline(job_id)
    assert known.before[0].phrase == f"behind the limit of its key 'a' (held by {holder.job_id})"
    await client.purge(holder.job_id)
    assert (known.gap, (await client.timeline(job_id)).gap) == (None, "purged_jobs")


async def test_a_change_waits_behind_the_snooze_of_an_older_one():
    app = App()

    @app.job("push", debounce=Debounce("doc", quiet=60, at_most=60))
    async def push(snoozes: bool) -> None:
        if snoozes:
            raise Snooze(delay=3_600)

    async with Harness(app) as harness:
        older = await harness.enqueue(push.job(snoozes=True))
        await harness.advance(120)
        job_id = await harness.enqueue(push.job(snoozes=False))
        await harness.advance(600)
        await harness.cancel(older)
        await harness.advance(60)
        assert [part.phrase for part in (await harness.timeline(job_id)).before][1:] == [
            f"behind an older job with the unique key 'push:doc' (the last was {older})"
        ]


async def test_the_harness_tells_it_in_a_sentence():
    app = App()

    @app.job("post", queue="q", retry=Retry(max_attempts=2, delays=[30]))
    async def post(seconds: int) -> None:
        await asyncio.sleep(seconds)
        if seconds == 5:
            raise ValueError

    async with Harness(app) as harness:
        await harness.pause("q", actor="ann")
        await harness.enqueue(post.job(seconds=240), key="first", order_key="acme")
        job_id = await harness.enqueue(post.job(seconds=5), order_key="acme", delay=60)
        await harness.advance(540)
        await harness.resume("q")
        await harness.run_until_idle()
        assert (await harness.timeline("q/first")).sentence == (
            "It started 9 min late: 9 min the queue was paused by ann. "
            "From then on it took 4 min: 4 min running 1 attempt."
        )
        assert (await harness.timeline(job_id)).sentence == (
            "It was delayed by 1 min. It started 12 min late: 12 min behind earlier jobs with the order key "
            "'acme' (the last was q/first). From then on it took 40.0 s: 10.0 s running 2 attempts, 30.0 s "
            "in 1 backoff."
        )
        assert await harness.timeline("q/none") is None
