"""Without a projector, a handler or an observer waits for the tables, and every other reader raises."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from prometheus_client import REGISTRY
from tests.at_work import BOUND
from tests.client.test_fresh_reads import FAR, HOUR, NEAR, first, installation
from tests.providers.roles import reader_of
from tests.providers.waiting import until

import tidelog
from tidelog import App, JobContext, ObserverContext, ProjectionBehind, Retry, Settings, Step, StrictContext
from tidelog.client import read_scope
from tidelog.log.port import LogUnavailable
from tidelog_postgres.errors import ProjectionRefused

ONCE = Retry(max_attempts=1)
SHORT = 0.6
"""The timeout of handlers here. It is over before a read has had its first try."""


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture(autouse=True)
def _reports_at_once(monkeypatch):
    monkeypatch.setattr(read_scope, "_PROBLEM_SECONDS", 0)


async def cancelled_unseen(site):
    """The id of a job whose cancellation the tables lack, since the projector has stopped."""
    async with site.projector():
        await site.client.get(job_id := await site.client.enqueue(site.export.job(), delay=HOUR))
    await site.client.cancel(job_id)
    return job_id


async def until_waiting(app, count):
    text = f"Waiting for the tables: {count} handler"
    await until(lambda: tidelog.health(app).problems.get("reads", "").startswith(text), BOUND)
    return tidelog.health(app).problems["reads"]


async def test_handlers_wait_for_the_projector_and_lose_neither_time_nor_an_attempt(
    log_address, postgres_dsn
):
    async with installation(log_address, postgres_dsn) as site:
        app, began, seen = site.app, [], []
        options = {"queue": NEAR, "retry": ONCE, "timeout": SHORT}

        @app.job("get", **options)
        async def get(ctx: JobContext, job_id: str) -> None:
            began.append(ctx.job_id)
            seen.append((await ctx.client.get(job_id)).state)

        @app.job("plain", **options)
        def plain(ctx: JobContext, job_id: str) -> None:
            began.append(ctx.job_id)
            seen.append(ctx.sync_client.get(job_id).state)

        @app.job("list", **options)
        async def listing(ctx: JobContext, job_id: str) -> None:
            began.append(ctx.job_id)
            seen.extend([job.state async for job in ctx.client.jobs(queue=FAR) if job.job_id == job_id])

        @app.job("wait", **options)
        async def wait(ctx: JobContext, job_id: str) -> None:
            began.append(ctx.job_id)
            seen.append((await ctx.client.get(job_id)).state)
            await ctx.client.wait(job_id)

        @app.chunk("chunk", size=2, wait=0, queue=NEAR, timeout=SHORT)
        async def chunk(job_id: list[str]) -> None:
            began.append("chunk")
            seen.append((await site.client.get(job_id[0])).state)

        job_id = await cancelled_unseen(site)
        names = ("get", "plain", "list", "wait", "chunk")
        ids = [await site.client.enqueue(name, {"job_id": job_id}, queue=NEAR) for name in names]
        async with site.worker():
            assert "`tidelog projector`" in await until_waiting(app, 5)
            assert "A handler that reads jobs waits" in str(await site.client.why(ids[0]))
            assert seen == []
            async with site.projector():
                jobs = [await site.client.wait(each) for each in ids]
        assert [(job.state, job.attempt) for job in jobs] == [("Succeeded", 1)] * 5
        assert (seen, len(began)) == (["Cancelled"] * 5, 5)
        assert "reads" not in tidelog.health(app).problems


async def test_the_metric_of_the_alert_counts_the_waiting_handlers(postgres_dsn):
    def waiting():
        return REGISTRY.get_sample_value("tidelog_worker_waiting_readers")

    async with installation(postgres_dsn, postgres_dsn) as site:

        @site.app.job("read", queue=NEAR)
        async def read(ctx: JobContext, job_id: str) -> None:
            await asyncio.gather(ctx.client.get(job_id), ctx.client.get(job_id))

        job = read.job(await cancelled_unseen(site))
        await site.client.enqueue_many([job, job])
        async with tidelog.running(site.app, only_worker=True, metrics=True, queues=[NEAR]):
            await until(lambda: waiting() == 2, BOUND)
            async with site.projector():
                await until(lambda: waiting() == 0, BOUND)


async def test_the_timeout_of_a_step_rests_while_it_waits_and_continues_afterwards(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen = []

        @site.app.job("read", queue=NEAR, retry=ONCE, timeout=2 * SHORT)
        async def read(ctx: StrictContext, job_id: str) -> None:
            async def look_up() -> None:
                seen.append((await ctx.client.get(job_id)).state)
                await asyncio.Event().wait()

            await ctx.step(Step("look-up", timeout=SHORT), look_up)

        reader = await site.client.enqueue(read.job(await cancelled_unseen(site)))
        async with site.worker():
            await until_waiting(site.app, 1)
            async with site.projector():
                assert "TimeoutError" in (await site.client.wait(reader)).terminal_cause
        assert seen == ["Cancelled"]


async def test_the_timeout_of_a_handler_continues_after_its_wait(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as site:

        @site.app.job("read", queue=NEAR, retry=ONCE, timeout=SHORT)
        async def read(ctx: JobContext, job_id: str) -> None:
            await ctx.client.get(job_id)
            await asyncio.Event().wait()

        reader = await site.client.enqueue(read.job(await cancelled_unseen(site)))
        async with site.worker():
            await until_waiting(site.app, 1)
            async with site.projector():
                assert "TimedOut" in (await site.client.wait(reader)).terminal_cause


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_waiting_handler_can_be_cancelled(postgres_dsn, is_async):
    async with installation(postgres_dsn, postgres_dsn) as site:

        async def on_loop(ctx: JobContext, job_id: str) -> None:
            await ctx.client.get(job_id)

        def in_thread(ctx: JobContext, job_id: str) -> None:
            ctx.sync_client.get(job_id)

        read = site.app.job("read", queue=NEAR, retry=ONCE)(on_loop if is_async else in_thread)
        reader = await site.client.enqueue(read.job(await cancelled_unseen(site)))
        async with site.worker():
            await until_waiting(site.app, 1)
            await site.client.cancel(reader)
            await until(lambda: "reads" not in tidelog.health(site.app).problems, BOUND)
            async with site.projector():
                assert (await site.client.wait(reader)).state == "Cancelled"


async def test_an_observer_waits_and_loses_no_try(log_address, postgres_dsn):
    async with installation(log_address, postgres_dsn) as site:
        began, seen = [], []

        @site.app.observer("alert", states=["Cancelled"], start="beginning", retry=ONCE, timeout=SHORT)
        async def alert(ctx: ObserverContext) -> None:
            began.append(ctx.transition.job_id)
            async with site.app.client() as client:
                seen.append((await client.get(ctx.transition.job_id)).state)

        job_id = await cancelled_unseen(site)
        async with site.observer("alert"):
            await until_waiting(site.app, 1)
        assert began == [job_id], "a stop ends the wait, and the next process gets the event"
        async with site.observer("alert"):
            await until_waiting(site.app, 1)
            async with site.projector():
                assert await first(seen) == "Cancelled"
        assert began == [job_id] * 2


async def test_a_timeout_that_the_handler_has_given_raises(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen = []

        @site.app.job("read", queue=NEAR)
        async def read(ctx: JobContext, job_id: str) -> None:
            with pytest.raises(ProjectionBehind):
                await ctx.client.get(job_id, timeout=0.2)
            seen.append("raised")
            seen.append((await ctx.client.get(job_id, timeout=HOUR)).state)

        await site.client.enqueue(read.job(await cancelled_unseen(site)))
        async with site.worker():
            assert await first(seen) == "raised"
            async with site.projector():
                assert await first(seen) == "Cancelled"


async def test_an_action_does_what_it_can_and_then_raises(log_address, postgres_dsn):
    async with installation(log_address, postgres_dsn) as site, site.app.client() as second:
        async with site.projector():
            ids = await site.client.enqueue_many([site.export.job() for _ in range(3)])
            await site.client.get(ids[0])
        await site.client.enqueue(site.export.job())
        with pytest.raises(ProjectionBehind, match="The cancel may have missed jobs") as behind:
            await second.jobs(queue=FAR).cancel(timeout=1)
        assert behind.value.result.done == 3
        async with site.projector():
            assert (await second.jobs(queue=FAR).cancel()).done == 1


async def test_a_handler_waits_while_the_log_cannot_say_where_it_ends(postgres_dsn, monkeypatch):
    async def end_offset(log, tp, *arguments):
        if tp.topic == site.topics.transitions:
            raise LogUnavailable("no broker has answered")
        return await working(log, tp, *arguments)

    async with installation(postgres_dsn, postgres_dsn) as site:
        seen, working = [], type(site.log).end_offset

        @site.app.job("read", queue=NEAR, retry=ONCE)
        async def read(ctx: JobContext, job_id: str) -> None:
            seen.append((await ctx.client.get(job_id)).state)

        await site.client.enqueue(read.job(await cancelled_unseen(site)))
        monkeypatch.setattr(type(site.log), "end_offset", end_offset)
        async with site.worker():
            assert "no broker has answered" in await until_waiting(site.app, 1)
            monkeypatch.setattr(type(site.log), "end_offset", working)
            async with site.projector():
                assert await first(seen) == "Cancelled"


@pytest.mark.parametrize("fault", ["expired password", "missing grant"])
async def test_a_refused_login_is_waited_for_and_a_missing_grant_is_named(postgres_dsn, fault):
    async with installation(postgres_dsn, postgres_dsn) as site, AsyncExitStack() as stack:
        seen, job_id = [], await cancelled_unseen(site)
        tables = "jobs, job_tags" + (", projection_position" if fault == "expired password" else "")
        postgres = stack.enter_context(reader_of(postgres_dsn, tables))
        role = postgres.partition("//")[2].partition(":")[0]

        @site.app.job("read", queue=NEAR, retry=ONCE)
        async def read() -> None:
            settings = Settings(log=postgres_dsn, postgres=postgres, prefix=site.settings.prefix)
            async with App(settings).client() as client:
                try:
                    seen.append((await client.get(job_id)).state)
                except ProjectionRefused as error:
                    seen.append(str(error))

        await site.client.enqueue(read.job())
        if fault == "expired password":
            await site.sql(f"ALTER ROLE {role} NOLOGIN")
        async with site.projector(), site.worker():
            if fault == "missing grant":
                assert "permission denied for table projection_position. Grant" in await first(seen)
                return
            assert role in await until_waiting(site.app, 1)
            await site.sql(f"ALTER ROLE {role} LOGIN")
            assert await first(seen) == "Cancelled"
