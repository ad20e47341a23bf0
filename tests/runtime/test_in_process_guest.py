"""Several blocks of `running` share their roles, fail separately, and can be watched."""

import asyncio
import socket
import subprocess
import threading
from contextlib import AsyncExitStack
from urllib.parse import urlsplit
from uuid import uuid4

import anyio
import asyncpg
import httpx
import pytest
from prometheus_client import REGISTRY
from tests.cli.running import SECONDS, Installation
from tests.providers.postgres import in_database
from tests.providers.proxy import Link
from tests.providers.waiting import until, wait_until

from tidelog import App, ObserverContext, Retry, Settings, TidelogError, health, running
from tidelog.monitor.app import Access, monitor_app
from tidelog.runtime.connections import open_log
from tidelog.testing import Harness
from tidelog_projections.projection import Projection


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def settings(postgres_dsn, tmp_path):
    store, access = str(tmp_path / "store"), str(tmp_path / "access.toml")
    return Settings(log=postgres_dsn, postgres=postgres_dsn, store=store, partitions=2, monitor_access=access)


def shop(settings, seen=None, observer="audit", **options):
    app = App(settings, **options)
    app.job("work")(lambda: "done")

    async def note(ctx: ObserverContext):
        seen.add(ctx.observer_id)

    if seen is not None:
        app.observer(observer, states=["Succeeded"])(note)
        app.observer(f"{observer}-shared", states=["Succeeded"], shared_loop=True)(note)
    return app


async def work(client):
    assert (
        await client.wait(await client.enqueue("work", timeout=SECONDS), timeout=SECONDS)
    ).output_value == "done"


def threads(name):
    return sum(each.name == f"tidelog-{name}" for each in threading.enumerate())


async def hand_over(settings, engines):
    seen, roles = set(), ("engine", "projector", "worker-pump")
    async with AsyncExitStack() as first:
        await first.enter_async_context(running(shop(settings, seen)))
        async with running(second := shop(settings, seen)) as client:
            await work(client)
            await until(lambda: len(seen) == 2 and health(second).runs_jobs)
            assert list(map(threads, roles)) == [engines, 1, 2]
            async with open_log(settings) as log:
                groups = await log.groups(settings.topics.observer_groups)
            assert [len(group.members) for group in groups] == [1, 1]
            await first.aclose()
            seen.clear()
            await work(client)
            await until(lambda: len(seen) == 2 and not health(second).problems)


async def test_one_block_leads_and_another_takes_over(settings):
    await hand_over(settings, engines=1)


async def test_on_kafka_each_block_keeps_its_engine(settings, kafka):
    changes = {"log": f"kafka://{kafka.address}", "prefix": f"guest-{uuid4().hex}"}
    await hand_over(settings.model_copy(update=changes), engines=2)


async def test_two_applications_keep_their_observers(settings):
    seen = set()
    async with running(shop(settings, seen)), running(shop(settings, seen, "alerts")) as client:
        await work(client)
        await until(lambda: seen == {"audit", "audit-shared", "alerts", "alerts-shared"})


async def test_a_follower_knows_why_the_engine_fails(settings, monkeypatch):
    async def fail(*_):
        raise TidelogError("the disk is gone")

    monkeypatch.setattr("tidelog.roles.engine.Engine.run", fail)
    async with running(shop(settings)), running(follower := shop(settings)):
        await until(lambda: health(follower).problems == {"engine": "the disk is gone"})
        assert not health(follower).runs_jobs
        monkeypatch.undo()
        await until(lambda: health(follower).runs_jobs)


async def test_a_store_that_cannot_be_written_is_refused_at_the_start(settings, tmp_path):
    (tmp_path / "store").touch()
    with pytest.raises(TidelogError, match="TIDELOG_STORE"):
        async with running(shop(settings)):
            pass


@pytest.mark.parametrize("metrics", [False, True])
async def test_a_failing_lifespan_stops_no_enqueue_and_is_seen(settings, metrics):
    is_down = asyncio.Event()

    async def subscribe():
        await is_down.wait()
        raise OSError("the cache is down")

    async def lifespan(_):
        if is_down.is_set():
            await subscribe()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(subscribe())
            yield
            task.cancel()

    app, monitor = shop(settings, lifespan=lifespan), monitor_app(settings)
    browser = httpx.AsyncClient(transport=httpx.ASGITransport(monitor), base_url="http://localhost")
    async with running(app, metrics=metrics) as client, monitor.router.lifespan_context(monitor), browser:
        await until(lambda: health(app).runs_jobs)
        assert (await browser.get("/readyz")).status_code == 200
        is_down.set()
        await until(lambda: "the cache is down" in health(app).problems.get("worker", ""))
        job_id = await client.enqueue("work")
        assert ((await client.get(job_id)).state, health(app).runs_jobs) == ("Scheduled", False)
        assert (await browser.get("/readyz")).status_code == (503 if metrics else 200)
        is_down.clear()
        assert (await client.wait(job_id, timeout=SECONDS)).state == "Succeeded"


