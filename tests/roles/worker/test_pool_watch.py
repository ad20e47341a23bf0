"""A pool that is full of abandoned threads is replaced. Only threads that stay for long count as hanging."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.providers.waiting import until

from tidelog.handler.chunks import Chunking
from tidelog.handler.context import running_job
from tidelog.roles.worker.runner import pool_watch
from tidelog_events.transitions import Succeeded

SIZE = 20
"""More threads than a worker lets hang."""


class Pool:
    """The default pool of this loop, in which calls wait for a service."""

    def __init__(self):
        self.answers, self.began, self.hanging = threading.Semaphore(0), [], []

    def call(self, function, *arguments):
        token = running_job.set(SimpleNamespace(job_id="q/a", wire_name="fetch", _stop_reason=None))
        try:
            return asyncio.get_running_loop().run_in_executor(None, function, *arguments)
        finally:
            running_job.reset(token)

    def ask(self):
        self.began.append(None)
        self.answers.acquire()

    async def fill(self, *, gives_up=True):
        goal, calls = len(self.began) + SIZE, [self.call(self.ask) for _ in range(SIZE)]
        await until(lambda: len(self.began) == goal)
        for call in calls if gives_up else ():
            call.cancel()  # as `asyncio.wait_for` does
        return calls


@pytest.fixture
async def pool(monkeypatch):
    def new_executor(**_):
        executors.append(ThreadPoolExecutor(SIZE))
        return executors[-1]

    pool, executors = Pool(), []
    monkeypatch.setattr(pool_watch, "_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(pool_watch, "_FULL_SECONDS", 0.1)
    monkeypatch.setattr(pool_watch, "ThreadPoolExecutor", new_executor)
    asyncio.get_running_loop().set_default_executor(new_executor())
    watching = asyncio.create_task(pool_watch.watch_pool(pool.hanging.extend))
    await asyncio.sleep(0)
    yield pool
    watching.cancel()
    await asyncio.wait([watching])
    pool.answers.release(10 * SIZE)
    for executor in executors:
        executor.shutdown()


async def test_a_slow_service_ends_no_worker_and_queued_calls_run_once_in_a_new_pool(pool, caplog):
    ran = []
    for number in range(3):
        await pool.fill()
        await pool.call(ran.append, number)
    pool.answers.release(3 * SIZE)
    with pytest.raises(ZeroDivisionError):
        await pool.call(divmod, 1, 0)
    assert (ran, pool.hanging) == ([0, 1, 2], [])
    assert caplog.text.count("have filled asyncio's pool: q/a (fetch)") == 3


@pytest.mark.parametrize(
    ("answers", "hanging_seconds"), [(SIZE, 600), (1, 1)], ids=["slow", "mostly hanging"]
)
async def test_the_pool_of_the_application_is_used_again(pool, monkeypatch, answers, hanging_seconds):
    monkeypatch.setattr(pool_watch, "_HANGING_SECONDS", hanging_seconds)
    local, loop = threading.local(), asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(SIZE, initializer=setattr, initargs=(local, "session", 1)))
    await pool.fill()
    assert not await pool.call(hasattr, local, "session")
    assert await asyncio.to_thread(int) == 0  # a call outside a handler, as for a host name
    pool.answers.release(answers)
    async with asyncio.timeout(10):
        while not await pool.call(hasattr, local, "session"):
            pass


async def test_a_pool_whose_threads_are_mostly_still_busy_is_not_used_again(pool, monkeypatch):
    await pool.fill()
    await pool.call(int)
    check = Mock(wraps=pool_watch._is_usable_again)  # noqa: SLF001
    monkeypatch.setattr(pool_watch, "_is_usable_again", check)
    pool.answers.release()
    await until(lambda: check.called and len(check.call_args.args[1]) < SIZE)
    both = threading.Barrier(2, timeout=5)
    assert sorted(await asyncio.gather(pool.call(both.wait), pool.call(both.wait))) == [0, 1]


async def test_the_threads_that_outlast_their_pool_hang(pool, monkeypatch):
    monkeypatch.setattr(pool_watch, "_HANGING_SECONDS", 0.05)
    for hanging in (0, SIZE):
        await pool.fill()
        await pool.call(int)
        assert len(pool.hanging) == hanging


async def test_a_full_pool_stays_while_its_handlers_wait(pool, caplog):
    calls = await pool.fill(gives_up=False)
    await asyncio.wait([last := pool.call(int)], timeout=0.3)
    assert not last.done()
    pool.answers.release(SIZE)
    await asyncio.gather(*calls, last)
    assert not caplog.text


async def test_a_full_pool_stays_while_its_threads_change(pool, caplog, monkeypatch):
    await pool.fill()
    busy = [pool.call(pool.ask) for _ in range(SIZE)]
    wait, probes = asyncio.wait, []

    async def end_a_thread_during_the_probe(futures, timeout=None):
        probes.append(futures)
        pool.answers.release()
        await until(lambda: len(pool.began) > SIZE)
        return await wait(futures, timeout=timeout)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "wait", end_a_thread_during_the_probe)
        await until(lambda: probes)
    await asyncio.wait([last := pool.call(int)], timeout=0.3)
    assert not last.done()
    pool.answers.release(2 * SIZE)
    await asyncio.gather(*busy, last)
    assert not caplog.text


async def test_threads_that_chunks_have_given_up_are_noticed_too(pool, installation, caplog):
    async def work(number: list[int]) -> None:
        calls = [asyncio.create_task(asyncio.to_thread(pool.ask)) for _ in range(SIZE * len(number))]
        await until(lambda: len(pool.began) == SIZE)
        for call in calls:
            call.cancel()

    installation.job(work, chunking=Chunking(1, 0))
    async with installation.running_worker():
        await installation.until(await installation.client.enqueue("work", {"number": 1}), Succeeded)
        await until(lambda: "have filled asyncio's pool" in caplog.text)
