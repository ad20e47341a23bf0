"""What proves that a process of this host has died, and what does not."""

import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
from tests.providers.waiting import until

from tidelog.log.port import LogUnavailable
from tidelog.util import liveness
from tidelog.util.clock import cancel_and_wait
from tidelog.util.liveness import silent_seconds, watch_neighbours

OWNER = """\
import asyncio, os, pathlib, sys, tempfile
from tidelog.util.liveness import silent_seconds, watch_neighbours

def stay(_):
    if sys.argv[3] == "reads":
        silent_seconds()
        [file.read_bytes() for file in pathlib.Path(tempfile.gettempdir()).glob("*/*")]
    if sys.argv[3] != "forks" or not os.fork():
        print(flush=True)
    sys.stdin.read()
    os._exit(0)

asyncio.run(watch_neighbours(sys.argv[1], sys.argv[2], None, stay))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch) -> Path:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(liveness, "_CHECK_SECONDS", 0.001)
    return tmp_path / f"tidelog-locks-{os.geteuid()}"


@pytest.fixture
def start():
    """Starts a process that holds a lock file, and does not look at the others."""
    with ExitStack() as stack:

        def start(owner: str, scope: str = "ours", habit: str = "") -> subprocess.Popen:
            words = [sys.executable, "-c", OWNER, scope, owner, habit]
            child = stack.enter_context(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            stack.callback(child.kill)
            assert child.stdout.readline()
            return child

        yield start


def kill(child: subprocess.Popen) -> None:
    child.kill()
    child.wait()


@asynccontextmanager
async def watching(report, scope="ours", count=1):
    tasks = [asyncio.create_task(watch_neighbours(scope, f"survivor {n}", report)) for n in range(count)]
    try:
        yield
        assert not any(task.done() for task in tasks)
    finally:
        await cancel_and_wait(*tasks)


async def deaths(scope: str = "ours", count: int = 1) -> list[str]:
    """What new survivors report in their first checks, which look at every file."""
    found, checks, listdir = [], [], os.listdir

    async def report(owner: str) -> None:
        await asyncio.sleep(0)
        found.append(owner)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "listdir", lambda path: checks.append(asyncio.current_task()) or listdir(path))
        async with watching(report, scope, count):
            await until(lambda: sum(checks.count(task) > 1 for task in set(checks)) == count)
    return found


async def test_the_watch_outlasts_a_moment_without_descriptors(start, monkeypatch):
    kill(start("dead"))
    found, usual = [], os.listdir

    def fail_once(_):
        monkeypatch.setattr(os, "listdir", usual)
        raise OSError(errno.EMFILE, "Too many open files")

    async def report(owner: str) -> None:
        found.append(owner)

    monkeypatch.setattr(os, "listdir", fail_once)
    async with watching(report, "ours", 1):
        await until(lambda: found)
    assert found == ["dead"]


async def test_a_death_is_reported_once_even_by_many_survivors_in_one_process(start, folder):
    kill(start("dead"))  # the survivors also see each other
    assert await deaths(count=20) == ["dead"]
    assert list(folder.iterdir()) == []


async def test_a_later_death_is_found_among_many_survivors(start):
    found = []

    async def report(owner):
        found.append(owner)

    child = start("dead")
    async with watching(report, count=20):
        await asyncio.sleep(0)
        kill(child)
        await until(lambda: found)
    assert found == ["dead"]


async def test_a_process_lives_although_it_is_frozen_or_has_read_its_own_file(start):
    start("frozen").send_signal(signal.SIGSTOP)
    start("reader", habit="reads")
    assert await deaths() == []


async def test_neither_a_forked_child_nor_a_zombie_hides_a_death(start):
    parent = start("parent", habit="forks")
    parent.kill()
    await asyncio.to_thread(os.waitid, os.P_PID, parent.pid, os.WEXITED | os.WNOWAIT)
    assert await deaths() == ["parent"]


async def test_a_deleted_file_and_a_restored_copy_prove_nothing(start, folder, tmp_path):
    start("alive")
    [file] = folder.iterdir()
    shutil.move(file, tmp_path / "backup")
    assert await deaths() == []
    shutil.copy(tmp_path / "backup", file)
    assert await deaths() == []


async def test_a_file_that_is_not_locked_yet_is_left_alone(start, folder):
    kill(start("starting"))
    [file] = folder.iterdir()
    file.write_bytes(b"")
    assert (await deaths(), file.exists()) == ([], True)


async def test_an_owner_that_stops_during_a_check_has_not_died(start, folder, monkeypatch):
    child, lock = start("stopping"), liveness._lock  # noqa: SLF001
    [file] = folder.iterdir()

    def stop_and_lock(opened):
        if opened.name == file.name:
            file.unlink()
            kill(child)
        return lock(opened)

    monkeypatch.setattr(liveness, "_lock", stop_and_lock)
    assert (await deaths(), child.returncode) == ([], -signal.SIGKILL)


async def test_the_file_stays_until_a_report_succeeds(start):
    tries = []

    async def fail(owner):
        tries.append(owner)
        raise LogUnavailable("The log is away.")

    kill(start("dead"))
    async with watching(fail):
        await until(lambda: len(tries) > 1)
    assert await deaths() == ["dead"]


async def test_another_installation_keeps_its_files_until_they_are_abandoned(start, folder):
    kill(start("recent", "theirs"))
    assert await deaths() == []
    assert await deaths("theirs") == ["recent"]

    start("frozen for long", "theirs")
    kept = list(folder.iterdir())
    kill(start("abandoned", "theirs"))
    for file in folder.iterdir():
        os.utime(file, (0, 0))
    assert (await deaths(), list(folder.iterdir())) == ([], kept)


async def test_the_files_of_the_health_check_prove_no_death(tmp_path):
    (file := tmp_path / "tidelog-worker-of-0.9.0").touch()
    assert (await deaths(), silent_seconds(), file.exists()) == ([], {}, True)


async def test_links_and_pipes_in_the_folder_are_not_read(start, folder, tmp_path):
    kill(start("dead"))
    [file] = folder.iterdir()
    file.symlink_to(file.rename(tmp_path / "elsewhere"))
    os.mkfifo(f"{file}-pipe")
    assert await deaths() == []


@pytest.mark.parametrize("flaw", ["open", "link", "foreign", "unwritable", "no locks"])
async def test_a_folder_that_cannot_be_trusted_or_used_only_loses_the_reports(
    start, folder, tmp_path, monkeypatch, flaw
):
    kill(start("dead"))
    if flaw == "open":
        folder.chmod(0o777)
    elif flaw == "link":
        folder.symlink_to(folder.rename(tmp_path / "elsewhere"))
    elif flaw == "foreign":
        folder = folder.rename(tmp_path / f"tidelog-locks-{(other := os.geteuid() + 1)}")
        monkeypatch.setattr(os, "geteuid", lambda: other)
    elif flaw == "unwritable":
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    else:
        monkeypatch.setattr(liveness.fcntl, "flock", lambda *_: None)
    await asyncio.wait_for(watch_neighbours("ours", "survivor", pytest.fail), 60)
    assert len(list(folder.iterdir())) == 1
