"""A dead worker gets no job, and its host does not wait for its timeouts, on both logs."""

import asyncio
import os
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import pytest
from tests.cli.running import SECONDS, Installation, Process, is_alive
from tests.projections.tables import Tables
from tests.providers.waiting import wait_until

from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition
from tidelog.log.topics import Topics
from tidelog_events.identity import partition_of

APP = """\
import os
import subprocess
import time
from pathlib import Path

from tidelog import App, JobContext, ObserverContext, Retry

app = App()


@app.job("once", queue="mail", retry=Retry(max_attempts=1))
def once() -> int:
    return os.getpid()


@app.job("hold", queue="mail", retry=Retry(max_attempts=2, delays=[3_600]))
def hold(name: str, computes: bool = False, starts_program: bool = False) -> None:
    program = subprocess.Popen(["sleep", "300"]) if starts_program else None
    Path(f"{name}.new").write_text(f"{os.getpid()} {program.pid if program else 0}")
    os.rename(f"{name}.new", f"{name}.pids")
    while not Path("release").exists():
        sum(range(5_000_000)) if computes else time.sleep(0.05)


@app.job("stay", queue="mail", retry=Retry(max_expiries=3))
def stay(ctx: JobContext, name: str) -> None:
    Path(f"{name}-{ctx.attempt}").touch()
    time.sleep(300)


@app.observer("look", states=["Succeeded"])
async def look(ctx: ObserverContext) -> None:
    Path((await ctx.job()).job_id.replace("/", "-")).touch()
"""
SERVER = """\
import asyncio

from mailing import app
from tidelog.in_process import running


async def main():
    async with running(app, lease_seconds=3_600):
        await asyncio.Event().wait()


asyncio.run(main())
"""
LONG_LEASE = ("--lease-seconds", "3600")


@pytest.fixture(params=["postgres", "kafka"])
def site(request, installation: Installation) -> Installation:
    (installation.folder / "mailing.py").write_text(APP, encoding="utf-8")
    if request.param == "kafka":
        address = request.getfixturevalue("kafka").address
        installation = installation.having(log=f"kafka://{address}", prefix=f"test-{uuid4().hex}")
        assert installation.run("init").exit_code == 0
    return installation


async def until_watched(site: Installation) -> None:
    """Wait until a worker's long poll has ended, and it watches the queue."""
    commands = Topics(site.variables.get("TIDELOG_PREFIX", "tidelog")).commands
    async with asyncio.timeout(SECONDS), await open_log(site.variables["TIDELOG_LOG"]) as log:
        reader = await log.reader(
            {TopicPartition(commands, partition_of("mail", await log.partitions(commands))): 0}
        )
        while not any(b'"watch":true' in each.value for each in await reader.read(max_records=99, timeout=1)):
            pass
        await reader.close()


