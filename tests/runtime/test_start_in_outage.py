"""With `require_log=False`, a web server starts while the log is away, but not with a wrong address."""

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from math import inf
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import pytest
from tests.cli.running import SECONDS
from tests.providers.postgres import in_database
from tests.providers.proxy import Link, Proxy
from tests.providers.waiting import until
from tests.runtime.test_in_process_guest import installed_schemas, settings, shop, work  # noqa: F401

from tidelog import App, TidelogError, health, running
from tidelog.log.port import LogUnavailable
from tidelog.testing import Harness

# ruff: noqa: F811

FRONTS = {
    "running": running,
    "only_worker": lambda app, **options: running(app, only_worker=True, **options),
    "client": App.client,
}


@pytest.fixture
def patient(monkeypatch):
    """On a busy machine, a server that answers must not count as silent."""
    for module in (
        "tidelog.runtime.running",
        "tidelog.client.opening",
    ):  # the first must import the real function
        monkeypatch.setattr(f"{module}.answer_seconds", lambda _: SECONDS)


@asynccontextmanager
async def refusing(server, dsn):
    """The database takes no connections, as while Postgres starts."""
    admin, change = (
        await asyncpg.connect(server),
        f'ALTER DATABASE "{urlsplit(dsn).path[1:]}" ALLOW_CONNECTIONS',
    )
    await admin.execute(f"{change} false")
    try:
        yield
    finally:
        await admin.execute(f"{change} true")
        await admin.close()


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.usefixtures("patient")
async def test_calls_wait_for_the_log_and_jobs_run_when_it_is_back(settings, postgres_server, front, caplog):
    app, seen = shop(settings), set()
    async with running(shop(settings, seen)), asyncio.TaskGroup() as tasks:
        async with refusing(postgres_server, settings.log):
            with pytest.raises(LogUnavailable, match="not currently accepting"):
                await FRONTS[front](app).__aenter__()
            block = FRONTS[front](app, require_log=False)
            client = await block.__aenter__()
            if front != "client":
                assert "not currently accepting" in health(app).problems["worker"]
            for call in (client.enqueue("work", timeout=0.1), client.get("default/a")):
                with pytest.raises(LogUnavailable, match="has not reached the log yet"):
                    await call
            waiting = tasks.create_task(client.enqueue("work", timeout=SECONDS))
        try:
            assert (await client.wait(await waiting, timeout=SECONDS)).output_value == "done"
            await until(lambda: front == "client" or health(app).runs_jobs)
        finally:
            await block.__aexit__(None, None, None)
    assert client.is_closed
    assert "Traceback" not in caplog.text


@pytest.mark.usefixtures("patient")
async def test_a_call_that_begins_in_the_outage_returns_its_output(settings, postgres_server):
    async with AsyncExitStack() as stack:
        async with refusing(postgres_server, settings.log):
            client = await stack.enter_async_context(running(shop(settings), require_log=False))
            calling = asyncio.create_task(client.call("work", timeout=SECONDS))
        assert await calling == "done"


@pytest.mark.usefixtures("patient")
async def test_a_lifespan_that_fails_after_the_outage_stops_only_the_worker(
    settings, postgres_server, caplog
):
    caplog.set_level(logging.INFO, "tidelog")
    tries, is_mended = [], asyncio.Event()

    async def lifespan(_):
        tries.append(True)
        if not is_mended.is_set():
            raise OSError("the cache is still down")
        yield

    app = shop(settings, lifespan=lifespan)
    async with AsyncExitStack() as stack:
        async with refusing(postgres_server, settings.log):
            client = await stack.enter_async_context(running(app, require_log=False))
        await until(lambda: len(tries) >= 2)
        assert caplog.text.count("Engine started") == 1
        assert not health(app).runs_jobs
        job_id = await client.enqueue("work", timeout=SECONDS)
        is_mended.set()
        assert (await client.wait(job_id, timeout=SECONDS)).output_value == "done"


class FullPooler(Proxy):
    """Refuses the connections beyond `room`, as the poolers of managed services do."""

    room = inf

    async def _serve(self, from_client, to_client):
        if self.connections < self.room:
            await super()._serve(from_client, to_client)
            return
        with closing(to_client), suppress(OSError, asyncio.IncompleteReadError):
            while (
                len(await from_client.readexactly(int.from_bytes(await from_client.readexactly(4)) - 4)) == 4
            ):
                to_client.write(b"N")  # it has no TLS
            fields = b"SFATAL\0VFATAL\0CXX000\0MMax client connections reached\0\0"
            to_client.write(b"E" + (len(fields) + 4).to_bytes(4) + fields)


