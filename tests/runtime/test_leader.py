"""Which blocks of `running` share a leader, and when a leader gives way."""

import asyncio
import errno
import fcntl
import logging
import os
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import asyncpg
import orjson
import pytest
from tests.cli.running import SECONDS
from tests.providers.postgres import create_database, drop_database, in_database
from tests.providers.waiting import until
from tests.runtime.test_in_process_guest import installed_schemas, settings, shop, threads, work  # noqa: F401
from tests.runtime.test_start_in_outage import refusing

from tidelog import JobContext, ReplyTimeout, SendUnconfirmed, TidelogError, health, running
from tidelog.runtime import assembly
from tidelog.runtime.deputy_timer import DeputyTimer
from tidelog.runtime.leader import Election
from tidelog.runtime.lock_file import LockFile
from tidelog.util.together import meanwhile

# ruff: noqa: F811


@pytest.fixture
async def other_dsn(postgres_server, template_dsn):
    dsn = await create_database(postgres_server, template_dsn)
    yield dsn
    await drop_database(postgres_server, dsn)


def lock_files(settings):
    return [*Path(settings.store).glob("leader.*")]


def try_lock(file):
    with suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


async def test_installations_that_share_a_store_have_a_leader_each(settings, other_dsn):
    other = settings.model_copy(update={"log": other_dsn, "postgres": other_dsn})
    async with running(shop(settings)) as first, running(shop(other)) as second:
        assert len(lock_files(settings)) == 2
        await work(first)
        await work(second)


async def test_a_leader_whose_file_was_replaced_stops_its_roles_until_the_lock_is_free(
    settings, tmp_path, caplog
):
    caplog.set_level(logging.INFO, "tidelog")
    async with running(shop(settings)) as client:
        await work(client)
        [path] = lock_files(settings)
        with path.open("rb") as old, (tmp_path / "new").open("wb") as new:
            assert not try_lock(old)
            assert try_lock(new)
            caplog.clear()
            (tmp_path / "new").replace(path)
            await until(lambda: try_lock(old))
            await until(lambda: not threads("engine"))
            with suppress(ReplyTimeout, SendUnconfirmed):
                async with asyncio.timeout(SECONDS):
                    while True:  # until no engine replies
                        await client.enqueue("work", timeout=0.5)
        await until(lambda: "leads on this host" in caplog.text)
        await work(client)


async def test_equal_settings_that_lead_to_other_databases_have_a_leader_each(
    settings, other_dsn, monkeypatch
):
    address, names = in_database(settings.log, ""), set()
    for dsn in (settings.log, other_dsn, settings.log):
        monkeypatch.setenv("PGDATABASE", urlsplit(dsn).path[1:])
        async with running(shop(settings.model_copy(update={"log": address, "postgres": address}))):
            names.update(lock_files(settings))
    assert len(names) == 2


async def test_a_role_that_may_not_identify_the_cluster_still_leads(settings, monkeypatch):
    monkeypatch.setattr("tidelog.log.postgres.log._DATABASE_ID", "SELECT 1 / 0")
    async with running(shop(settings)) as client:
        await work(client)


@pytest.mark.parametrize("content", ["link", b"5\n"])
async def test_a_strange_lock_file_harms_nothing(settings, tmp_path, monkeypatch, content):
    monkeypatch.setattr("tidelog.runtime.lock_file._HUNG_SECONDS", 0.3)
    async with running(shop(settings)):
        [path] = lock_files(settings)
    (target := tmp_path / "precious").write_bytes(b"5\n")
    path.symlink_to(target) if content == "link" else path.hardlink_to(target)
    with target.open("rb") as file:
        assert content == "link" or try_lock(file)
        async with running(shop(settings)) as client:
            await work(client)
    assert target.read_bytes() == b"5\n"


def test_processes_that_cannot_write_the_lock_file_do_not_take_turns_at_leading(tmp_path, monkeypatch):
    def on_full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.pwrite", on_full_disk)
    first, second = LockFile(tmp_path / "leader"), LockFile(tmp_path / "leader")
    assert first.hold()
    first.write({}, works=True)
    assert second.hold()
    assert first.hold()
    monkeypatch.undo()
    second.write({}, works=True)
    assert not first.hold(), "once there is room, one leader is enough"
    second.release()


