"""An accepted job is never reported as missing, on any front: a read finds it, waits, or raises."""

import asyncio
import inspect
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch
from urllib.parse import urlsplit

import httpx
import pytest
import typer
from tests.at_work import BOUND, at_work
from tests.client.stalling import FAR, HOUR, NEAR, PARTITIONS, Site
from tests.one_process import OneProcess
from tests.providers.waiting import until

from tidelog import (
    Client,
    InvalidCommand,
    JobContext,
    JobFailed,
    ProjectionBehind,
    StrictContext,
    TidelogError,
)
from tidelog.cli.commands import app as command_line
from tidelog.cli.exits import ExitCode, exit_code
from tidelog.client import freshness, reading
from tidelog.client.lists.job_query import JobList
from tidelog.client.sending import unconfirmed
from tidelog.inspection import lag, undecided
from tidelog.log.port import NewRecord
from tidelog.log.postgres.outbox import Outbox
from tidelog.monitor.api.common import V1
from tidelog.monitor.app import monitor_app
from tidelog.monitor.rendering.page import ROUTES
from tidelog.monitor.security.access import Access
from tidelog.roles.projector.relay import Relay
from tidelog.util.clock import wall_clock
from tidelog_events.identity import follow_up_key, partition_of, random_key
from tidelog_events.instants import SECOND
from tidelog_events.jsontext import dumps
from tidelog_postgres.errors import ProjectionUnavailable

YESTERDAY = datetime.now(UTC) - timedelta(days=1)
WORKFLOW = "report"


class Stoppable(Site):
    """Its engine runs only within `serving`."""

    def engine(self):
        return nullcontext()

    def serving(self):
        return super().engine()


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture(autouse=True)
def long_lead(monkeypatch):
    monkeypatch.setattr(unconfirmed, "_MAX_LEAD_SECONDS", HOUR)


@asynccontextmanager
async def installation(log, postgres):
    """A site, and the stack whose `aclose` stops its engine."""
    async with (
        Stoppable(log, postgres).running(PARTITIONS) as site,
        site.projector(),
        AsyncExitStack() as engine,
    ):
        await engine.enter_async_context(site.serving())
        for queue in (NEAR, FAR):
            await site.client.enqueue("awaited", queue=queue, delay=HOUR)
        yield site, engine


@asynccontextmanager
async def stalled(site, _):
    async with site.frozen():
        yield


@asynccontextmanager
async def restarting(site, engine):
    await engine.aclose()
    yield
    await engine.enter_async_context(site.serving())


async def listed(items):
    return [each async for each in items]


async def is_known(call):
    """Whether an action that must refuse the job knows it."""
    with pytest.raises(InvalidCommand) as refusal:
        await call
    return "does not exist" not in str(refusal.value)


async def has_members(client, batch_id):
    return await listed(client.members(batch_id)) == []


async def has_no_steps(client, job_id):
    return await client.steps(job_id) == []


async def first_update(client, job_id):
    return await anext(client.follow(job_id))


async def has_jobs(removal):
    return (await removal).jobs


async def is_matched(action):
    return (await action).matched == 1


async def is_on_page(client, job_id):
    return job_id in [job.job_id for job in (await client.jobs(queue=NEAR).page()).jobs]


async def is_in_past(client, job_id):
    return job_id in [job.job_id async for job in client.past_jobs(since=YESTERDAY, queue=NEAR)]


async def has_ended(ending):
    """Whether a job is known to have been cancelled."""
    try:
        return (await ending).state == "Cancelled"
    except JobFailed as failure:
        return failure.state == "Cancelled"


