"""The synchronous client: the methods of `Client`, in threads, in handlers and in a harness."""

import asyncio
import inspect
import socket
import sys
import threading
import time
from annotationlib import Format
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import assert_type
from unittest import mock

import pytest

import tidelog
from tidelog import (
    App,
    BulkResult,
    Client,
    ClientBlocked,
    JobContext,
    JobList,
    JobRecord,
    NotCancellable,
    Retry,
    Settings,
    SyncClient,
)
from tidelog.client.blocking import Blocking
from tidelog.client.sync import SyncBatch, SyncJobList
from tidelog.client.waiting import GRACE_SECONDS, wait_in_thread
from tidelog.log.port import LogUnavailable
from tidelog.testing import Harness, HarnessError, SyncHarness

app = App()


@app.job("double")
def double(number: int) -> int:
    return number * 2


@app.job("in-thread")
def in_thread(ctx: JobContext, number: int) -> object:
    job_id = ctx.sync_client.enqueue(double.job(number), delay=60)
    return ctx.sync_client.wait(job_id, timeout=100).output_value


@app.job("on-loop")
async def on_loop(ctx: JobContext, number: int) -> object:
    job_id = await ctx.client.enqueue(double.job(number), delay=60)
    return (await ctx.client.wait(job_id, timeout=100)).output_value


@app.job("blocks-itself")
async def blocks_itself(ctx: JobContext) -> None:
    ctx.sync_client.pause_queue("default")


def test_code_without_an_event_loop_uses_an_open_harness() -> None:
    client = app.sync_client()
    h = Harness(app).open()
    job_id = client.enqueue(double.job(4), key="four")
    assert_type(job_id, str)
    assert_type(client.get(job_id), JobRecord | None)
    h.assert_enqueued("double", payload={"number": 4})
    assert len(client.enqueue_many([double.job(number) for number in range(2_000)])) == 2_000
    with pytest.raises(HarnessError, match="only the test can let time pass"):
        client.wait(job_id)
    client.cancel(job_id)
    with pytest.raises(NotCancellable):
        client.cancel(job_id)
    assert [job.job_id for job in client.jobs(states=["Cancelled"])] == [job_id]
    assert client.jobs(queue="default").purge().done == 1
    with pytest.raises(AttributeError):
        client.cancle(job_id)  # type: ignore[attr-defined]
    h.close()


async def test_handlers_have_a_client() -> None:
    async with Harness(app) as h:
        jobs = [await h.enqueue(in_thread.job(1)), await h.enqueue(on_loop.job(2))]
        await h.advance(59)
        assert [h.assert_state(job_id, "Leased").job_id for job_id in jobs] == jobs
        await h.advance(1)
        assert [h.job(job_id).output_value for job_id in jobs] == [2, 4]  # type: ignore[union-attr]
        wrong = await h.enqueue(blocks_itself.job(), retry=Retry(max_attempts=1))
        await h.run_due()
        assert "Use the async client" in (h.assert_state(wrong, "DeadLettered").terminal_cause or "")


class Batch:
    """Has everything async that a method of a client may return."""

    def __init__(self, size: int) -> None:
        self.size = size

    async def add(self, counts: Iterable[int]) -> int:
        self.size += sum(counts)
        return self.size

    async def __aiter__(self) -> AsyncIterator[int]:
        try:
            for number in range(self.size):
                await asyncio.sleep(0)
                yield number
        finally:
            self.size = 0


@asynccontextmanager
async def open_batch(size: int) -> AsyncIterator[Batch]:
    batch = Batch(size)
    try:
        yield batch
    except LookupError:
        await batch.add([100])


@contextmanager
def running_loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def counts() -> Iterator[int]:
    """Reads rows, as Django does: not on the thread of an event loop."""
    assert threading.current_thread() is threading.main_thread()
    yield from (1, 1)


def test_async_results_become_synchronous() -> None:
    with running_loop() as loop:
        with Blocking(open_batch(3), partial(wait_in_thread, loop)) as batch:
            assert (batch.size, batch.add(counts()), batch.size) == (3, 5, 5)
            assert list(batch) == [0, 1, 2, 3, 4]
            batch.add([9])
            for first in batch:
                assert first == 0
                break
            raise LookupError
        assert batch.size == 100


