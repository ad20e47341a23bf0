"""`--until-empty` ends a worker when nothing is left to do now."""

import signal
from uuid import uuid4

import psycopg
import pytest
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database

from tidelog import App, Settings

NIGHTLY = """\
import asyncio

from tidelog import App, JobContext, Retry, StrictContext

app = App()


@app.job("note", queue="notes")
async def note(ctx: JobContext) -> None:
    print(ctx.job_id + "\\n", end="", flush=True)


@app.job("report", queue="reports")
async def report(ctx: StrictContext) -> None:
    await ctx.step("longer than the polls", asyncio.sleep, 1)
    await ctx.call("child", note.job())


@app.job("fail", retry=Retry(delays=[3600]))
async def fail() -> None:
    raise OSError
"""


@pytest.fixture
def installation(tmp_path, postgres_dsn):
    (tmp_path / "nightly.py").write_text(NIGHTLY, encoding="utf-8")
    found = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    return found.having(prefix=f"empty-{uuid4().hex}")


def drain(installation, role, *options):
    with installation.start(role, "nightly:app", "--until-empty", *options) as process:
        assert process.end() == 0, process.said
        return process.output().split()


def client_of(installation):
    values = {
        name: installation.variables[f"TIDELOG_{name.upper()}"] for name in ("log", "postgres", "prefix")
    }
    return App(Settings(**values)).client()


async def test_up_ends_without_jobs_and_leaves_later_ones(installation):
    assert drain(installation, "up") == []
    async with client_of(installation) as client:
        await client.send("fail", key="once")
        await client.send("note", queue="notes", key="later", delay=3600)
        await client.send("note", queue="notes", key="now")
    assert drain(installation, "up", "--no-monitor") == ["notes/now"]
    async with client_of(installation) as client:
        jobs = [await client.get(each) for each in ("notes/now", "default/once")]
    assert [(job.state, job.attempt) for job in jobs] == [("Succeeded", 1), ("Scheduled", 1)]


async def run_children_and_dependents(installation, *options):
    with installation.start("init") as init:
        assert init.end() == 0
    with installation.start("engine"):
        async with client_of(installation) as client:
            parent = await client.enqueue("report", queue="reports")
            for queue in ("default", "notes", "reports"):
                parent = await client.enqueue("note", queue=queue, key="next", parents=[parent])
        assert drain(installation, "worker", *options)[1:] == ["default/next", "notes/next", "reports/next"]


@pytest.mark.parametrize("options", [("--concurrency=1",), ("--processes=2", "--max-jobs=3")])
async def test_a_worker_also_runs_children_and_dependents(installation, options):
    await run_children_and_dependents(installation, *options)


async def test_on_kafka(installation, kafka):
    await run_children_and_dependents(installation.having(log=f"kafka://{kafka.address}"))


@pytest.mark.parametrize("per_key", [False, True])
async def test_a_worker_waits_for_a_rate_but_not_for_a_pause(installation, per_key):
    with installation.start("init") as init:
        assert init.end() == 0
    with installation.start("engine"):
        async with client_of(installation) as client:
            await client.set_rate_limit("notes", 1, per=2, per_key=per_key)
            await client.pause_queue("default")
            await client.enqueue("note")
            ids = [await client.enqueue("note", queue="notes", concurrency_key="ann") for _ in range(2)]
        assert drain(installation, "worker") == ids


def test_it_cannot_be_combined_with_reload(tmp_path):
    with Installation.at(tmp_path).start("up", "shop:app", "--until-empty", "--reload") as up:
        up.expect("either --reload or --until-empty")
        assert up.end() == 2


async def test_up_waits_for_the_jobs_in_an_outbox(installation, postgres_server):
    other = await create_database(postgres_server)
    with installation.having(outbox=other).start("up", "nightly:app", "--until-empty", "--no-monitor") as up:
        up.expect("Jobs in an outbox are not forwarded")
        up.expect("Tidelog is up")
        up.signal(signal.SIGSTOP)
        try:
            with installation.start("outbox", "init", other) as init:
                assert init.end() == 0
            prefix = installation.variables["TIDELOG_PREFIX"]
            with psycopg.connect(other) as connection:
                connection.execute("SELECT tidelog.enqueue('note', prefix => %s)", [prefix])
            assert not any("serves the queues" in line for line in up.said)
        finally:
            up.signal(signal.SIGCONT)
        assert (up.end(), len(up.output().split())) == (0, 1)
    await drop_database(postgres_server, other)


@pytest.mark.long
def test_up_ends_although_an_outbox_stays_away(installation, free_port):
    away = installation.having(outbox=f"postgresql://127.0.0.1:{free_port}/shop")
    with away.start("up", "nightly:app", "--until-empty", "--no-monitor") as up:
        up.expect("are left for the next run", 40)
        assert up.end() == 0
