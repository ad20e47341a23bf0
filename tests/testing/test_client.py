"""Clients in a harness."""

import asyncio
import inspect
import math
from datetime import UTC, datetime, timedelta

import pytest

from tidelog import App, Client, NewJob, WaitTimeout
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, HarnessError, SyncHarness

START = datetime(2026, 1, 1, tzinfo=UTC)

app = App()


@app.job("slow", queue="slow")
async def slow(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "done"


@app.job("wait", queue="waiting")
async def wait(seconds: float) -> str:
    async with app.client() as client:
        job_id = await client.enqueue(slow.job(seconds))
        try:
            return (await client.wait(job_id, timeout=30)).state
        except WaitTimeout:
            return "too slow"


@app.job("wait-in-thread", queue="waiting")
def wait_in_thread(seconds: float) -> str:
    return asyncio.run(wait(seconds))


@app.job("wait-patiently", queue="waiting")
async def wait_patiently(seconds: float) -> str:
    async with app.client() as client:
        return (await client.wait(await client.enqueue(slow.job(seconds)), math.inf)).state


NOT_FORWARDED = {
    "open": "a constructor",
    "using": "a constructor",
    "client_id": "describes a connection, and a harness has none",
    "pending": "describes a connection",
    "is_closed": "describes a connection",
    "why": "asks for engines and workers in a real log",
    "what_if": "asks for the slots of workers in a real log",
    "jobs": "the harness has a simpler one, which returns a list of records",
    "schedules": "the harness has one without `await`",
}


@pytest.mark.parametrize("name", sorted({name for name in dir(Client) if name[0] != "_"} - {*NOT_FORWARDED}))
def test_both_harnesses_have_each_method_of_the_client(name: str) -> None:
    assert hasattr(Harness, name), f"add {name} to testing/harness.py"
    original, blocking = getattr(Client, name), getattr(SyncHarness(app), name)
    assert inspect.unwrap(getattr(Harness, name)) is original
    assert inspect.iscoroutinefunction(getattr(Harness, name)) == inspect.iscoroutinefunction(original)
    assert (blocking.__doc__, inspect.iscoroutinefunction(blocking)) == (original.__doc__, False)


async def test_a_harness_has_the_methods_that_return_async_objects() -> None:
    async with Harness(app) as h:
        async with h.batch(slow.job(0)) as batch:
            member = await batch.enqueue(slow.job(5))
        assert (await h.wait(batch.job_id)).state == "Succeeded"
        assert [job.job_id async for job in h.members(batch.job_id)] == [member]
    with SyncHarness(app) as sync:
        with sync.batch(slow.job(0)) as blocking:
            member = blocking.enqueue(slow.job(5))
        assert sync.wait(blocking.job_id).state == "Succeeded"
        assert [job.job_id for job in sync.members(blocking.job_id)] == [member]


async def test_a_harness_erases_a_data_key() -> None:
    vault = App(encryption=Encryption(Keys({"2026-12": bytes(32)})))
    vault.job("slow", queue="slow")(slow.__wrapped__)
    async with Harness(vault) as h:
        job_id = await h.enqueue("slow", {"seconds": 0}, queue="slow", data_key="user-1")
        assert (await h.get(job_id)).payload_value == {"seconds": 0}
        assert [await h.erase("user-1"), await h.erase("user-1")] == [True, False]
        assert (await h.wait(job_id)).state == "Quarantined"


async def test_enqueueing_a_failed_job_again_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with Harness(app) as harness, app.client() as client:
        jobs = [NewJob("no-handler", queue="slow", key=key) for key in "ab"]
        failed = await client.enqueue_many(jobs)
        await harness.run_due()
        harness.assert_state(failed[0], "Quarantined")
        caplog.clear()
        again = [NewJob("no-handler", queue="slow", key=key) for key in "abc"]
        assert await client.enqueue_many(again) == [*failed, "slow/c"]
        assert await client.enqueue("no-handler", queue="slow", key="a") == failed[0]
        await client.enqueue("no-handler", queue="slow", key="c")
    batch, single = [record.getMessage() for record in caplog.records if "exists" in record.getMessage()]
    assert "slow/a exists already and is Quarantined, so it will not run." in single
    assert "`tidelog requeue slow/a`" in single
    assert batch == f"{single} The same applies to 1 more job."


async def test_app_client_returns_the_client_of_the_innermost_open_harness() -> None:
    async with Harness(app) as h:
        async with Harness(app) as inner, app.client() as client:
            assert client is inner.client
        async with app.client() as client:
            assert client is h.client


async def test_wait_lets_time_pass() -> None:
    async with Harness(app) as h:
        job_id = await h.enqueue(slow.job(seconds=20))
        with pytest.raises(WaitTimeout, match="Leased"):
            await h.client.wait(job_id, timeout=10)
        assert h.now == START + timedelta(seconds=10)
        record = await h.client.wait(job_id, timeout=30)
        assert record.output_value == "done"
        assert record == await h.client.get(job_id)
        assert h.now == START + timedelta(seconds=20)


async def test_a_wait_without_a_timeout_ends() -> None:
    async with Harness(app) as h:
        assert (await h.wait(await h.enqueue(slow.job(3_600)), math.inf)).output_value == "done"
        with pytest.raises(HarnessError, match="finite timeout"):
            await h.wait("slow/absent", math.inf)


async def test_a_handler_waits_without_a_timeout() -> None:
    async with Harness(app, raise_failures=True) as h:
        assert (await h.wait(await h.enqueue(wait_patiently.job(10)))).output_value == "Succeeded"


async def test_a_handler_waits_for_another_job() -> None:
    async with Harness(app) as h:
        expected = {
            await h.enqueue(wait.job(seconds=10)): ("Succeeded", 10),
            await h.enqueue(wait_in_thread.job(seconds=10)): ("Succeeded", 10),
            await h.enqueue(wait.job(seconds=40)): ("too slow", 30),
        }
        await h.advance(30)
        for job_id, (output, second) in expected.items():
            ended_at = (START.timestamp() + second) * 1_000_000
            assert h.assert_output(job_id, output).terminal_at == ended_at


async def test_new_jobs_use_virtual_time_and_ids() -> None:
    async with Harness(app) as h:
        await h.advance(10)
        parent = NewJob(slow.job(seconds=0), delay=5)
        child = NewJob(slow.job(seconds=0), parents=[parent.job_id])
        assert await h.client.enqueue_many([child, parent], atomic=True) == [child.job_id, parent.job_id]
        await h.advance(4)
        h.assert_state(parent.job_id, "Scheduled")
        await h.advance(1)
        h.assert_state(child.job_id, "Succeeded")
        assert parent.job_id.startswith(f"slow/{(int(START.timestamp()) + 10) * 1_000:012x}7")


async def test_a_harness_need_not_be_open() -> None:
    h = Harness(app)
    job_id = await h.enqueue(slow.job(seconds=1), delay=9)
    await h.advance(10)
    h.assert_output(job_id, "done")
    h.close()
    h.close()


def test_the_client_names_its_filter_for_states() -> None:
    with pytest.raises(TypeError, match=r"jobs\(states="):
        Harness(App()).client.jobs(state="Succeeded")