@pytest.mark.parametrize("room", [0, 3], ids=["from the start", "in the middle of the start"])
@pytest.mark.usefixtures("patient")
async def test_a_pooler_that_refuses_with_an_internal_error_is_an_outage(settings, room):
    async with FullPooler.running(settings.log) as pooler:
        pooler.room = room
        app = shop(settings.model_copy(update={"log": pooler.dsn, "postgres": pooler.dsn}))
        async with running(app, require_log=False) as client:
            assert "Max client connections reached" in health(app).problems["worker"]
            pooler.room = inf
            await work(client)


@pytest.mark.parametrize("log", ["postgres", "kafka"])
@pytest.mark.usefixtures("patient")
async def test_a_full_disk_holds_up_only_the_engine(settings, request, monkeypatch, log):
    if log == "kafka":
        address = f"kafka://{request.getfixturevalue('kafka').address}"
        settings = settings.model_copy(update={"log": address, "prefix": f"full-{uuid4().hex}"})
    on_full_disk = partial(open, "/dev/full", "wb", buffering=0)
    monkeypatch.setattr("tidelog.runtime.engine_role.TemporaryFile", lambda **_: on_full_disk())
    if log == "postgres":
        with pytest.raises(TidelogError, match="No space left"):
            await running(shop(settings)).__aenter__()
    async with running(app := shop(settings), require_log=False) as client:
        assert "No space left" in health(app).problems["engine"]
        await until(lambda: "worker" not in health(app).problems)
        monkeypatch.undo()
        await work(client)
        await until(lambda: health(app).runs_jobs)


@pytest.mark.parametrize("log", ["postgres", "kafka"])
async def test_a_silent_log_delays_the_start_briefly_and_is_created_when_it_answers(settings, request, log):
    address = settings.log if log == "postgres" else f"kafka://{request.getfixturevalue('kafka').address}"
    async with Link.running(address) as link:
        link.is_up.clear()
        changes = {"log": link.dsn, "prefix": f"late-{uuid4().hex}"}
        app = shop(
            settings.model_copy(update=changes | ({"postgres": link.dsn} if log == "postgres" else {}))
        )
        async with running(app, require_log=False) as client:
            assert health(app).problems["worker"] == "The log has not responded within 3 s."
            link.restore()
            await work(client)


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("mistake", ["database", "user", "address"])
@pytest.mark.usefixtures("patient")
async def test_a_wrong_setting_still_raises(settings, front, mistake):
    wrong = {
        "database": in_database(settings.log, "nosuch"),
        "user": f"{settings.log}{'&' if '?' in settings.log else '?'}user=nosuch",
        "address": "postgresql://db:nosuch/shop",
    }[mistake]
    app = shop(settings.model_copy(update={"log": wrong, "postgres": wrong}))
    with pytest.raises(TidelogError, match=r"nosuch|invalid"):
        await FRONTS[front](app, require_log=False).__aenter__()


@pytest.mark.parametrize("front", ["only_worker", "client"])
@pytest.mark.usefixtures("patient")
async def test_an_installation_that_was_never_created_still_raises(settings, front):
    with pytest.raises(TidelogError, match="tidelog init"):
        await FRONTS[front](shop(settings), require_log=False).__aenter__()


@pytest.mark.usefixtures("patient")
async def test_a_lifespan_that_fails_still_raises(settings):
    async def lifespan(_):
        raise KeyError("API_KEY")
        yield

    with pytest.raises(TidelogError, match="API_KEY"):
        await running(shop(settings, lifespan=lifespan), require_log=False).__aenter__()


@pytest.mark.parametrize("front", FRONTS)
async def test_a_stop_during_the_outage_ends_the_waiting_calls_and_all_tasks(
    settings, postgres_server, front
):
    async with refusing(postgres_server, settings.log):
        tasks = asyncio.all_tasks()
        async with FRONTS[front](shop(settings), require_log=False) as client:
            waiting = asyncio.create_task(client.enqueue("work", timeout=10 * SECONDS))
        with pytest.raises(LogUnavailable):
            await asyncio.wait_for(waiting, SECONDS)
        assert asyncio.all_tasks() == tasks


@pytest.mark.parametrize("front", ["running", "client"])
async def test_a_harness_replaces_the_client_as_usual(front):
    async with Harness(app := App()) as harness, FRONTS[front](app, require_log=False) as client:
        assert client is harness.client


@pytest.mark.usefixtures("patient")
async def test_the_tries_during_an_outage_do_not_run_the_lifespan(settings, postgres_server, caplog):
    caplog.set_level(logging.DEBUG, "tidelog")
    entered = []

    async def lifespan(_):
        yield entered.append(True)

    async with (
        refusing(postgres_server, settings.log),
        running(shop(settings, lifespan=lifespan), only_worker=True, require_log=False),
    ):
        await until(lambda: caplog.text.count("Tidelog's worker waits") > 2)
    assert entered == []
