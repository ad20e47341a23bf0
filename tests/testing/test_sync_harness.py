"""`SyncHarness`, and the jobs that a harness records from transactions."""

import asyncio
import inspect
import sqlite3
import sys
import threading
from contextlib import asynccontextmanager, closing, suppress

import pytest
from flask import Flask
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tidelog import App, JobContext, Retry, StrictContext, outbox
from tidelog.testing import Harness, HarnessError, SyncHarness


def test_it_has_every_member_of_the_harness_without_await():
    names = {name for name in dir(Harness) if not name.startswith("_")}
    with SyncHarness(App()) as h:
        assert names <= set(dir(h))
        assert [name for name in names if inspect.iscoroutinefunction(getattr(h, name))] == []


def test_a_flask_view_enqueues_and_its_job_runs_in_the_thread_of_the_test():
    steps = []

    @asynccontextmanager
    async def lifespan(_):
        yield "pool"
        steps.append("left")

    app, web = App(lifespan=lifespan), Flask(__name__)

    @app.job("count", retry=Retry(2, [60]))
    def count(ctx: JobContext) -> list[object]:
        if ctx.attempt == 1:
            raise ConnectionError
        return [ctx.state, database.execute("SELECT 7").fetchone()[0]]  # SQLite refuses other threads

    @app.job("nap")
    async def nap() -> None:
        await asyncio.sleep(3_600)

    app.observer("ends", states=["Succeeded"])(lambda _: steps.append(threading.get_ident()))
    web.post("/")(lambda: app.sync_client().enqueue(count.job()))
    threads = set(threading.enumerate())
    with closing(sqlite3.connect(":memory:")) as database, SyncHarness(app) as h:
        job_id, start = web.test_client().post("/").text, h.now
        assert h.run_due() == 1
        assert app.sync_client().wait(job_id, 100).output_value == ["pool", 7]
        assert h.client.wait(h.enqueue(nap.job()), 4_000).state == "Succeeded"
        assert (h.now - start).total_seconds() == 3_660
    assert steps == [threading.get_ident(), threading.get_ident(), "left"]
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
        assert not thread.is_alive()


def test_each_plain_step_runs_in_the_thread_of_the_test():
    app = App()

    @app.job("steps")
    async def steps(ctx: StrictContext) -> list[int]:
        return [await ctx.step(f"step {number}", threading.get_ident) for number in range(10)]

    with SyncHarness(app) as h:
        job_id = h.enqueue(steps.job())
        h.run_due()
        h.assert_output(job_id, [threading.get_ident()] * 10)


def test_time_passes_while_a_handler_waits_in_the_thread_of_the_test():
    app = App()
    app.job("child")(lambda: 2)

    @app.job("parent")
    def parent(ctx: JobContext) -> int:
        ctx.cancelled.wait_blocking(30)
        return ctx.sync_client.wait(ctx.sync_client.enqueue("child", delay=5)).output_value

    @app.job("forever")
    def forever(ctx: JobContext) -> None:
        ctx.cancelled.wait_blocking()

    with SyncHarness(app) as h:
        job_id, start = h.enqueue(parent.job()), h.now
        h.run_due()
        h.assert_output(job_id, 2)
        assert (h.now - start).total_seconds() == 35
    with SyncHarness(app) as h:
        h.enqueue(forever.job())
        with pytest.raises(HarnessError, match=r"\(forever\) has waited in the test's thread for an hour"):
            h.run_due()


def test_several_threads_of_a_handler_may_wait_for_its_cancellation():
    app, results = App(), []

    @app.job("poll", timeout=60, retry=Retry(1))
    def poll(ctx: JobContext) -> None:
        def wait():
            results.append(ctx.cancelled.wait_blocking())

        threads = [threading.Thread(target=wait, daemon=True) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)

    with SyncHarness(app, patience=1) as h:
        h.enqueue(poll.job())
        h.advance(70)
    assert results == [True, True]


@pytest.mark.parametrize(
    ("handler", "error"), [(lambda: 1 / 0, ZeroDivisionError), (lambda: sys.exit(), SystemExit)]
)
def test_a_failure_reaches_the_test_and_the_harness_continues(handler, error):
    app = App()
    app.job("fail", retry=Retry(1))(handler)
    with SyncHarness(app, raise_failures=True) as h:
        job_id = h.enqueue("fail", retry=Retry(1))
        with pytest.raises(error):
            h.run_due()
        assert h.run_due() == 0
        h.assert_state(job_id, "DeadLettered")


@pytest.mark.parametrize(
    "connect", [Session, lambda engine: scoped_session(sessionmaker(engine)), lambda engine: engine.connect()]
)
def test_jobs_follow_the_transactions_and_savepoints_of_sqlalchemy(connect):
    engine = create_engine("sqlite://")
    with SyncHarness(App()) as h, closing(connect(engine)) as connection:
        outbox.enqueue(connection, "rolled back", app=App())
        connection.rollback()
        outbox.enqueue(connection, "before", app=App())
        with suppress(KeyError), connection.begin_nested():
            with connection.begin_nested():
                outbox.enqueue(connection, "released into a rollback", app=App())
            raise KeyError
        with connection.begin_nested():
            outbox.enqueue(connection, "released", app=App())
        h.assert_not_enqueued()
        connection.commit()
        outbox.enqueue(connection, "closed", app=App())
        connection.close()
        assert [job.wire_name for job in h.jobs()] == ["before", "released"]
    engine.dispose()


async def test_the_client_of_the_async_harness_reads_a_job_that_was_committed():
    async with Harness(App(), outbox=True) as h, AsyncSession() as session:
        for read in (h.get, h.timeline):
            job_id = await outbox.enqueue(session, "mail", app=App())
            assert await read(job_id) is None
            await session.commit()
            assert (await read(job_id)).job_id == job_id


async def test_the_async_harness_records_only_if_it_is_asked_to():
    async with Harness(App(), outbox=True) as h, AsyncSession() as session:
        job_id = await outbox.enqueue(session, "mail", app=App())
        h.assert_not_enqueued()
        await session.commit()
        await h.enqueue("child", parents=[job_id])
        assert [job.wire_name for job in h.jobs()] == ["mail", "child"]
    async with Harness(App()):
        with (
            closing(sqlite3.connect(":memory:")) as connection,
            pytest.raises(TypeError, match="context manager"),
        ):
            outbox.enqueue(connection, "mail", app=App())  # it tries to run the SQL
