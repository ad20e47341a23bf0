"""Chunks in a real worker: stops, lost leases, crashes and too few slots."""

import asyncio
import random
import threading

import pytest
from msgspec.structs import replace
from tests.cli.running import SECONDS, Installation
from tests.metrics.test_engine import value

from tidelog import App, JobContext, NewJob, Retry, Settings, Snooze, running
from tidelog.cli.admin import initialise
from tidelog.handler.chunks import Chunking
from tidelog.roles.worker.driver.leases import Heartbeats
from tidelog.roles.worker.metrics import WorkerMetrics
from tidelog.roles.worker.runner.runner import Runner
from tidelog_events.transitions import Succeeded


async def test_a_stopping_worker_runs_a_chunk_that_is_not_full(installation, caplog):
    calls, have_begun = [], asyncio.Semaphore(0)

    async def note_start(_, call_next):
        have_begun.release()
        await call_next()

    async def work(number: list[int]) -> None:
        calls.append(sorted(number))

    installation.registry.middleware = (note_start,)
    installation.job(work, chunking=Chunking(100, 3_600))
    async with installation.running_worker(concurrency=10):
        ids = await installation.client.enqueue_many([NewJob("work", {"number": n}) for n in range(3)])
        for _ in ids:
            await have_begun.acquire()
    assert [(await installation.until(each, Succeeded)).attempt for each in ids] == [1, 1, 1]
    assert calls == [[0, 1, 2]]
    assert "The chunks of work get at most 10 of their 100 jobs" in caplog.text


async def test_a_job_that_loses_its_lease_does_not_stop_the_call(installation, monkeypatch):
    contexts, has_begun, may_end = [], threading.Event(), threading.Event()

    async def work(each: list[JobContext], number: list[int]) -> list[int]:
        contexts.extend(each)
        has_begun.set()
        await asyncio.to_thread(may_end.wait, SECONDS)
        return number

    def refuse_first(self, reply):
        found = complete(self, reply)
        for lease, answer, sent_at in found:
            is_first = has_begun.is_set() and lease.job_id == contexts[0].job_id
            yield lease, replace(answer, renewed=answer.renewed and not is_first), sent_at

    complete = Heartbeats.complete
    monkeypatch.setattr(Heartbeats, "complete", refuse_first)
    installation.job(work, chunking=Chunking(2, 3_600))
    async with installation.running_worker(concurrency=2, lease_seconds=3):
        await installation.client.enqueue_many([NewJob("work", {"number": n}) for n in range(2)])
        assert await asyncio.to_thread(has_begun.wait, SECONDS)
        lost, kept = contexts
        await lost.cancelled.wait()
        may_end.set()
        assert (await installation.until(kept.job_id, Succeeded)).attempt == 1


@pytest.fixture(params=["quick", "preempted"])
async def worker_thread(request, monkeypatch):
    """A preempted thread lets the handlers react to the stop of each job before it stops the next."""
    loop, perform = asyncio.get_running_loop(), Runner.perform

    async def react():
        for _ in range(20):
            await asyncio.sleep(0)

    def perform_and_yield(runner, action):
        perform(runner, action)
        asyncio.run_coroutine_threadsafe(react(), loop).result(SECONDS)

    if request.param == "preempted":
        monkeypatch.setattr(Runner, "perform", perform_and_yield)


@pytest.mark.usefixtures("worker_thread")
@pytest.mark.parametrize("is_in_time", [True, False])
async def test_a_stopping_worker_keeps_the_limit_and_releases_the_jobs_without_a_turn(
    installation, is_in_time
):
    calls, attempts, have_begun, may_end = [], [], asyncio.Semaphore(0), asyncio.Event()

    async def note_start(ctx, call_next):
        attempts.append(ctx.counted_attempt)
        have_begun.release()
        await call_next()

    async def work(number: list[int]) -> None:
        calls.append(len(number))
        await may_end.wait()
        calls.append("ended")

    installation.registry.middleware = (note_start,)
    installation.job(work, chunking=Chunking(2, 3_600, calls=1))
    async with installation.running_worker(concurrency=10, grace_seconds=SECONDS * is_in_time):
        ids = await installation.client.enqueue_many([NewJob("work", {"number": n}) for n in range(5)])
        for _ in ids:
            await have_begun.acquire()
        if is_in_time:
            may_end.set()
    assert calls == ([2, "ended", 2, "ended", 1, "ended"] if is_in_time else [2])
    may_end.set()
    async with installation.running_worker(concurrency=1):
        for each in ids:
            await installation.until(each, Succeeded)
    assert set(attempts) == {1}