@pytest.mark.parametrize("blow", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_worker_that_was_idle_when_it_died_gets_no_job(site: Installation, blow) -> None:
    with site.start("engine"):
        site.enqueue("nothing", "other/first", None, "--timeout", str(SECONDS))
        with site.start("worker", "mailing:app") as victim:
            asyncio.run(until_watched(site))
            victim.signal(blow)
            site.enqueue("once", "mail/k", None, "--timeout", str(SECONDS))
            with site.start("worker", "mailing:app"):
                wait_until(lambda: "succeeded" in site.events("mail/k", "--from-log"))
            victim.signal(signal.SIGKILL)
    assert site.events("mail/k", "--from-log") == ["enqueued", "leased", "succeeded"]


def hold(site: Installation, queue: str, **options: bool) -> list[int]:
    """Start the job `{queue}/held`. Returns the ids of its process and of its program."""
    site.enqueue("hold", f"{queue}/held", {"name": queue, **options}, "--timeout", str(SECONDS))
    wait_until((marker := site.folder / f"{queue}.pids").exists)
    return [int(pid) for pid in marker.read_text().split()]


def transitions(site: Installation, job_id: str) -> list[str]:
    return [event for event in site.events(job_id, "--from-log") if event != "lease_renewed"]


def has_expired(site: Installation, queue: str) -> bool:
    return transitions(site, f"{queue}/held") == ["enqueued", "leased", "lease_expired"]


def lock_files_of(pid: int) -> list[Path]:
    files = Path(tempfile.gettempdir(), f"tidelog-locks-{os.geteuid()}").iterdir()
    return [file for file in files if f"-{pid}-".encode() in file.read_bytes()]


def has_locks_for_members(site: Installation, pid: int) -> bool:
    """A role writes its lock file only after it has joined its group."""
    query = f"""SELECT member FROM tidelog_log.members JOIN tidelog_log.groups g ON g.id = group_id
        WHERE member LIKE '%-{pid}-%' AND g.name ~ '-(engine|projector)$'"""  # noqa: S608

    async def read() -> list[tuple]:
        async with Tables.of(site.variables["TIDELOG_POSTGRES"]) as tables:
            return await tables.tuples(query)

    owners = tuple(file.read_text().partition("\n")[0] for file in lock_files_of(pid))
    return all(member.startswith(owners) for (member,) in asyncio.run(read()))


def prolong_members(site: Installation, pid: int, groups: str = "-(engine|projector)$") -> int:
    """Send heartbeats for a process in these groups, so that no timeout removes it. Returns their number."""

    async def prolong() -> int:
        connection = await asyncpg.connect(site.variables["TIDELOG_POSTGRES"])
        try:
            insert = """INSERT INTO tidelog_log.heartbeats SELECT group_id, now() + interval '50 s', member
                FROM tidelog_log.members JOIN tidelog_log.groups g ON g.id = group_id
                WHERE member LIKE $1 AND g.name ~ $2 RETURNING 1"""
            return len(await connection.fetch(insert, f"%-{pid}-%", groups))
        finally:
            await connection.close()

    return asyncio.run(prolong())


@pytest.mark.parametrize("kind", ["up", "running"])
def test_a_successor_waits_for_no_timeout_of_a_killed_process(site: Installation, kind: str) -> None:
    is_in_postgres = not site.variables["TIDELOG_LOG"].startswith("kafka")
    site = site if is_in_postgres else site.having(kafka_session_timeout="300")
    (site.folder / "server.py").write_text(SERVER, encoding="utf-8")

    def start() -> Process:
        if kind == "up":
            return site.start("up", "mailing:app", "--no-monitor", *LONG_LEASE)
        return Process(args=[sys.executable, "server.py"], cwd=site.folder, env=os.environ | site.variables)

    with start() as victim:
        pid, _ = hold(site, "mail")
        wait_until(lambda: not is_in_postgres or prolong_members(site, pid) == 2)
        victim.signal(signal.SIGKILL)
        victim.end()
    with start() as successor:
        wait_until(lambda: not is_in_postgres or not prolong_members(site, pid))
        wait_until(lambda: has_expired(site, "mail"))
        if is_in_postgres:
            site.enqueue("once", "mail/new", None, "--timeout", str(SECONDS))
            assert site.ended("mail/new")["state"] == "Succeeded"
            wait_until((site.folder / "mail-new").exists)
            assert site.job("mail/held")["state"] == "Scheduled", "it waits for its retry delay"
            wait_until(lambda: not lock_files_of(pid))
        assert not list(Path(tempfile.gettempdir()).glob(f"tidelog-worker-*-{pid}-*"))
        successor.signal(signal.SIGKILL)  # on Kafka, a stop would wait for the groups of the other roles


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_a_killed_observer_keeps_its_timeout(site: Installation) -> None:
    """An event that has killed it would otherwise kill all its successors at once."""
    with site.start("up", "mailing:app", "--no-monitor") as victim:
        pid = victim.popen.pid
        wait_until(lambda: prolong_members(site, pid) == 2 and prolong_members(site, pid, "-observer-look$"))
        wait_until(lambda: has_locks_for_members(site, pid))
        victim.signal(signal.SIGKILL)
        victim.end()
    with site.start("up", "mailing:app", "--no-monitor"):
        wait_until(lambda: not lock_files_of(pid))
        assert prolong_members(site, pid) == 0
        assert prolong_members(site, pid, "-observer-look$") == 1


def test_only_a_killed_worker_loses_its_lease_and_no_frozen_or_busy_one(site: Installation) -> None:
    with ExitStack() as stack:
        stack.enter_context(site.start("engine"))
        pids = {}
        for queue in ("frozen", "busy", "cleaned", "killed"):
            stack.enter_context(site.start("worker", "mailing:app", "--queues", queue, *LONG_LEASE))
            pids[queue], _ = hold(site, queue, computes=queue == "busy")
        stack.callback((site.folder / "release").touch)
        stack.callback(os.kill, pids["frozen"], signal.SIGCONT)
        os.kill(pids["frozen"], signal.SIGSTOP)
        [file] = lock_files_of(pids["cleaned"])
        file.unlink()
        os.kill(pids["killed"], signal.SIGKILL)
        wait_until(lambda: has_expired(site, "killed"))

        os.kill(pids["frozen"], signal.SIGCONT)
        (site.folder / "release").touch()
        for job_id in ("frozen/held", "busy/held", "cleaned/held"):
            wait_until(lambda job_id=job_id: len(transitions(site, job_id)) > 2)
            assert transitions(site, job_id) == ["enqueued", "leased", "succeeded"]


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_a_crash_loop_cuts_only_the_first_lease_of_a_job_short(site: Installation) -> None:
    def start_job_and_kill(victim: Process, name: str) -> None:
        site.enqueue("stay", f"mail/{name}", {"name": name}, "--timeout", str(SECONDS))
        wait_until((site.folder / f"{name}-1").exists)
        victim.signal(signal.SIGKILL)
        victim.end()

    with site.start("engine"):
        with site.start("worker", "mailing:app", *LONG_LEASE) as first:
            start_job_and_kill(first, "early")
        with site.start("worker", "mailing:app", *LONG_LEASE) as second:
            wait_until((site.folder / "early-2").exists)
            start_job_and_kill(second, "late")
        with site.start("worker", "mailing:app", "--queues", "idle"):
            wait_until(lambda: "lease_expired" in transitions(site, "mail/late"))
    assert transitions(site, "mail/early") == ["enqueued", "leased", "lease_expired", "leased"]


def test_a_sibling_reports_a_killed_child(site: Installation) -> None:
    with site.start("engine"), site.start("worker", "mailing:app", "--processes", "2", *LONG_LEASE):
        os.kill(hold(site, "mail")[0], signal.SIGKILL)
        wait_until(lambda: has_expired(site, "mail"))


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
@pytest.mark.parametrize("option", ["--supervise", "--hard-timeout"])
def test_no_neighbour_overtakes_a_supervisor(site: Installation, option: str) -> None:
    with ExitStack() as stack:
        stack.enter_context(site.start("engine"))
        stack.enter_context(site.start("worker", "mailing:app", "--queues", "idle"))
        supervisor = stack.enter_context(site.start("worker", "mailing:app", option, *LONG_LEASE))
        child, program = hold(site, "mail", starts_program=True)
        stack.callback(supervisor.signal, signal.SIGCONT)
        supervisor.signal(signal.SIGSTOP)
        os.kill(child, signal.SIGKILL)
        with site.start("worker", "mailing:app", "--queues", "later", *LONG_LEASE):
            os.kill(hold(site, "later")[0], signal.SIGKILL)
            wait_until(lambda: has_expired(site, "later"))
        assert (has_expired(site, "mail"), is_alive(program)) == (False, True)

        supervisor.signal(signal.SIGCONT)
        wait_until(lambda: has_expired(site, "mail"))
        assert not is_alive(program)


def test_each_installation_has_its_own_fingerprint(site: Installation, postgres_server: str) -> None:
    async def in_postgres() -> str | None:
        dsn = site.variables["TIDELOG_LOG"]
        name = urlsplit(dsn).path[1:]
        connection = await asyncpg.connect(postgres_server)
        await connection.execute(f'DROP DATABASE "{name}" WITH (FORCE)')
        await connection.execute(f'CREATE DATABASE "{name}"')
        await connection.close()
        async with await open_log(dsn) as log:
            return await log.fingerprint("commands")

    async def of(topic: str) -> str | None:
        async with await open_log(site.variables["TIDELOG_LOG"]) as log:
            return await log.fingerprint(topic)

    if prefix := site.variables.get("TIDELOG_PREFIX"):
        found = [asyncio.run(of(topic)) for topic in (*[Topics(prefix).commands] * 2, Topics(prefix).state)]
    else:
        found = [asyncio.run(of("commands")), asyncio.run(of("commands")), asyncio.run(in_postgres())]
    assert None not in found
    assert found[0] == found[1] != found[2]
