"""Jobs in a harness run when the test lets time pass."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tidelog import App, JobContext, Result, Retry
from tidelog.testing import Harness, HarnessError, WorkerSettings
from tidelog_events.transitions import LeaseRenewed

START = datetime(2026, 1, 1, tzinfo=UTC)

app = App()


@app.job("add", queue="sums", timeout=30)
async def add(a: int, b: int, nap: float = 0.0) -> int:
    if nap:
        await asyncio.sleep(nap)
    return a + b


@app.job("total", queue="totals")
async def total(ctx: JobContext, of: list[str]) -> list[object]:
    return [await ctx.dependency_output(job_id) for job_id in of]


@app.job("poll", queue="threads")
def poll(ctx: JobContext, count: int) -> str:
    for _ in range(count):
        if ctx.cancelled.wait_blocking(1.0):
            ctx.raise_if_cancelled()
    return f"{count} polls"


@app.job("import", queue="imports")
async def import_rows(ctx: JobContext, rows: int) -> None:
    for row in range(rows):
        for part in range(1_000):
            ctx.progress(row, rows, f"part {part} \ud800")
        await asyncio.sleep(1)


@app.job("report", queue="imports")
def report_wrongly(ctx: JobContext) -> None:
    ctx.progress(-1)


def steps(h: Harness, job_id: str) -> list[tuple[str, float]]:
    """The steps of a job, each with its second since the start."""
    return [(step.TYPE, step.at / 1_000_000 - START.timestamp()) for step in h.history(job_id)]


async def test_a_job_runs_when_it_is_due() -> None:
    async with Harness(app) as h:
        job_id = await h.enqueue(add.job(1, 2), delay=90)
        assert await h.run_due() == 0
        assert await h.advance(89) == 0
        h.assert_state(job_id, "Scheduled")
        assert await h.advance(timedelta(minutes=5)) == 1
        assert steps(h, job_id) == [("enqueued", 0), ("leased", 90), ("succeeded", 90)]
        assert h.now == START + timedelta(seconds=389)


async def test_a_running_job_shows_its_progress() -> None:
    async with Harness(app) as h:
        job_id = await h.enqueue(import_rows.job(30))
        await h.run_due()
        assert h.assert_state(job_id, "Leased").progress is None
        await h.advance(20)
        progress = h.assert_state(job_id, "Leased").progress
        assert progress is not None
        assert (progress.done, progress.total, progress.message) == (19, 30, "part 999 \\ud800")
        await h.advance(10)
        assert h.assert_state(job_id, "Succeeded").progress is None
        assert sum(isinstance(event, LeaseRenewed) for event in h.transitions()) == 15
        wrong = await h.enqueue(report_wrongly.job(), retry=Retry(max_attempts=1))
        await h.run_due()
        cause = h.assert_state(wrong, "DeadLettered").terminal_cause
        assert cause == "ValueError: progress(-1, None): numbers must be 0 to 2**53 - 1"


async def test_a_sleeping_handler_keeps_its_lease() -> None:
    async with Harness(app) as h:
        job_id = await h.enqueue(add.job(1, 2, nap=25))
        await h.run_due()
        leased = h.assert_state(job_id, "Leased")
        await h.advance(24)
        renewed = h.assert_state(job_id, "Leased")
        assert (renewed.lease_expiry or 0) - (leased.lease_expiry or 0) == 20_000_000
        await h.advance(1)
        h.assert_output(job_id, 3)


async def test_a_job_reads_the_outputs_of_its_parents_in_other_partitions() -> None:
    async with Harness(app, partitions=64) as h:
        parents = [await h.enqueue(add.job(1, 2)), await h.enqueue(add.job(3, 4), delay=10)]
        child = await h.enqueue(total.job(parents), parents=parents)
        await h.run_due()
        assert h.assert_state(child, "AwaitingParent").parents_remaining == 1
        await h.advance(10)
        h.assert_output(child, [3, 7])


async def test_running_jobs_are_cancelled() -> None:
    async with Harness(app) as h:
        ended = await h.enqueue(poll.job(2))
        running = [await h.enqueue(poll.job(500)), await h.enqueue(add.job(1, 1, nap=20))]
        await h.advance(3)
        h.assert_output(ended, "2 polls")
        for job_id in running:
            assert await h.cancel(job_id, actor="ann") is Result.CANCELLATION_REQUESTED
        assert await h.run_due() == 2
        assert [steps(h, job_id)[-1] for job_id in running] == 2 * [("cancelled", 3)]


@pytest.mark.parametrize("queue", ["sums", "threads"])
async def test_a_worker_with_fewer_slots_than_queues_starts_delayed_jobs_on_time(queue: str) -> None:
    async with Harness(app, worker=WorkerSettings(concurrency=1)) as h:
        job_id = await h.enqueue("unknown", queue=queue, delay=86_400)
        await h.advance(100_000)
        assert steps(h, job_id)[-1] == ("quarantined", 86_400)


async def test_a_worker_runs_as_many_jobs_at_once_as_it_has_slots() -> None:
    async with Harness(app, worker=WorkerSettings(concurrency=2)) as h:
        for _ in range(3):
            await h.enqueue(add.job(1, 1, nap=10))
        await h.advance(1)
        assert len(h.jobs(state="Leased")) == 2


async def test_a_worker_whose_claims_do_not_wait_runs_delayed_jobs() -> None:
    async with Harness(app, worker=WorkerSettings(wait_seconds=0)) as h:
        await h.run_due()
        job_id = await h.enqueue(add.job(1, 1), delay=10)
        await h.advance(20)
        h.assert_output(job_id, 2)


async def test_jobs_of_other_applications_are_not_run() -> None:
    async with Harness(App()) as h:
        await h.send("resize", {"w": 80}, queue="images")
        assert await h.run_until_idle() == 0
        h.assert_enqueued("resize", queue="images", payload={"w": 80}, count=1)


async def test_run_until_idle_names_jobs_that_do_not_end() -> None:
    own = App()

    @own.job("again", retry=Retry(max_attempts=1_000, delays=[60]))
    async def again() -> None:
        raise ValueError

    async with Harness(own) as h:
        job_id = await h.enqueue(again.job())
        with pytest.raises(HarnessError, match=f"after 600 s: {job_id} "):
            await h.run_until_idle(timedelta(minutes=10))
        assert h.now == START + timedelta(minutes=10)


async def test_time_starts_where_the_test_says_and_only_advances() -> None:
    start = datetime(2030, 5, 17, 12, tzinfo=UTC)
    async with Harness(app, start=start) as h:
        await h.advance_to(start + timedelta(hours=3))
        assert h.now == start + timedelta(hours=3)
        with pytest.raises(ValueError, match="cannot go back"):
            await h.advance_to(start)
        with pytest.raises(ValueError, match="cannot go back"):
            await h.advance(-1)
        with pytest.raises(ValueError, match="must be finite"):
            await h.run_until_idle(float("inf"))
    with pytest.raises(ValueError, match="no time zone"):
        Harness(app, start=datetime(2030, 5, 17))  # noqa: DTZ001 - that is the point


async def test_outcomes_of_one_instant_are_in_order_of_start() -> None:
    own = App()

    @own.job("steps")
    async def steps(count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0)

    async with Harness(own) as h:
        ids = [await h.enqueue(steps.job(count)) for count in (9, 0, 5)]
        await h.run_due()
        ended = [h.history(job_id)[-1] for job_id in ids]
        assert [step.TYPE for step in ended] == ["succeeded"] * 3
        assert ended == sorted(ended, key=lambda step: step.sequence)


async def test_closing_cancels_running_handlers() -> None:
    own = App()
    ended: list[str] = []

    @own.job("long")
    async def long() -> None:
        try:
            await asyncio.sleep(3_600)
        finally:
            ended.append("long")

    async with Harness(own) as h:
        await h.enqueue(long.job())
        await h.run_due()
        assert not ended
    assert ended == ["long"]