async def test_a_stopping_worker_releases_the_jobs_whose_search_snoozes(installation):
    attempts, has_snoozed = [], asyncio.Event()

    async def work(contexts: list[JobContext], number: list[int]) -> None:  # noqa: ARG001
        attempts.append([each.counted_attempt for each in contexts])
        if len(attempts) == 1:
            raise ValueError("a bad item")
        if len(attempts) == 2:
            has_snoozed.set()
            raise Snooze(delay=290)

    installation.job(work, chunking=Chunking(2, 3_600, calls=1))
    async with installation.running_worker(concurrency=2, grace_seconds=0.1):
        ids = await installation.client.enqueue_many([NewJob("work", {"number": n}) for n in range(2)])
        await has_snoozed.wait()
    assert len(attempts) == 2
    async with installation.running_worker(concurrency=2):
        for each in ids:
            await installation.until(each, Succeeded)
    assert attempts == [[1, 1]] * 3


async def test_a_metric_has_the_size_of_each_call(installation):
    async def measured(number: list[int]) -> None: ...

    installation.job(measured, chunking=Chunking(3, 3_600))
    async with installation.running_worker(metrics=WorkerMetrics(slots=10)):
        for each in await installation.client.enqueue_many(
            NewJob("measured", {"number": n}) for n in range(6)
        ):
            await installation.until(each, Succeeded)
    assert [value(f"chunk_jobs_{each}", wire_name="measured") for each in ("count", "sum")] == [2, 6]


async def test_calls_in_threads_take_turns_and_find_the_bad_item_on_postgres(postgres_dsn, tmp_path):
    app, inside, at_once = App(Settings(log=postgres_dsn, postgres=postgres_dsn, store=tmp_path)), [], set()

    @app.chunk("work", size=8, wait=0.05, calls=1, timeout=SECONDS, retry=Retry(3, delays=[0.01]))
    def work(contexts: list[JobContext], number: list[int]) -> list[int]:
        inside.append(number)
        contexts[0].sync_client.enqueue("other", queue="elsewhere")  # lets other threads run
        at_once.add(len(inside))
        return [100 // each for each in inside.pop()]

    await initialise(app.settings)
    async with running(app, concurrency=16) as client:
        ids = await client.enqueue_many([work.job(n) for n in range(40)], timeout=SECONDS)
        bad, *healthy = [await client.wait(each, timeout=SECONDS) for each in ids]
    assert (bad.state, at_once) == ("DeadLettered", {1})
    assert [job.output_value for job in healthy] == [100 // n for n in range(1, 40)]


DEADLY = """\
import os
import signal

from tidelog import App, GiveUp

app = App()


@app.chunk("work", size=8, wait=0.05, calls=CALLS)
def work(kind: list[str]) -> list[str | Exception]:
    if "kills" in kind:
        os.kill(os.getpid(), signal.SIGKILL)
    if "raises" in kind:
        raise ValueError
    return [GiveUp() if each == "gives up" else each for each in kind]
"""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("calls", [None, 1])
async def test_generated_jobs_end_as_alone_although_one_kills_the_process(
    tmp_path, postgres_dsn, seed, calls
):
    kinds = ["kills", "raises", "gives up", "cancelled", *["fine"] * 8]
    random.Random(seed).shuffle(kinds)  # noqa: S311
    (tmp_path / "deadly.py").write_text(DEADLY.replace("CALLS", str(calls)), encoding="utf-8")
    installation = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    app, retry = App(Settings(log=postgres_dsn, postgres=postgres_dsn)), Retry(6, delays=[0])
    await initialise(app.settings)
    with installation.start("engine"), installation.start("projector"):
        async with app.client() as client:
            jobs = [NewJob("work", {"kind": each}, retry=retry) for each in kinds]
            ids = await client.enqueue_many(jobs, timeout=SECONDS)
            await client.cancel(ids[kinds.index("cancelled")])
            options = "--supervise", "--concurrency=16", "--lease-seconds=2"
            with installation.start("worker", "deadly:app", *options):
                states = [(await client.wait(each, timeout=4 * SECONDS)).state for each in ids]
    expected = {"fine": "Succeeded", "cancelled": "Cancelled"}
    assert states == [expected.get(each, "DeadLettered") for each in kinds]
