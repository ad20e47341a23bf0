"""Other accounts of the machine cannot read what Tidelog writes."""

import os
import signal
import stat

import pytest
from tests.cli.running import Installation, begin, is_alive
from tests.providers.waiting import wait_until

from tidelog.roles.engine.store import Store


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def exposed(path):
    """The files that another account can open, if it knows their names."""
    mode = path.lstat().st_mode
    if stat.S_ISDIR(mode):
        return [file for entry in path.iterdir() for file in exposed(entry)] if mode & 0o011 else []
    return [path] if mode & 0o066 else []


def test_up_closes_what_an_earlier_release_left_open_and_stops_its_postgres_after_its_jobs(own_postgres):
    with own_postgres() as folder:
        own, temporary = folder / ".tidelog", folder / "tmp"
        (own / "store/other-0").mkdir(parents=True)
        temporary.mkdir(0o755)
        for name in ("notes.txt", "store/other-0/000001.sst"):
            (own / name).write_text("a payload")
        address = f"embedded:{own}/postgres"
        installation = Installation.at(folder).having(log=address, postgres=address)
        installation.variables["TMPDIR"] = str(temporary)
        with installation.start("up", "shop:app") as process:
            process.expect("Dashboard: ")
            installation.enqueue("greet", "greetings/1", {"name": "Ann"})
            assert installation.ended("greetings/1")["state"] == "Succeeded"
            wait_until(lambda: list(temporary.glob("tidelog-worker-*")))
            assert (own / "monitor.toml").exists()
            assert (own / ".gitignore").read_text() == "*\n"
            assert [file for path in (own, *temporary.glob("tidelog-*")) for file in exposed(path)] == []

            pid_file = own / "postgres" / "data" / "postmaster.pid"
            server = int(pid_file.read_text(encoding="utf-8").partition("\n")[0])
            begin(installation, "nap", seconds=0.5)
            process.signal(signal.SIGINT)
            assert process.end() == 0
            assert not pid_file.exists()
            wait_until(lambda: not is_alive(server))
        # The engine and the projector have processed the last outcome before the end.
        assert installation.job("naps/nap")["state"] == "Succeeded"


async def test_a_folder_that_the_user_named_stays_open_but_not_the_stores_in_it(tmp_path):
    data = tmp_path / "data"
    await Store.open(data / "tidelog-0").close()
    assert stat.S_IMODE(data.stat().st_mode) == 0o700
    for path in (data, data / "tidelog-0"):
        path.chmod(0o755)
    (data / "notes.txt").touch()
    store = Store.open(data / "tidelog-1")
    assert exposed(data) == [data / "notes.txt"]
    store.clear()
    await store.close()
    assert exposed(data) == [data / "notes.txt"]
