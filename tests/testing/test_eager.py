"""`Harness(eager=True)`."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, SessionTransaction

from tidelog import App, JobContext, StrictContext, current_job, outbox
from tidelog.testing import Harness, HarnessError, SyncHarness

app = App()


@app.job("double")
def double(number: int) -> int:
    return 2 * number


@app.job("start")
def start() -> None:
    app.sync_client().enqueue(double.job(1))
    outbox.enqueue(object(), double.job(2))


@app.job("approve")
async def approve(ctx: StrictContext) -> int:
    return await ctx.call("double", double.job(await ctx.wait_for("number", int, timeout=60)))


@app.job("flaky")
def flaky(ctx: JobContext) -> None:
    if ctx.attempt == 1:
        raise ConnectionError


def test_an_enqueue_runs_its_job_and_those_that_it_starts():
    with SyncHarness(app, eager=True, raise_failures=True) as h:
        app.sync_client().enqueue(start.job())
        assert [job.output_value for job in h.jobs()] == [None, 2, 4]
        h.assert_output(app.sync_client().send(double.job(3)), 6)
        with h.batch(double.job(4)) as batch:
            batch.enqueue(double.job(5))
        h.assert_output(batch.job_id, 8)
        assert current_job() is None


async def test_a_signal_continues_a_job():
    async with Harness(app, eager=True) as h:
        job_id = await h.enqueue(approve.job())
        await h.signal_job(job_id, "number", 4)
        h.assert_output(job_id, 8)


async def test_concurrent_enqueues_and_those_of_threads():
    async with Harness(app, eager=True) as h:
        h.assert_output(await asyncio.to_thread(app.sync_client().enqueue, double.job(1)), 2)
        job_ids = await asyncio.gather(*(h.enqueue(double.job(number)) for number in range(3)))
        assert [h.job(job_id).output_value for job_id in job_ids] == [0, 2, 4]


def test_an_application_with_an_event_loop_of_its_own():
    async def view():
        async with app.client() as client:
            return await client.enqueue(double.job(1))

    with SyncHarness(app, eager=True) as h:
        for _ in range(2):
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                h.assert_output(runner.run(view()), 2)


def test_the_enqueue_raises_a_failure_and_no_time_passes():
    with SyncHarness(app, eager=True, raise_failures=True) as h:
        h.enqueue(double.job(1), delay=60)
        with pytest.raises(ConnectionError):
            h.enqueue(flaky.job())
        assert [job.state for job in h.jobs()] == ["Scheduled", "Scheduled"]
        assert h.advance(60) == 2


async def test_a_call_that_blocks_the_loop_of_the_handlers_is_refused():
    async with Harness(app, eager=True) as h:
        with pytest.raises(HarnessError, match="SyncHarness"):
            app.sync_client().enqueue(double.job(1))
        assert not h.jobs()


def test_a_lifespan_may_enqueue():
    @asynccontextmanager
    async def lifespan(own):
        async with own.client() as client:
            yield await client.enqueue("job")

    own = App(lifespan=lifespan)
    own.job("job")(lambda: 1)
    with SyncHarness(own, eager=True) as h:
        h.enqueue("job")
        assert [job.output_value for job in h.jobs()] == [1, 1]


@pytest.mark.parametrize("connect", [Session, lambda engine: engine.connect()])
def test_a_job_of_the_outbox_sees_what_its_transaction_has_committed(connect, tmp_path):
    own, commit = App(), SessionTransaction.commit
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")

    @own.job("count")
    def count() -> int:
        with engine.begin() as other:
            return other.scalar(text("SELECT count(*) FROM orders"))

    with SyncHarness(own, eager=True, raise_failures=True) as h, connect(engine) as connection:
        outbox.enqueue(connection, count.job())
        connection.rollback()
        with connection.begin():
            outbox.enqueue(connection, count.job())
            connection.execute(text("CREATE TABLE orders (id integer)"))
            connection.execute(text("INSERT INTO orders VALUES (1)"))
        assert [job.output_value for job in h.jobs()] == [1]
    engine.dispose()
    assert SessionTransaction.commit is commit
