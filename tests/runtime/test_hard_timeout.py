"""`--hard-timeout` with handlers that hold the interpreter lock, and what its failures say."""

import gzip
import os
import signal
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from uuid import uuid4

import pytest
from tests.cli.running import Installation, is_alive
from tests.providers.waiting import wait_until

APP = """\
import asyncio, ctypes, logging, os, re, signal, sys, threading, time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from tidelog import App, JobContext, Redactor, Retry, StrictContext
from tidelog.encryption import Encryption, Keys

if dsn := os.environ.get("DSN"):
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    # The server is far away.
    sys.addaudithook(lambda name, a: name == "http.client.send" and a[1][:4] == b"POST" and time.sleep(0.5))
    sentry_sdk.init(dsn, integrations=[LoggingIntegration(event_level=logging.ERROR)])

encryption = Encryption(Keys({"a": os.urandom(32)}, current="a")) if os.environ.get("ENCRYPT") else None
app = App(redact=Redactor(patterns=["hunter2"]), encryption=encryption)
short = {"timeout": 1, "retry": Retry(1)}


def mark(name):
    Path(f"{name}.new").write_text(str(os.getpid()))
    os.rename(f"{name}.new", name)


def stand_hunter2(call=lambda: re.fullmatch("(a+)+", "a" * 99 + "!")) -> None:
    mark("stands")
    call()


@app.job("plain", **short)
def plain() -> None:
    stand_hunter2()


def chunk(sleeps: list[bool]) -> None:
    stand_hunter2(lambda: time.sleep(300)) if sleeps[0] else stand_hunter2()


if encryption is None:  # the tests share an installation, which would refuse their plain arguments
    app.chunk("chunk", size=3, wait=0.9, timeout=1, retry=Retry(2, delays=[3_600]))(chunk)
    app.chunk("turns", size=3, wait=0.9, calls=1, timeout=1, retry=Retry(2, delays=[3_600]))(chunk)


@app.job("task", **short)
async def task() -> None:
    async def child():
        await asyncio.sleep(0.01)
        stand_hunter2()

    await asyncio.gather(child())


@app.job("to_thread", **short)
async def to_thread() -> None:
    await asyncio.to_thread(stand_hunter2)


@app.job("step", **short)
async def step(ctx: StrictContext) -> None:
    await ctx.step("match", stand_hunter2)


@app.job("repeat", **short)
def repeat() -> None:
    stand_hunter2(lambda: [ctypes.PyDLL(None).sleep(2) for _ in range(150)])


@app.job("sleep", **short)
def sleep() -> None:
    stand_hunter2(lambda: time.sleep(300))


@app.job("deaf", **short)
async def deaf() -> None:
    async def stand_hunter2():
        mark("stands")
        try:
            await asyncio.sleep(300)
        finally:
            await asyncio.sleep(300)

    await stand_hunter2()


@app.job("locked_sleep", **short)
def locked_sleep() -> None:
    stand_hunter2(lambda: ctypes.PyDLL(None).sleep(300))


@app.job("beside", retry=Retry(1))
async def beside(ctx: JobContext) -> None:
    mark("beside")
    await asyncio.sleep(300 if ctx.attempt == 1 else 0)


@app.job("pid", retry=Retry(1))
async def pid() -> int:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return await asyncio.get_running_loop().run_in_executor(pool, os.getppid)


@app.job("polite", timeout=3, retry=Retry(1))
def polite(ctx: JobContext) -> None:
    mark("polite")
    while not ctx.cancelled.is_set():
        time.sleep(0.01)


@app.job("innocent", **short)
def innocent() -> None:
    threading.Thread(target=stand_hunter2, args=[lambda: ctypes.PyDLL(None).sleep(10)]).start()
    time.sleep(0.2)


@app.job("own_thread", **short)
def own_thread() -> None:
    (thread := threading.Thread(target=stand_hunter2)).start()
    thread.join()


@app.job("after_a_failure", timeout=10, retry=Retry(1))
def after_a_failure() -> None:
    mark("after")
    while not Path("failed").exists():
        time.sleep(0.01)
    stand_hunter2()


@app.job("blocking", timeout=8, retry=Retry(1))
async def blocking() -> None:
    mark("blocking")
    while not Path("go").exists():
        time.sleep(0.01)
    stand_hunter2()


async def compute() -> int:
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    signal.alarm(11)
    try:
        stand_hunter2()
    except ZeroDivisionError:
        return os.getpid()


app.job("unlimited")(compute)
app.job("generous", timeout=300)(compute)
"""


