"""How a worker ends, and what becomes of the programs that its handlers have started."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import pytest
from tests.cli.running import STOP_SECONDS, Installation, is_alive
from tests.providers.waiting import wait_until

APP = """\
import fcntl
import os
import socket
import subprocess
import time
from pathlib import Path

from tidelog import App, GiveUp, JobContext, Retry, StrictContext

app = App()
socket.setdefaulttimeout(300)  # it must not apply to the socket between supervisor and worker


def start(name, prefix="", **options):
    script = f"{prefix}echo $$ > {name}.new; mv {name}.new {name}.pid; exec sleep 300"
    return subprocess.Popen(["sh", "-c", script], stderr=subprocess.DEVNULL, **options)


@app.job("convert", retry=Retry(max_attempts=1))
def convert(name: str) -> None:
    if not Path(f"{name}.pid").exists():
        error = subprocess.CalledProcessError(start(name).wait(), "convert")
        if name == "wrapped":
            raise ExceptionGroup("pages", [error])
        if name == "chained":
            raise RuntimeError("no page") from error
        if name == "given-up":
            raise GiveUp("no page") from error
        raise subprocess.CalledProcessError(1, "convert") if name == "failed" else error


@app.job("convert-in-step")
def step(ctx: StrictContext, name: str) -> None:
    ctx.step_blocking("convert", convert, name)


@app.job("launch")
def launch(name: str) -> int:
    start(name, "trap '' TERM; ", start_new_session=name == "detached")
    return os.getpid()


@app.job("scan", timeout=0.1, retry=Retry(max_attempts=2, delays=[0]))
def scan(ctx: JobContext) -> None:
    with open("scanner", "w") as lock:  # the handler and its program both hold it
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if ctx.attempt == 1:
            start("scan", pass_fds=[lock.fileno()])
            time.sleep(300)


@app.job("block-loop", timeout=0.1, retry=Retry(max_attempts=1))
async def block() -> None:
    start("block").wait()
"""


@pytest.fixture
def site(running, tmp_path):
    (tmp_path / "programs.py").write_text(APP)
    yield Installation(tmp_path, running.variables)
    for file in tmp_path.glob("*.pid"):
        pid = int(file.read_text())
        with suppress(OSError):
            if Path(f"/proc/{pid}/cwd").readlink() == tmp_path:  # otherwise the id has been used again
                os.kill(pid, signal.SIGKILL)


@pytest.fixture
def queue():
    return uuid4().hex


def program(site, name):
    """The id of a handler's program, once it runs."""
    file = site.folder / f"{name}.pid"
    wait_until(file.exists)
    return int(file.read_text())


@contextmanager
def own_group(site, *command):
    environment = os.environ | site.variables
    with subprocess.Popen(command, cwd=site.folder, env=environment, start_new_session=True) as leader:
        try:
            yield leader
        finally:
            if leader.poll() is None:
                os.killpg(leader.pid, signal.SIGKILL)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_process_1_during_its_imports(unshare, tmp_path, number):
    (tmp_path / "typer.py").write_text("import time; open('importing', 'w').close(); time.sleep(300)")
    command = ("env", "--default-signal", sys.executable, "-m", "tidelog", "engine")
    with own_group(Installation(tmp_path), *unshare, *command) as parent:
        wait_until((tmp_path / "importing").exists)
        os.kill(int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text()), number)
        assert parent.wait(STOP_SECONDS) == 128 + number


def test_a_stop_of_the_whole_group_returns_the_jobs_whose_programs_it_has_ended(site, queue):
    returned, failed = ["plain", "wrapped", "chained", "step"], ["before-the-stop", "failed", "given-up"]
    with own_group(
        site, sys.executable, "-m", "tidelog", "worker", "programs:app", "--queues", queue
    ) as worker:
        for name in returned + failed:
            wire_name = "convert-in-step" if name == "step" else "convert"
            site.enqueue(wire_name, f"{queue}/{name}", {"name": name}, "--max-attempts", "1")
        programs = {name: program(site, name) for name in returned + failed}
        os.kill(programs["before-the-stop"], signal.SIGTERM)
        site.ended(f"{queue}/before-the-stop")
        os.killpg(worker.pid, signal.SIGTERM)
        assert worker.wait(STOP_SECONDS) == 0
    assert {site.ended(f"{queue}/{name}")["state"] for name in failed} == {"DeadLettered"}
    for name in returned:
        # A claim that the worker has yet to withdraw may get the job, which is then returned a second time.
        wait_until(lambda name=name: site.job(f"{queue}/{name}")["state"] == "Scheduled")
        assert site.job(f"{queue}/{name}")["returned"] >= 1


def launch(site, queue, name):
    """Returns the ids of the worker's process, and of the program that the handler has left behind."""
    site.enqueue("launch", f"{queue}/{name}", {"name": name})
    return site.ended(f"{queue}/{name}")["output"], program(site, name)


@pytest.mark.long
def test_a_supervised_worker_is_restarted_and_its_programs_end_with_it(site, queue):
    with site.start("worker", "programs:app", "--queues", queue, "--supervise") as supervisor:
        _, detached = launch(site, queue, "detached")
        worker, first = launch(site, queue, "first")
        os.kill(worker, signal.SIGKILL)
        wait_until(lambda: not is_alive(first))
        supervisor.expect("Restarting it")
        supervisor.expect("serves the queues")
        supervisor.stop()
    assert is_alive(detached)


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--max-jobs", "9")], ids=str)
def test_without_the_option_programs_outlive_their_worker(site, queue, options):
    with site.start("worker", "programs:app", "--queues", queue, "--processes", "1", *options) as command:
        worker, left = launch(site, queue, "left")
        # After a rollback, a running supervisor starts workers of a release that lacks this option.
        assert "--is-child" not in Path(f"/proc/{worker}/cmdline").read_text()
        command.expect("serves the queues")
        command.stop()
    assert (worker == command.popen.pid) == ("Add --supervise" in "".join(command.said)) == (not options)
    assert is_alive(left)


@pytest.mark.long
def test_a_hard_timeout_ends_the_handler_before_its_retry_and_costs_other_jobs_no_attempt(site, queue):
    worker = ("worker", "programs:app", "--queues")
    with site.start(*worker, f"{queue},{queue}-b", "--hard-timeout", "--grace-seconds", "1") as supervisor:
        site.enqueue("convert", f"{queue}-b/beside", {"name": "beside"}, "--max-attempts", "1")
        beside = program(site, "beside")
        site.enqueue("scan", f"{queue}/scan", {})
        scanner = program(site, "scan")
        with site.start(*worker, queue):  # it starts the retry as soon as the failure is reported
            job = site.ended(f"{queue}/scan")
        assert (job["state"], job["attempt"]) == ("Succeeded", 2)
        assert "TimedOut" in str(site.json("history", f"{queue}/scan"))
        job = site.ended(f"{queue}-b/beside")
        assert (job["state"], job["returned"]) == ("Succeeded", 1)
        assert not any(map(is_alive, (scanner, beside)))
        supervisor.stop()


@pytest.mark.long
def test_a_hard_timeout_ends_a_blocked_event_loop_and_is_reported_during_a_stop(site, queue):
    with site.start("worker", "programs:app", "--queues", queue, "--hard-timeout") as supervisor:
        site.enqueue("block-loop", f"{queue}/block", {}, "--max-attempts", "1")
        blocking = program(site, "block")
        supervisor.stop()
    assert "TimedOut" in str(site.ended(f"{queue}/block"))
    wait_until(lambda: not is_alive(blocking))