async def test_health_outside_a_block():
    app = App()
    assert (health(app).runs_jobs, list(health(app).problems)) == (False, ["worker"])
    async with Harness(app):
        assert health(app).runs_jobs


async def test_the_metrics_of_the_alerts_are_served_as_soon_as_a_port_is_free(settings, free_port):
    names = (
        "queue_jobs{",
        "engine_partitions 2",
        "projection_behind_seconds ",
        "observer_running{",
        "worker_slots 10",
    )

    def serves_all():
        try:
            text = httpx.get(f"http://127.0.0.1:{free_port}/metrics").text
        except httpx.TransportError:
            return False
        return all(f"\ntidelog_{name}" in text for name in names)

    with socket.create_server(("127.0.0.1", free_port)) as old_process:
        async with running(shop(settings, set()), metrics=f"{free_port}-{free_port}") as client:
            await work(client)
            await client.enqueue("work", delay=3600)
            old_process.close()
            await asyncio.to_thread(wait_until, serves_all)
    socket.create_server(("127.0.0.1", free_port)).close()


async def test_a_scrape_on_the_event_loop_needs_no_log_and_shows_no_stale_lag(settings, monkeypatch):
    monkeypatch.setattr("tidelog.metrics.serving._COUNT_SECONDS", 0.05)
    monkeypatch.setattr("tidelog.metrics.serving._STALE_SECONDS", 1)
    names = ("tidelog_engine_commands_behind", "tidelog_projection_behind_events")

    async def until_lags_are(wanted):
        await until(lambda: [REGISTRY.get_sample_value(name) for name in names] == wanted, pause=0.05)

    # The link runs on this loop, so a scrape that waited for the log would never get a value.
    async with (
        Link.running(settings.log) as link,
        running(shop(settings.model_copy(update={"log": link.dsn})), metrics=True),
    ):
        await until_lags_are([0, 0])
        link.is_up.clear()
        await until_lags_are([None, None])
        link.restore()
        await until_lags_are([0, 0])


@pytest.mark.parametrize(("has_port", "is_multiprocess"), [(False, True), (True, True), (False, False)])
async def test_metrics_without_ports_warn_in_multiprocess_mode(
    settings, monkeypatch, tmp_path, caplog, free_port, has_port, is_multiprocess
):
    if is_multiprocess:
        monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    async with running(shop(settings), metrics=free_port if has_port else True):
        assert ('metrics="0.0.0.0:9464-9467"' in caplog.text) == (is_multiprocess and not has_port)


@pytest.mark.parametrize("address", ["on", "9467-9464", "9464-99999", -1])
async def test_a_wrong_address_of_the_metrics_is_refused(address):
    with pytest.raises(TidelogError, match="write True, a port, or a range"):
        async with running(App(), metrics=address):
            pass


@pytest.mark.parametrize("moment", ["start", "block"])
async def test_repeated_cancellations_leave_nothing_behind(settings, moment):
    async def lifespan(_):
        if moment == "start":
            scope.cancel()
            await asyncio.Event().wait()
        yield

    app, tasks, before = shop(settings, set(), lifespan=lifespan), asyncio.all_tasks(), threading.enumerate()

    @app.job("cancel")
    async def cancel() -> None:
        scope.cancel()
        await asyncio.Event().wait()

    with anyio.CancelScope() as scope:
        async with running(app) as client:
            await client.enqueue(cancel.job())
            await asyncio.Event().wait()
    assert (scope.cancelled_caught, asyncio.all_tasks()) == (True, tasks)
    wait_until(lambda: all(each in before or "asyncio" in each.name for each in threading.enumerate()))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("stops", "state"), [(True, "Scheduled"), (False, "DeadLettered")])
async def test_a_job_whose_program_gets_the_stop_signal_is_released(settings, is_async, stops, state):
    app, loop, has_ended = App(settings), asyncio.get_running_loop(), asyncio.Event()

    def convert():
        try:
            subprocess.run(["/bin/sh", "-c", "kill -TERM $$"], check=True)
        finally:
            loop.call_soon_threadsafe(has_ended.set)

    async def convert_on_loop():
        await asyncio.to_thread(convert)

    job = app.job("convert", retry=Retry(1))(convert_on_loop if is_async else convert)
    async with running(shop(settings), queues=["other"]) as client:
        async with running(app):
            job_id = await client.enqueue(job.job())
            await (has_ended.wait() if stops else client.wait(job_id, timeout=SECONDS))
        await client.pause_queue("default")
        assert (await client.get(job_id)).state == state


async def test_only_observers_that_run_nowhere_are_warned_of(settings, caplog, monkeypatch):
    monkeypatch.setattr("tidelog.runtime.start_warnings._SETTLE_SECONDS", 0)
    seen, web = set(), shop(settings, set())
    web.observer("page-the-owner")(lambda _: None)
    async with running(shop(settings, seen)) as client:
        await work(client)
        await until(lambda: len(seen) == 2)
        async with running(web, only_worker=True):
            await until(lambda: "these: page-the-owner. Run `tidelog observe`" in caplog.text)