READS_OF_ANYBODY = {
    "get": lambda client, ids: client.get(ids.plain),
    "steps": lambda client, ids: has_no_steps(client, ids.plain),
    "timeline": lambda client, ids: client.timeline(ids.plain),
    "follow": lambda client, ids: first_update(client, ids.plain),
    "rerun": lambda client, ids: is_known(client.rerun(ids.plain)),
    "members": lambda client, ids: has_members(client, ids.batch),
    "workflow": lambda client, _: client.workflow(WORKFLOW),
    "cancel_workflow": lambda client, _: client.cancel_workflow("doomed"),
    "wait": lambda client, ids: has_ended(client.wait(ids.doomed)),
    "result": lambda client, ids: has_ended(client.result(ids.doomed)),
    "schedule": lambda client, _: client.schedule(f"{NEAR}/nightly"),
    "remove_tenant": lambda client, _: has_jobs(client.remove_tenant("acme", dry_run=True)),
    "jobs.cancel": lambda client, _: is_matched(client.jobs(wire_name="cancelled").cancel()),
    "jobs.reschedule": lambda client, _: is_matched(client.jobs(wire_name="moved").reschedule(delay=HOUR)),
}
"""The reads that find a job whoever has enqueued it. Each returns something true if it does."""
READS_OF_THE_SENDER = {
    "jobs.page": lambda client, ids: is_on_page(client, ids.plain),
    "past_jobs": lambda client, ids: is_in_past(client, ids.plain),
    "key_usage": lambda client, _: listed(client.key_usage(since=YESTERDAY, concurrency_key="acme")),
}
"""The reads of many jobs, which call none of them missing, and include those of their own client."""
EXPLAINING = {"why"}
WITHOUT_NEW_JOBS = {
    *("schedules", "what_if", "repair_workflow"),
    *("jobs.requeue", "jobs.revive", "jobs.purge", "jobs.rerun"),
}
"""The reads that concern no job that has only just been enqueued."""
NO_READS = {
    *("open", "using", "jobs", "erase", "execute", "execute_enqueues", "signal", "signal_job"),
    *("enqueue", "enqueue_many", "send", "send_many", "call", "start_workflow"),
    *("batch", "continue_batch", "close_batch"),
    *("cancel", "requeue", "revive", "reschedule", "purge", "skip", "pause_job", "resume_job"),
    *("pause_queue", "resume_queue", "pause_key", "resume_key", "set_key", "reset_limits"),
    *("set_concurrency_limit", "set_key_limit", "set_rate_limit", "set_fairness"),
    *("put_schedule", "remove_schedule", "pause_schedule", "resume_schedule", "trigger_schedule"),
}


def public_methods(cls, prefix=""):
    return {prefix + name for name, _ in inspect.getmembers(cls, callable) if not name.startswith("_")}


def test_each_public_method_is_known_as_a_read_or_as_none():
    known = {*READS_OF_ANYBODY, *READS_OF_THE_SENDER, *EXPLAINING, *WITHOUT_NEW_JOBS, *NO_READS}
    assert public_methods(Client) | public_methods(JobList, "jobs.") == known


def paths_about(job_id):
    """All pages and operations that show one job. The tools for assistants call these operations."""
    queue, key = job_id.split("/")
    routes = [each for each in (*V1.routes, *ROUTES) if "GET" in each.methods]
    paths = [each.path for each in routes if "/jobs/{queue}/{key}" in each.path]
    return [f"/search?q={job_id}", *(each.format(queue=queue, key=key, value_id="none") for each in paths)]


def commands_about(job_id):
    """All commands that take the id of a job first, and do not send it to an engine. None has started."""
    group = typer.main.get_command(command_line)
    context = typer.Context(group)
    for name in set(group.list_commands(context)) - {"signal-job"}:
        command = group.get_command(context, name)
        if command.params and command.params[0].name == "job_id":
            function = inspect.unwrap(command.callback, stop=inspect.iscoroutinefunction)
            needs_actor = "actor" in inspect.signature(function).parameters
            yield partial(function, job_id, **({"actor": "ann"} if needs_actor else {}))


@asynccontextmanager
async def browser_of(site, folder):
    settings = site.settings.model_copy(update={"monitor_access": f"{folder}/monitor.toml"})
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", "all"))
    async with (
        monitor.router.lifespan_context(monitor),
        httpx.AsyncClient(transport=httpx.ASGITransport(monitor), base_url="http://127.0.0.1") as browser,
    ):
        yield browser


async def accept_jobs(site):
    """Let the log accept jobs in several ways, none of which waits for an engine."""
    client, later = site.client, {"queue": NEAR, "delay": HOUR}
    for wire_name in ("cancelled", "moved"):
        await client.send(wire_name, key=wire_name, **later)
    await client.send("part", workflow_id=WORKFLOW, **later)
    schedule = {
        "type": "put_schedule",
        "schedule_id": f"{NEAR}/nightly",
        "cron": "0 0 * * *",
        "wire_name": "a",
    }
    await append(site, NEAR, schedule)
    return SimpleNamespace(
        doomed=await client.send("part", workflow_id="doomed", **later),
        batch=await client.send("batch", queue=NEAR, batch=True),
        plain=await client.enqueue("plain", concurrency_key="acme", queue=NEAR),
    )