@pytest.mark.parametrize(
    ("cls", "sync"), [(Client, SyncClient), (tidelog.Batch, SyncBatch), (JobList, SyncJobList)]
)
def test_each_method_exists_without_await_and_keeps_its_parameters_and_docstring(
    cls: type, sync: type
) -> None:
    for name in {name for name in dir(cls) if not name.startswith("_")} - {"open", "using"}:
        assert hasattr(sync, name), f"add {name} to {sync.__name__}"
        original, member = getattr(cls, name), getattr(sync, name)
        assert member.__doc__ == original.__doc__
        if not isinstance(original, property):
            assert not inspect.iscoroutinefunction(member)
            written = inspect.signature(original, annotation_format=Format.STRING)
            assert inspect.signature(member).parameters == written.parameters
            assert inspect.signature(member).return_annotation not in ("Batch", "JobList")
            assert "Async" not in inspect.signature(member).return_annotation


def test_wrong_arguments_are_refused_before_the_client_connects() -> None:
    timeouts: list[float] = []

    def connect(timeout: float) -> Client:
        timeouts.append(timeout)
        raise LogUnavailable("no log")

    client = SyncClient(connect, lambda: None)
    with pytest.raises(TypeError, match="job_id"):
        client.cancel()  # type: ignore[call-arg]
    with pytest.raises(LogUnavailable):
        client.wait("default/one", 2)
    assert timeouts == [2]


def test_results_with_async_methods_have_types_without_await() -> None:
    client = app.sync_client()
    with SyncHarness(app):
        with client.batch("report") as batch:
            member = assert_type(batch.enqueue(double.job(1)), str)
        assert [assert_type(job, JobRecord).job_id for job in client.members(batch.job_id)] == [member]
        assert assert_type(client.jobs(member_of=batch.job_id).cancel(), BulkResult).done == 1


def test_a_mock_has_the_methods_of_the_client() -> None:
    client = mock.create_autospec(SyncClient, instance=True)
    assert {name for name in dir(Client) if not name.startswith("_")} - set(dir(client)) == {"open", "using"}
    client.enqueue.return_value = "default/one"
    assert client.enqueue(double.job(1), key="one") == "default/one"
    with pytest.raises(TypeError):
        client.cancel()


def test_a_patch_of_the_async_client_applies_too() -> None:
    with SyncHarness(app) as h, mock.patch.object(Client, "enqueue", return_value="default/patched"):
        assert app.sync_client().enqueue(double.job(1)) == "default/patched"
        h.assert_not_enqueued()


@pytest.mark.real_clock
def test_a_call_times_out_while_the_event_loop_is_blocked() -> None:
    unblocked = threading.Event()
    calls = []

    async def call(name: str) -> None:
        calls.append(name)
        unblocked.wait()

    with running_loop() as loop:
        try:
            began = time.monotonic()
            with pytest.raises(ClientBlocked, match="may still take effect"):
                wait_in_thread(loop, call("blocks"), 0.01)
            assert time.monotonic() - began >= GRACE_SECONDS, "a short stall must not fail the call"
            with pytest.raises(ClientBlocked, match="Nothing was sent"):
                wait_in_thread(loop, call("abandoned"), 0.01)
        finally:
            unblocked.set()
        wait_in_thread(loop, call("later"))
        # A call that makes progress may take longer than its timeout.
        assert wait_in_thread(loop, asyncio.sleep(1.5, "done"), 0.01) == "done"
    assert calls == ["blocks", "later"]


def test_the_first_call_keeps_its_timeout_while_the_log_is_silent() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"postgresql://shop@127.0.0.1:{silent.getsockname()[1]}/shop"
        client = App(Settings(log=address, postgres=address)).sync_client()
        with pytest.raises(LogUnavailable, match=r"could not connect to the log within 0\.1 s"):
            client.enqueue(double.job(1), timeout=0.1)
    client.close()


def test_eventlet_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "eventlet.patcher", mock.Mock(is_monkey_patched=lambda _: True))
    client = App().sync_client()
    for _ in range(2):  # the second call does not wait for the thread of the first
        with pytest.raises(RuntimeError, match="does not work under eventlet"):
            client.pause_queue("default")