class Faults:
    """Makes a role of chosen applications fail, or do nothing while it claims to work."""

    def __init__(self, monkeypatch, role):
        self.failing, self.mute, self.working = set(), set(), set()
        usual = getattr(assembly, f"open_{role}")

        @asynccontextmanager
        async def opened(settings, *, probe, **options):
            async def run(stop):
                if id(settings) in self.mute:
                    probe.is_ready = True
                    await stop.wait()
                    return
                async with usual(settings, probe=probe, **options) as real, meanwhile(real(stop)) as task:
                    self.working.add(id(settings))
                    try:
                        while id(settings) not in self.failing and not task.done():  # noqa: ASYNC110
                            await asyncio.sleep(0.02)
                    finally:
                        self.working.discard(id(settings))
                if id(settings) in self.failing:
                    raise TidelogError("too many open files")

            yield run

        monkeypatch.setattr(assembly, f"open_{role}", opened)


@pytest.fixture
def apps(settings, monkeypatch):
    """Three processes of one host, which lose their patience sooner."""
    monkeypatch.setattr("tidelog.runtime.leader._PATIENCE_SECONDS", 1.0)
    monkeypatch.setattr("tidelog.runtime.leader._STAY_SECONDS", (2.0, 2.0))
    return [shop(settings.model_copy()) for _ in range(3)]


@pytest.fixture
def next_verdicts(monkeypatch):
    """Waits for the next checks of the only process that does not lead, and returns whether each has blamed
    the leader. What the timer makes of these verdicts over time is in `test_deputy_timer.py`.
    """
    verdicts, usual = [], DeputyTimer.note_check

    def note_check(timer, now, leader_pid, *, is_at_fault):
        verdicts.append(is_at_fault)
        usual(timer, now, leader_pid, is_at_fault=is_at_fault)

    async def next_verdicts():
        verdicts.clear()
        # The first check may have begun earlier, and the third shows that it has acted on the second.
        await until(lambda: len(verdicts) >= 3)
        return verdicts[1:]

    monkeypatch.setattr(DeputyTimer, "note_check", note_check)
    return next_verdicts


@pytest.mark.parametrize("role", ["engine", "projector"])
async def test_one_process_stands_in_for_a_failing_leader_and_steps_back(apps, monkeypatch, role):
    faults, (leader, *followers) = Faults(monkeypatch, role), apps
    async with running(leader), running(followers[0]), running(followers[1]) as client:
        faults.failing.add(id(leader.settings))
        await until(lambda: faults.working - {id(leader.settings)})
        await work(client)
        await until(lambda: not any(health(each).problems for each in followers))
        await until(lambda: role in health(leader).problems)
        faults.failing.clear()
        await until(lambda: faults.working == {id(leader.settings)})
        await work(client)


async def test_health_is_not_green_without_an_answer_and_a_deputy_gives_one(apps, monkeypatch):
    faults, (leader, follower, _) = Faults(monkeypatch, "engine"), apps
    faults.mute.add(id(leader.settings))
    async with running(leader):
        await until(lambda: "worker" not in health(leader).problems)
        await until(lambda: health(leader).problems == {"engine": "No engine answers the worker."})
        monkeypatch.setattr("tidelog.runtime.leader._STAY_SECONDS", (10 * SECONDS,) * 2)
        async with running(follower) as client:
            await until(lambda: health(follower).runs_jobs)
            assert faults.working == {id(follower.settings)}
            await work(client)


async def test_an_idle_process_notices_that_the_engines_have_fallen_silent(apps, monkeypatch):
    monkeypatch.setattr("tidelog.roles.worker.pings._QUIET_SECONDS", 0.2)
    monkeypatch.setattr("tidelog.runtime.running._SILENT_SECONDS", 0.5)
    app = apps[0]
    async with running(app), asyncpg.create_pool(app.settings.log, min_size=1) as pool:
        await until(lambda: health(app).runs_jobs)
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute("LOCK tidelog_log.writers")
            await until(lambda: health(app).problems.get("engine") == "No engine answers the worker.")
        await until(lambda: health(app).runs_jobs)


async def test_a_fault_of_all_processes_starts_only_one_deputy(apps, monkeypatch, caplog):
    monkeypatch.setattr("tidelog.runtime.leader._STAY_SECONDS", (10 * SECONDS,) * 2)
    faults = Faults(monkeypatch, "projector")
    faults.failing.update(id(each.settings) for each in apps)
    async with running(apps[0]), running(apps[1]), running(apps[2]) as client:
        await until(
            lambda: "runs its roles too" in caplog.text and caplog.text.count("It restarts in 2 s") >= 2
        )
        await client.enqueue("work", timeout=SECONDS)
        assert caplog.text.count("runs its roles too") == 1
        faults.failing.clear()  # `running` raises the error of a role that fails during its stop
        await until(lambda: len(faults.working) == 2)