async def append(site, queue, command):
    producer = await site.log.producer()
    record = NewRecord(site.topics.commands, partition_of(queue, PARTITIONS), queue.encode(), dumps(command))
    await producer.append([record], timeout=BOUND)
    await producer.close()


@contextmanager
def impatient_operators():
    """They give up on an engine at once. The log is healthy, and may be slow on a busy machine."""
    end = freshness.LogEnds.end
    with (
        patch.object(
            freshness.LogEnds, "end", lambda ends, partition, since, *_: end(ends, partition, since)
        ),
        patch.object(lag, "FRESH_SECONDS", 0.1),
        patch.object(lag, "SEARCH_SECONDS", 0.1),
        patch.object(reading, "CATCH_UP_SECONDS", 0.1),
    ):
        yield


@pytest.mark.parametrize("outage", [stalled, restarting])
async def test_no_read_denies_an_accepted_job(log_address, postgres_dsn, tmp_path, monkeypatch, outage):
    async with (
        installation(log_address, postgres_dsn) as (site, engine),
        site.app.client() as other,
        browser_of(site, tmp_path) as browser,
    ):
        for name in ("log", "postgres", "prefix"):
            monkeypatch.setenv(f"TIDELOG_{name.upper()}", getattr(site.settings, name))
        async with outage(site, engine):
            ids = await accept_jobs(site)
            reads = {name: read(other, ids) for name, read in READS_OF_ANYBODY.items()}
            reads |= {name: read(site.client, ids) for name, read in READS_OF_THE_SENDER.items()}
            tasks = {name: asyncio.create_task(read) for name, read in reads.items()}
            with impatient_operators():
                assert (await other.why(ids.plain)).reasons[-1].code == "may_arrive"
                with pytest.raises(ProjectionBehind, match="Check that"):
                    await other.get(ids.plain, timeout=0.1)
                paths = paths_about(ids.batch)
                for path, response in zip(paths, await asyncio.gather(*map(browser.get, paths)), strict=True):
                    is_explained = path.endswith("/why") and "may still be on its way" in response.text
                    assert response.status_code == 503 or is_explained, path
                for command in commands_about(ids.batch):
                    with pytest.raises(TidelogError) as failure:
                        await command()
                    assert exit_code(failure.value) is ExitCode.UNREACHABLE, command
            assert [name for name, task in tasks.items() if task.done()] == []
        assert [name for name, task in tasks.items() if not await task] == []
        assert (await browser.get(f"/api/v1/jobs/{ids.batch}")).status_code == 200
        assert (await browser.get(f"/api/v1/jobs/{NEAR}/missing")).status_code == 404
        unknown = await browser.get(f"/jobs/{NEAR}/missing", headers={"Accept": "text/html"})
        assert (unknown.status_code, f"There is no job {NEAR}/missing" in unknown.text) == (404, True)


async def test_a_job_is_missing_without_an_engine_if_no_write_is_undecided(log_address, postgres_dsn):
    async with installation(log_address, postgres_dsn) as (site, engine), site.app.client() as other:
        known = await site.client.enqueue("plain", queue=NEAR, key="known")
        await engine.aclose()
        await append(site, NEAR, {"type": "claim", "queue": NEAR, "worker_id": "idle", "wait_seconds": 2})
        for key in ("missing", follow_up_key(known), random_key(wall_clock(), bytes(7))):
            assert await other.get(f"{NEAR}/{key}") is None
        assert await site.pings() == 0, "a poll for a missing job writes nothing"
        assert await site.client.get(f"{NEAR}/missing", timeout=0) is None, "although its ping gets no reply"
        await site.client.send("plain", queue=NEAR)
        assert (await other.get(known)).state == "Scheduled"
        assert await other.get(f"{FAR}/missing") is None


