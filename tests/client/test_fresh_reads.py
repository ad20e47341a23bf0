"""A handler, an observer and an action on a list see what other processes have done before they began.

The projector of these tests holds its events back for an hour, unless a reader wakes it. So the tests collect
what the handlers have seen in lists, since `client.wait` would wake it.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import asyncpg
import pytest
from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.providers.waiting import until

from tidelog import GiveUp, JobContext, ObserverContext, StrictContext
from tidelog.client.sending.exchange import Exchange
from tidelog.inspection.lag import end_of_events
from tidelog.log.address import open_log
from tidelog_events.identity import partition_of
from tidelog_projections.projection import Projection
from tidelog_projections.read import queries
from tidelog_projections.wakeups import HOLDING_LOCK

PARTITIONS = 3
HOUR = 3_600
NEAR = "near"
FAR = next(queue for queue in "abcdefgh" if partition_of(queue, PARTITIONS) != partition_of(NEAR, PARTITIONS))
FAILURE = ("DeadLettered", "tidelog.GiveUp: the disk is full")


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def lookups(monkeypatch):
    """The partitions whose ends a client has looked up."""
    asked = []

    def count(log, topic, partition):
        asked.append(partition)
        return end_of_events(log, topic, partition)

    monkeypatch.setattr("tidelog.client.freshness.end_of_events", count)
    return asked


@pytest.fixture
def pings(monkeypatch):
    """The partitions whose engines a read has waited for."""
    asked, ping = [], Exchange.ping

    async def count(exchange, partition):
        asked.append(partition)
        return await ping(exchange, partition)

    monkeypatch.setattr(Exchange, "ping", count)
    return asked


@pytest.fixture
def waits(monkeypatch):
    """The partitions for whose projector a read has waited."""
    waited, wait_for_offset = [], Projection.wait_for_offset

    async def count(projection, partition, offset, *, timeout):
        if timeout:
            waited.append(partition)
        return await wait_for_offset(projection, partition, offset, timeout=timeout)

    monkeypatch.setattr(Projection, "wait_for_offset", count)
    return waited


@asynccontextmanager
async def installation(log, postgres):
    async with OnRealLog(log, postgres).running(PARTITIONS) as site:

        @site.app.job("export", queue=FAR)
        async def export(fails: bool = True) -> None:
            if fails:
                raise GiveUp("the disk is full")

        site.export = export
        yield site


def outcome(job):
    return job.state, job.terminal_cause


async def until_held_back(site, job_id, state):
    """Wait until the tables show a job in a state, and the projector holds further events back."""

    async def is_shown():
        return (await site.client.get(job_id)).state == state

    async def is_holding():
        await site.client.enqueue("filler", queue="unserved")
        query = "SELECT FROM pg_locks JOIN pg_database d ON d.oid = database WHERE objid = $1"
        return len(await site.sql(f"{query} AND datname = current_database()", HOLDING_LOCK))

    await until(is_shown, BOUND)
    await until(is_holding, BOUND)


async def first(seen):
    await until(lambda: seen, BOUND)
    return seen.pop()


async def test_a_failure_handler_sees_the_failure_through_every_client(log_address, postgres_dsn):
    async with installation(log_address, postgres_dsn) as site:
        app, seen, gate = site.app, [], asyncio.Queue()

        @app.job("fail", queue=FAR)
        async def fail() -> None:
            await gate.get()
            raise GiveUp("the disk is full")

        @app.job("async", queue=NEAR)
        async def through_client(ctx: JobContext, parent: str) -> None:
            seen.append(await ctx.client.get(parent))

        @app.job("plain", queue=NEAR)
        def through_sync_client(ctx: JobContext, parent: str) -> None:
            seen.append(ctx.sync_client.get(parent))

        @app.job("pool", queue=NEAR)
        def in_a_thread_without_context(ctx: JobContext, parent: str) -> None:
            with ThreadPoolExecutor() as pool:
                seen.append(pool.submit(ctx.sync_client.get, parent).result())

        @app.job("own", queue=NEAR)
        async def through_own_client(parent: str) -> None:
            async with app.client() as client:
                seen.append(await client.get(parent))

        @app.job("own-plain", queue=NEAR)
        def through_own_sync_client(parent: str) -> None:
            seen.append(app.sync_client().get(parent))
            app.sync_client().close()

        @app.chunk("chunk", queue=NEAR, size=2, wait=0)
        async def in_a_chunk(parent: list[str]) -> None:
            async with app.client() as client:
                seen.append(await client.get(parent[0]))

        async with site.projector(HOUR), site.worker():
            for wire_name in ("async", "plain", "pool", "own", "own-plain", "chunk"):
                parent = await site.client.enqueue(fail.job())
                await site.client.enqueue(
                    wire_name, {"parent": parent}, queue=NEAR, parents=[parent], mode="OnFailure"
                )
                await until_held_back(site, parent, "Leased")
                gate.put_nowait(None)
                assert (wire_name, outcome(await first(seen))) == (wire_name, FAILURE)


async def dead_letters(client):
    return len([job async for job in client.jobs(states=["DeadLettered"])])


async def counted(client):
    return (await client.jobs(states=["DeadLettered"]).requeue(dry_run=True)).matched


async def of_workflow(client):
    return (await client.workflow("report")).counts["DeadLettered"]


@pytest.mark.parametrize("read", [dead_letters, counted, of_workflow])
async def test_the_last_job_of_a_workflow_sees_what_has_failed(log_address, postgres_dsn, read):
    async with installation(log_address, postgres_dsn) as site:
        seen = []

        @site.app.job("summary", queue=NEAR)
        async def summary(ctx: JobContext) -> None:
            seen.append(await read(ctx.client))

        options = {"workflow_id": "report"}
        async with site.projector(HOUR):
            parents = [await site.client.enqueue(site.export.job(each), **options) for each in (True, False)]
            last = await site.client.enqueue(summary.job(), parents=parents, mode="OnAnyTerminal", **options)
            await until_held_back(site, last, "AwaitingParent")
            async with site.worker():
                assert await first(seen) == 1


async def test_a_handler_that_continues_a_list_at_a_cursor_sees_the_newest_jobs(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen = []

        @site.app.job("continue", queue=NEAR)
        async def read_on(ctx: JobContext, after: str) -> None:
            seen.append((await ctx.client.jobs(queue=FAR, order="earliest").page(after=after)).jobs)

        async with site.projector(HOUR), site.worker():
            ids = [await site.client.enqueue(site.export.job(), delay=HOUR) for _ in range(2)]
            page = await site.client.jobs(queue=FAR, order="earliest").page(limit=1)
            await until_held_back(site, ids[0], "Scheduled")
            ids.append(await site.client.enqueue(site.export.job(), delay=HOUR))
            await site.client.enqueue(read_on.job(page.after))
            assert [job.job_id for job in await first(seen)] == ids[1:]


async def test_a_handler_sees_the_members_and_steps_of_other_jobs(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen = []

        @site.app.job("charge", queue=FAR)
        async def charge(ctx: StrictContext) -> None:
            await ctx.step("card", int)

        @site.app.job("members", queue=NEAR)
        async def members(ctx: JobContext, job_id: str) -> None:
            seen.append([member.state async for member in ctx.client.members(job_id)])

        @site.app.job("steps", queue=NEAR)
        async def steps(job_id: str) -> None:
            async with site.app.client() as client:  # the worker's client has recorded the step itself
                seen.append([step.name for step in await client.steps(job_id)])

        async with site.projector(HOUR):
            async with site.client.batch(site.export.job(fails=False)) as batch:
                await batch.enqueue(site.export.job(fails=False))
            await site.client.enqueue(members.job(batch.job_id), parents=[batch.job_id])
            await until_held_back(site, batch.job_id, "AwaitingParent")
            async with site.worker():
                assert await first(seen) == ["Succeeded"]
            charged = await site.client.enqueue(charge.job())
            await site.client.enqueue(steps.job(charged), parents=[charged])
            await until_held_back(site, charged, "Scheduled")
            async with site.worker():
                assert await first(seen) == ["card"]


@pytest.mark.parametrize("is_async", [True, False])
async def test_an_observer_sees_its_event(log_address, postgres_dsn, is_async):
    async with installation(log_address, postgres_dsn) as site:
        app, seen = site.app, []

        async def on_loop(ctx: ObserverContext) -> None:
            async with app.client() as client:
                seen.append(await client.get(ctx.transition.job_id))

        def in_thread(ctx: ObserverContext) -> None:
            seen.append(app.sync_client().get(ctx.transition.job_id))
            app.sync_client().close()

        app.observer("alert", states=["DeadLettered"], start="beginning")(on_loop if is_async else in_thread)
        async with site.projector(HOUR):
            await until_held_back(site, await site.client.enqueue(site.export.job()), "Scheduled")
            async with site.observer("alert"), site.worker():
                assert outcome(await first(seen)) == FAILURE


async def test_a_cancel_by_tag_finds_what_another_client_has_just_enqueued(log_address, postgres_dsn, waits):
    async with (
        installation(log_address, postgres_dsn) as site,
        site.projector(HOUR),
        site.app.client() as second,
    ):
        for queue in (NEAR, FAR):
            await site.client.enqueue("remind", queue=queue, delay=HOUR, tags=[{"order": "7"}])
        jobs = second.jobs(tags=[{"order": "7"}])
        assert ((await jobs.page()).jobs, waits) == ([], []), "other reads of a web process do not wait"
        assert (await jobs.cancel()).done == 2


async def test_an_attempt_catches_up_once_and_only_where_it_must(postgres_dsn, lookups, pings):
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen = []

        @site.app.job("read", queue=NEAR)
        async def read(ctx: JobContext, job_ids: list[str], lists: bool = False) -> None:
            lookups.clear()
            pings.clear()
            for job_id in job_ids:
                await asyncio.gather(ctx.client.get(job_id), ctx.client.get(job_id))
                async with site.app.client() as client:
                    await client.get(job_id)
            for _ in range(2 * lists):
                await ctx.client.jobs().page()
            await ctx.dependency_output(succeeded)
            seen.append((sorted(lookups), sorted(pings)))

        async with site.projector(), site.worker():
            succeeded, failed = [await site.client.enqueue(site.export.job(each)) for each in (False, True)]
            await asyncio.gather(site.client.wait(succeeded), site.client.wait(failed))
            for job, expected in (
                (read.job([]), ([], [])),
                (read.job([succeeded]), ([], [])),
                (read.job([failed, succeeded, failed]), ([partition_of(FAR, PARTITIONS)], [])),
                (read.job([failed], lists=True), ([0, 1, 2], [0, 1, 2])),
            ):
                await site.client.enqueue(job)
                assert await first(seen) == expected


async def test_the_handlers_of_a_claim_and_the_events_of_a_read_share_a_catch_up(postgres_dsn, lookups):
    async with installation(postgres_dsn, postgres_dsn) as site:
        app, seen = site.app, []

        @app.job("read", queue=NEAR)
        async def read(ctx: JobContext) -> None:
            seen.append(await ctx.client.get(ctx.job_id))

        @app.observer("read", states=["Succeeded"], start="beginning", shared_loop=True)
        async def observe(ctx: ObserverContext) -> None:
            seen.append(await site.client.jobs(queue=ctx.transition.queue).page())

        await site.client.enqueue_many([read.job() for _ in range(40)])
        async with site.projector(HOUR):
            async with site.worker(concurrency=40):
                await until(lambda: len(seen) == 40, BOUND)
            assert {job.state for job in seen} == {"Leased"}
            async with site.observer("read"):
                await until(lambda: len(seen) == 80, BOUND)
        assert 2 <= len(lookups) < 10


async def test_reads_after_a_catch_up_share_their_query_and_still_see_changes(postgres_dsn, monkeypatch):
    """An extra job starts after the catch-up of its claim, so all of its reads are such reads."""
    async with installation(postgres_dsn, postgres_dsn) as site:
        seen, statements = [], []

        def count(name):
            query = getattr(queries, name)

            def counting(*args, **options):
                statements.append(name)
                return query(*args, **options)

            monkeypatch.setattr(queries, name, counting)

        @site.app.job("read", queue=NEAR)
        async def read(ctx: JobContext, job_id: str) -> None:
            await ctx.client.get(job_id)
            count("job")
            count("jobs")
            await asyncio.gather(*(ctx.client.get(job_id) for _ in range(20)))
            seen.append(len(statements))

            async def is_cancelled():
                return (await ctx.client.get(job_id)).state == "Cancelled"

            await cancelled.wait()
            await until(is_cancelled, BOUND)
            seen.append("Cancelled")

        cancelled = asyncio.Event()
        async with site.projector(HOUR), site.worker():
            job_id = await site.client.enqueue(site.export.job(), key="waiting", delay=HOUR)
            await site.client.enqueue(read.job(job_id))
            assert await first(seen) == 1
            await until_held_back(site, job_id, "Scheduled")
            await site.client.cancel(job_id)
            cancelled.set()
            assert await first(seen) == "Cancelled"


async def test_a_process_that_creates_its_schemas_again_relies_on_no_earlier_offset(postgres_dsn):
    async def state_in_handler():
        async with OnRealLog(postgres_dsn, postgres_dsn, prefix="again").running(PARTITIONS) as site:
            seen = []

            @site.app.job("read", queue=NEAR)
            async def read(ctx: JobContext, job_id: str) -> None:
                seen.append((await ctx.client.get(job_id)).state)

            async with site.projector(HOUR), site.worker():
                # Its partition has no other jobs, so it ends at the same offset both times.
                job_id = await site.client.enqueue("export", queue="f", delay=HOUR)
                await until_held_back(site, job_id, "Scheduled")
                await site.client.cancel(job_id)
                await site.client.enqueue(read.job(job_id))
                return await first(seen)

    assert await state_in_handler() == "Cancelled"
    connection = await asyncpg.connect(postgres_dsn)
    await connection.execute("DROP SCHEMA tidelog, tidelog_log CASCADE")
    await connection.close()
    async with await open_log(postgres_dsn, create=True):
        pass
    assert await state_in_handler() == "Cancelled"