async def test_an_outage_starts_no_deputy(apps, postgres_server, monkeypatch, caplog, next_verdicts):
    monkeypatch.setattr("tidelog.metrics.probes._CHECK_SECONDS", 0.5)
    monkeypatch.setattr("tidelog.runtime.leader._PATIENCE_SECONDS", 10 * SECONDS)
    async with running(apps[0]), running(apps[1]), asyncpg.create_pool(postgres_server, min_size=1) as pool:
        async with refusing(postgres_server, dsn := apps[0].settings.log):
            ending = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = $1"
            await pool.execute(ending, urlsplit(dsn).path[1:])
            await until(
                lambda: all(
                    "not currently accepting" in str(health(each).problems.get(role))
                    for each in apps[:2]
                    for role in ("worker", "engine")
                )
            )
            assert not any(await next_verdicts())
        assert "runs its roles too" not in caplog.text


def test_a_new_holder_that_has_written_nothing_yet_is_not_taken_for_hung(tmp_path, monkeypatch):
    """A process looks at the deputy's file only when it needs one, perhaps days after its start."""
    now = [0.0]
    monkeypatch.setattr("tidelog.runtime.lock_file.time", SimpleNamespace(monotonic=lambda: now[0]))
    first, rival = LockFile(path := tmp_path / "deputy"), LockFile(path)
    for _ in range(2):
        now[0] += 86_400
        assert (first.hold(), rival.hold(), rival.hold(), path.exists()) == (True, False, False, True)
        first.release()


async def test_a_deputy_that_stops_keeps_its_engine_until_its_jobs_have_ended(
    apps, monkeypatch, next_verdicts
):
    monkeypatch.setattr("tidelog.metrics.probes._CHECK_SECONDS", 2.0)
    monkeypatch.setattr("tidelog.runtime.leader._STAY_SECONDS", (10 * SECONDS,) * 2)
    faults, (leader, deputy, _), began = Faults(monkeypatch, "engine"), apps, asyncio.Event()
    faults.mute.add(id(leader.settings))
    replies, elections = [], []

    def elect(*arguments, **options):
        elections.append(Election(*arguments, **options))
        return elections[-1]

    monkeypatch.setattr("tidelog.runtime.running.Election", elect)

    @deputy.job("last", queue="last")
    async def last(ctx: JobContext) -> None:
        began.set()
        await until(lambda: "No block" in health(deputy).problems.get("worker", ""))
        [probe] = [each.worker for each in elections if each.app is deputy]
        await until(lambda: probe.problem)  # it has seen the stop
        await next_verdicts()
        replies.append(await ctx.client.enqueue("work", timeout=SECONDS))

    async with running(leader), running(deputy, grace_seconds=SECONDS) as client:
        await client.enqueue(last.job(), timeout=SECONDS)
        await began.wait()
    assert len(replies) == 1


FORKS = """
import os, pathlib, sys
from tidelog.runtime.lock_file import LockFile

lock = LockFile(pathlib.Path(sys.argv[1]))
assert lock.hold()
if not os.fork():
    print(flush=True)
sys.stdin.read()
os._exit(0)
"""


def test_a_forked_child_neither_frees_the_lock_nor_keeps_it_after_its_parents_death(tmp_path):
    successor, pipe = LockFile(path := tmp_path / "leader"), subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", FORKS, path], stdin=pipe, stdout=pipe) as leader:
        leader.stdout.readline()
        assert not successor.hold()
        leader.kill()
        leader.wait()
        assert successor.hold()
        successor.release()


async def test_leaders_that_follow_each_other_each_get_their_time(settings, tmp_path, monkeypatch, caplog):
    """Otherwise the wait for a leader that hangs would also start a deputy beside its successor."""
    monkeypatch.setattr("tidelog.runtime.lock_file._HUNG_SECONDS", 10 * SECONDS)
    monkeypatch.setattr("tidelog.runtime.leader._PATIENCE_SECONDS", 2.0)
    async with running(app := shop(settings)):
        [path] = lock_files(settings)
        with (tmp_path / "new").open("wb", buffering=0) as new:
            assert try_lock(new)
            (tmp_path / "new").replace(path)
            for holder in range(30):
                os.pwrite(new.fileno(), orjson.dumps([0, {"engine": str(holder)}, False, holder]) + b"\n", 0)
                await until(lambda holder=holder: health(app).problems.get("engine") == str(holder))
            assert "runs its roles too" not in caplog.text
            await until(lambda: "runs its roles too" in caplog.text)