async def test_a_follow_up_is_found_once_its_parent_has_succeeded(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as (site, _):

        @site.app.job("order", queue=FAR)
        async def order(ctx: JobContext) -> str:
            return ctx.follow_up("mail", queue=NEAR, delay=HOUR)

        async with site.worker(), site.frozen():
            finding = await site.started(site.client.get(await site.client.call(order.job())))
        assert await finding


async def test_a_handler_finds_a_step_that_was_recorded_before_its_job_was_enqueued(postgres_dsn):
    async with installation(postgres_dsn, postgres_dsn) as (site, _):
        leased, may_charge, charged, found = (
            asyncio.Event(),
            asyncio.Event(),
            asyncio.Event(),
            asyncio.Future(),
        )

        @site.app.job("order", queue=NEAR)
        async def order(ctx: StrictContext) -> None:
            async def charge() -> None:
                leased.set()
                await may_charge.wait()

            async def ship() -> None:
                charged.set()
                await found

            await ctx.step("charge", charge)
            await ctx.step("ship", ship)

        @site.app.job("receipt", queue=FAR)
        async def receipt(ctx: JobContext, order_id: str) -> None:
            found.set_result([step.name for step in await ctx.client.steps(order_id)])

        async def enqueue_receipt(order_id):
            await site.client.enqueue(receipt.job(order_id))
            return await found

        async with site.worker():
            with patch("tidelog.handler.durable.lead._MAX_AGE", HOUR * SECOND):
                order_id = await site.client.enqueue(order.job())
                await leased.wait()
                async with site.frozen():
                    may_charge.set()
                    await charged.wait()
                    finding = await site.started(enqueue_receipt(order_id))
            assert await finding == ["charge"]


@pytest.mark.parametrize("installed_schemas", [["tables"]])
async def test_a_job_that_waits_in_an_outbox_is_not_missing(postgres_dsn):
    async with OneProcess(postgres_dsn) as site, site.engine(), site.projector():
        assert await site.client.get("default/missing") is None, "there is no outbox yet"
        assert not await site.client.reads.await_all_writes(None, BOUND), "Django must learn of that"
        await (await Outbox.open(postgres_dsn, site.topics.commands, create=True)).close()
        [(job_id,)] = await site.sql("SELECT tidelog.enqueue('greet')")
        with impatient_operators(), pytest.raises(ProjectionBehind, match=r"outbox .* was not forwarded"):
            await site.client.get(job_id, timeout=0.1)
        finding = asyncio.create_task(site.client.get(job_id))
        async with at_work(Relay(site.log, site.topics, postgres_dsn)):
            assert await finding
            assert await site.client.get("default/missing") is None
            assert await site.client.reads.await_all_writes(None, BOUND)


async def test_a_job_whose_engine_still_asks_for_its_parent_is_not_missing(log_address, postgres_dsn):
    async with installation(log_address, postgres_dsn) as (site, _), site.app.client() as other:
        parent = await site.client.enqueue("parent", queue=FAR, key="parent", delay=HOUR)
        async with site.frozen(FAR):
            child = await site.client.send("child", queue=NEAR, parents=[parent])
            await site.client.enqueue("later", queue=NEAR, key="later")  # the child's enqueue is pending now
            findings = [await site.started(client.get(child)) for client in (other, site.client)]
            with impatient_operators(), pytest.raises(ProjectionBehind):
                await other.get(child, timeout=0.3)
        assert all(await asyncio.gather(*findings))
        assert await other.get(f"{NEAR}/missing") is None


async def test_a_read_waits_only_for_the_enqueues_that_were_pending_when_it_began():
    spans = iter([(4, 9), (5, 12), (6, 15), (7, 20)])
    await undecided.outlast_pending((3, 5), AsyncMock(side_effect=spans))
    assert next(spans) == (7, 20)


@pytest.mark.parametrize("installed_schemas", [["tables"]])
@pytest.mark.parametrize("is_reachable", [True, False])
async def test_an_outbox_in_trouble_holds_up_no_read_of_another_job(postgres_dsn, is_reachable):
    outboxes = () if is_reachable else (urlsplit(postgres_dsn)._replace(path="/dropped").geturl(),)
    async with OneProcess(postgres_dsn, outbox=outboxes) as site, site.projector():
        if is_reachable:
            await (await Outbox.open(postgres_dsn, site.topics.commands, create=True)).close()
            await site.sql("SELECT tidelog.enqueue('stuck')")
        job_id = await site.client.send("greet")
        with patch.object(freshness, "_outlast", wraps=freshness._outlast) as waiting:  # noqa: SLF001
            finding = asyncio.create_task(site.client.get(job_id, timeout=BOUND))
            await until(lambda: waiting.called, BOUND)
        async with site.engine():
            assert await finding
            if not is_reachable:
                with pytest.raises(ProjectionUnavailable, match=r"dropped.*TIDELOG_OUTBOX"):
                    await site.client.get("default/missing")