@pytest.mark.parametrize(
    ("options", "warns"), [({"queues": []}, True), ({"queues": ["a"]}, False), ({}, False)]
)
async def test_an_empty_list_of_queues_is_warned_of(caplog, options, warns):
    async with Harness(app := App()), running(app, **options):
        assert ("serves all queues" in caplog.text) == warns


async def test_the_start_and_doctor_warn_close_to_a_limit_of_connections(settings, caplog, tmp_path):
    installation = Installation.at(tmp_path).having(log=settings.log, postgres=settings.postgres)
    warning = "of the 10 connections that the database's CONNECTION LIMIT allows are in use"

    async def doctor():
        with installation.start("doctor", "--only", "postgres") as process:
            await asyncio.to_thread(process.end)
            return process.output()

    async with asyncpg.create_pool(settings.postgres, min_size=7, max_size=7) as pool:
        await pool.execute(
            f'ALTER DATABASE "{await pool.fetchval("SELECT current_database()")}" CONNECTION LIMIT 10'
        )
        assert warning not in await doctor()
        async with running(shop(settings)):
            await until(lambda: warning in caplog.text)
            assert warning in await doctor()


@pytest.mark.parametrize("kind", ["log", "tables"])
async def test_statements_share_a_connection_unless_one_is_stuck(settings, monkeypatch, kind):
    for module in ("tidelog.log.postgres.session", "tidelog_postgres.connection"):
        monkeypatch.setattr(f"{module}.SMALL_POOL_IDLE_SECONDS", 1)
    async with AsyncExitStack() as stack:
        own = await asyncpg.connect(settings.postgres)
        stack.push_async_callback(own.close)
        opened = open_log(settings) if kind == "log" else await Projection.connect(settings.postgres)
        pool = await stack.enter_async_context(opened)

        async def backend(work="1"):
            sql = f"SELECT pg_backend_pid(), {work}"
            return (await (pool.session.fetch(sql) if kind == "log" else pool.read(lambda c: c.fetch(sql))))[
                0
            ][0]

        monkeypatch.setattr("tidelog_postgres.small_pools._PATIENCE_SECONDS", SECONDS)
        assert len(set(await asyncio.gather(*(backend() for _ in range(20))))) == (1 if kind == "log" else 2)
        monkeypatch.setattr("tidelog_postgres.small_pools._PATIENCE_SECONDS", 0.01)
        await own.execute("SELECT pg_advisory_lock(1)")
        stuck = asyncio.create_task(backend("pg_advisory_xact_lock(1)"))
        others = set(await asyncio.gather(*(backend("pg_sleep(0.02)") for _ in range(20))))
        await own.execute("SELECT pg_advisory_unlock(1)")
        assert await stuck not in others
        assert len(others) <= 2
        async with asyncio.timeout(SECONDS):
            while await own.fetch("SELECT pg_sleep(0.05) FROM pg_stat_activity WHERE pid = ANY($1)", others):
                pass


@pytest.mark.parametrize(("is_named", "status"), [(False, 200), (True, 503)])
async def test_a_dashboard_takes_the_database_of_its_application_unless_one_is_named(
    settings, monkeypatch, tmp_path, is_named, status
):
    monkeypatch.chdir(tmp_path)
    if is_named:
        monkeypatch.setenv("TIDELOG_POSTGRES", f"embedded:{tmp_path}/missing")
    app = shop(settings)
    monitor = monitor_app(authorize=lambda _: Access.of("ann", "view"), application=app)
    browser = httpx.AsyncClient(transport=httpx.ASGITransport(monitor), base_url="http://localhost")
    async with running(app), monitor.router.lifespan_context(monitor), browser:
        assert (await browser.get("/api/v1/jobs")).status_code == status


async def test_a_new_installation_may_have_its_tables_behind_a_pooler(settings, pgbouncer, tmp_path):
    pooled = in_database(pgbouncer, urlsplit(settings.postgres).path[1:])
    async with running(shop(settings.model_copy(update={"postgres": pooled}))) as client:
        await work(client)
    installation = Installation.at(tmp_path).having(log=settings.log, postgres=pooled)
    with installation.start("doctor", "--only", "outbox") as doctor:
        assert doctor.end() == 0, doctor.output()


async def test_a_stop_does_not_wait_for_a_lifespan_that_hangs_in_its_restart(settings):
    limits, restarts = [], asyncio.Event()

    async def lifespan(_):
        if limits:
            restarts.set()
            await asyncio.Event().wait()
        async with asyncio.timeout(None) as limit:
            limits.append(limit)
            yield

    async with asyncio.timeout(SECONDS), running(shop(settings, lifespan=lifespan)) as client:
        limits[0].reschedule(0)
        await restarts.wait()
    assert client.is_closed