@pytest.fixture
def site(running, tmp_path):
    (tmp_path / "stuck.py").write_text(APP)
    return Installation(tmp_path, dict(running.variables))


@pytest.fixture
def events(site):
    """Turns Sentry on. It then imports every installed library that it knows, which takes seconds."""
    events = []

    class Sentry(BaseHTTPRequestHandler):
        def do_POST(self):
            events.append(gzip.decompress(self.rfile.read(int(self.headers["Content-Length"]))).decode())
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Sentry) as server:
        (thread := threading.Thread(target=server.serve_forever, args=[0.02])).start()
        site.variables["DSN"] = f"http://key@127.0.0.1:{server.server_port}/1"
        yield events
        server.shutdown()
        thread.join()


@pytest.fixture
def queue():
    return uuid4().hex


def supervise(site, queue):
    return site.start("worker", "stuck:app", "--queues", queue, "--hard-timeout", "--grace-seconds", "1")


def begin(site, queue, name, mark="stands"):
    """Enqueue a job, and return the id of its process once it runs."""
    site.enqueue(name, f"{queue}/{name}", {})
    wait_until((site.folder / mark).exists)
    return int((site.folder / mark).read_text())


@pytest.mark.parametrize(
    "name",
    [
        "plain",
        *(
            pytest.param(name, marks=pytest.mark.long)
            for name in ("task", "to_thread", "step", "sleep", "deaf")
        ),
    ],
)
def test_the_handler_is_ended_its_stack_is_reported_and_other_jobs_lose_no_attempt(site, queue, events, name):
    with supervise(site, queue) as supervisor:
        begin(site, queue, "beside", "beside")
        worker = begin(site, queue, name)
        site.enqueue("pid", f"{queue}/unseen", {})
        job = site.ended(f"{queue}/{name}")
        assert not is_alive(worker)
        assert job["state"] == "DeadLettered"
        history = str(site.json("history", f"{queue}/{name}"))
        assert "TimedOut" in history
        assert "in stand_***" in history
        assert {site.ended(f"{queue}/{key}")["state"] for key in ("beside", "unseen")} == {"Succeeded"}
        beside = site.job(f"{queue}/beside")
        assert beside["due_time"] == beside["enqueued_at"], "it must keep its place"
        supervisor.stop()
    wait_until(lambda: any(f"{queue}/{name}" in event and "in stand_***" in event for event in events))
    assert "hunter2" not in history + "".join(events + supervisor.said)


@pytest.mark.parametrize("name", ["sleep", "locked_sleep"])
@pytest.mark.long
def test_an_encrypted_job_stores_no_plain_stack_and_fails_even_during_a_stop(site, queue, name, monkeypatch):
    monkeypatch.setenv("ENCRYPT", "on")
    with site.start("worker", "stuck:app", "--queues", queue, "--hard-timeout") as supervisor:
        begin(site, queue, name)
        supervisor.stop()
    assert "TimedOut" in str(site.ended(f"{queue}/{name}"))
    assert "stand_" not in str(site.json("history", f"{queue}/{name}"))
    assert "in stand_***" in "".join(supervisor.said)


