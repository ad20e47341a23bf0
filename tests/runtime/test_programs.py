"""A stopping worker kills the programs of the handlers that it gives up, and no others."""

import asyncio
import os
import signal
import subprocess
from contextlib import suppress

import pytest
from tests.cli.running import Installation, is_alive
from tests.providers.waiting import until, wait_until

from tidelog import App, Settings, running

APP = """
import multiprocessing, subprocess
from concurrent.futures import ProcessPoolExecutor


def script(name):
    return f"sleep 600 & echo $! > {name}.new; mv {name}.new {name}.pid; wait"


older = subprocess.Popen(script("older"), shell=True, stdout=subprocess.DEVNULL)


@app.job("run", queue="video")
def run() -> None:
    subprocess.Popen(script("daemon"), shell=True, start_new_session=True, stdout=subprocess.DEVNULL)
    subprocess.run(script("run"), shell=True, check=True)


@app.job("finished", queue="video")
def finished() -> None:
    subprocess.Popen(script("finished"), shell=True, stdout=subprocess.DEVNULL)


@app.job("system", queue="video")
def system() -> None:
    os.system(script("system"))


@app.job("spawn", queue="video")
async def spawn() -> None:
    await (await asyncio.create_subprocess_shell(script("spawn"))).wait()


@app.job("executor", queue="video")
def executor() -> None:
    with ProcessPoolExecutor(1) as pool:
        pool.submit(os.system, script("executor")).result()


@app.job("process", queue="video")
def process() -> None:
    child = multiprocessing.Process(target=time.sleep, args=[600])
    child.start()
    os.system(f"echo {child.pid} > process.new; mv process.new process.pid")
    child.join()


@app.job("pool", queue="video")
def pool() -> None:
    with multiprocessing.Pool(2) as pool:
        pool.apply(os.system, [script("pool")])
        time.sleep(600)
"""
FORK_SERVER = "import multiprocessing.forkserver as server; server.ensure_running()"
KINDS = ["run", "system", "spawn", "executor", "process", "pool"]


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def pid_of(tmp_path):
    yield lambda name: int((tmp_path / f"{name}.pid").read_text())
    for pid in (int(file.read_text()) for file in tmp_path.glob("*.pid")):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.usefixtures("own_postgres")
@pytest.mark.parametrize("earlier", ["", FORK_SERVER], ids=["first pool", "later pool"])
def test_up_kills_the_programs_of_its_interrupted_handlers(tmp_path, pid_of, earlier):
    site = Installation.at(tmp_path)
    with (tmp_path / "shop.py").open("a") as file:
        file.write(APP + earlier)
    with site.start("up", "shop:app", "--grace-seconds=1", "--no-monitor") as up:
        up.expect("Tidelog is up")
        with site.start("projector") as projector:  # it shares the embedded Postgres
            for kind in KINDS:
                site.enqueue(kind, f"video/{kind}")
            wait_until(lambda: len(list(tmp_path.glob("*.pid"))) == len(KINDS) + 2)
            site.enqueue("finished", "video/finished")
            site.ended("video/finished")
            wait_until((tmp_path / "finished.pid").exists)
            postgres = int(next(tmp_path.rglob("postmaster.pid")).read_text().split()[0])
            up.stop()
            assert [kind for kind in KINDS if is_alive(pid_of(kind))] == []
            assert all(map(is_alive, [pid_of("older"), pid_of("daemon"), pid_of("finished"), postgres]))
            for kind in KINDS:
                wait_until(lambda kind=kind: site.job(f"video/{kind}")["state"] != "Leased")
                assert "failed" not in " ".join(site.events(f"video/{kind}"))
            projector.stop()


async def test_the_children_of_a_web_application_survive(postgres_dsn, tmp_path, pid_of):
    app = App(Settings(log=postgres_dsn, postgres=postgres_dsn, store=str(tmp_path / "store"), partitions=1))
    left = []

    def script(name):
        return [
            "sh",
            "-c",
            f"cd {tmp_path}; sleep 600 & echo $! > {name}.new; mv {name}.new {name}.pid; wait",
        ]

    @app.job("plain")
    def plain():
        subprocess.run(script("plain"), check=True)

    @app.job("threaded")
    async def threaded():
        await asyncio.to_thread(subprocess.run, script("threaded"), check=True)

    @app.job("finished")
    def finished():
        left.append(subprocess.Popen(script("finished")))

    async with running(app, grace_seconds=0) as client:
        await client.enqueue_many([plain.job(), threaded.job()])
        await client.call(finished.job())
        await until(lambda: len(list(tmp_path.glob("*.pid"))) == 3)
        left.append(await asyncio.to_thread(subprocess.Popen, script("page")))
        await until((tmp_path / "page.pid").exists)
    await until(lambda: not is_alive(pid_of("plain")) and not is_alive(pid_of("threaded")))
    assert is_alive(pid_of("page"))
    assert is_alive(pid_of("finished"))
    for program in left:
        program.kill()
        program.wait()