@pytest.mark.long
@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize("name", ["chunk", "turns"])
def test_the_call_for_a_chunk_times_out_for_all_of_its_jobs(site, queue, sleeps, name):
    ids = [f"{queue}/{number}" for number in range(3)]
    for job_id in ids:
        site.enqueue(name, job_id, {"sleeps": sleeps})
    with supervise(site, queue):
        wait_until(lambda: all("in stand_***" in str(site.json("history", each)) for each in ids))
        assert [(job["state"], job["attempt"]) for job in map(site.job, ids)] == [("Scheduled", 1)] * 3


@pytest.mark.long
def test_a_handler_that_releases_the_lock_only_for_moments_is_ended(site, queue):
    with supervise(site, queue):
        worker = begin(site, queue, "repeat")
        assert "TimedOut" in str(site.ended(f"{queue}/repeat"))
        assert not is_alive(worker)


@pytest.mark.parametrize("name", ["unlimited", "generous"])
@pytest.mark.long
def test_a_handler_within_its_timeout_may_hold_the_lock_while_its_neighbour_is_overdue(site, queue, name):
    with supervise(site, queue) as supervisor:
        begin(site, queue, "polite", "polite")
        worker = begin(site, queue, name)
        assert site.ended(f"{queue}/{name}")["output"] == worker
        supervisor.stop()


@pytest.mark.parametrize("with_supervisor", [False, True])
@pytest.mark.long
def test_a_suspended_worker_is_not_killed(site, queue, with_supervisor):
    options = ("--queues", queue, "--hard-timeout", "--lease-seconds", "12")
    with site.start("worker", "stuck:app", *options) as supervisor:
        worker = begin(site, queue, "polite", "polite")
        suspended = [supervisor.popen.pid, worker] if with_supervisor else [worker]
        try:
            for pid in suspended:
                os.kill(pid, signal.SIGSTOP)
            site.ended(f"{queue}/polite")  # its lease expires
        finally:
            for pid in suspended:
                os.kill(pid, signal.SIGCONT)
        site.enqueue("pid", f"{queue}/pid", {})
        assert site.ended(f"{queue}/pid")["output"] == worker
        supervisor.stop()


@pytest.mark.long
def test_a_thread_of_no_handler_may_hold_the_lock_while_the_leases_last(site, queue):
    with supervise(site, queue):
        worker = begin(site, queue, "innocent")
        site.ended(f"{queue}/innocent")
        site.enqueue("pid", f"{queue}/pid", {})
        assert site.ended(f"{queue}/pid")["output"] == worker


@pytest.mark.long
def test_an_unknown_holder_is_ended_once_the_leases_are_lost(site, queue):
    with site.start(
        "worker", "stuck:app", "--queues", queue, "--hard-timeout", "--lease-seconds", "3"
    ) as role:
        worker = begin(site, queue, "own_thread")
        assert f"{queue}/own_thread" in role.expect("Killed the worker")
        assert not is_alive(worker)


@pytest.mark.long
def test_a_withheld_failure_counts_although_the_worker_is_killed(site, queue):
    with site.start("worker", "stuck:app", "--queues", queue, "--hard-timeout") as supervisor:
        begin(site, queue, "sleep")
        begin(site, queue, "after_a_failure", "after")
        supervisor.expect("does not stop after its timeout")
        (site.folder / "failed").touch()
        site.ended(f"{queue}/sleep")
    assert "returned" not in site.events(f"{queue}/sleep")


@pytest.mark.long
def test_jobs_of_earlier_claims_that_have_not_begun_lose_no_attempt(site, queue):
    with supervise(site, queue):
        begin(site, queue, "blocking", "blocking")
        for job_id in (ids := [f"{queue}/{number}" for number in range(2)]):
            site.enqueue("pid", job_id, {})
            wait_until(lambda: "leased" in site.events(job_id))  # noqa: B023
        (site.folder / "go").touch()
        assert {site.ended(job_id)["state"] for job_id in ids} == {"Succeeded"}
