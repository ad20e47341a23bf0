"""Keys neither drop nor double work silently."""

import asyncio

import pytest

from tidelog import App, InvalidCommand, JobContext, NewJob, Retry, StrictContext
from tidelog.testing import Harness, WorkerSettings

app = App()
invoice = app.job("invoice")(lambda: None)
receipt = app.job("receipt")(lambda: None)
spans = []


@app.job("order", retry=Retry(max_attempts=1))
async def order(ctx: JobContext, wire_names: list[str]) -> None:
    for name in wire_names:
        ctx.follow_up(name, {}, key="order-7")


@app.job("index", retry=Retry(max_attempts=2, delays=[1]))
async def index(text: str, seconds: float = 20, *, fails: bool = False) -> None:
    spans.append(f"+{text}")
    await asyncio.sleep(seconds)
    spans.append(f"-{text}")
    if fails:
        raise ConnectionError


@app.job("delegate")
async def delegate(ctx: StrictContext) -> None:
    await ctx.call("child", index.job("child", 1), unique_key="doc", on_conflict="replace")


@pytest.fixture
async def h():
    spans.clear()
    async with Harness(app, worker=WorkerSettings(queues=("default",))) as harness:
        yield harness


async def replace(h, job, key="doc", **options):
    job_id = await h.enqueue(job, unique_key=key, on_conflict="replace", **options)
    await h.advance(1)
    return job_id


async def test_a_key_that_another_type_holds_is_refused(h):
    first = await h.enqueue(invoice.job(), key="order-7")
    with pytest.raises(InvalidCommand, match=r"type 'invoice'.*two kinds of work"):
        await h.enqueue(receipt.job(), key="order-7")
    assert await h.enqueue(invoice.job(), key="order-7") == first
    with pytest.raises(InvalidCommand, match="nothing was sent"):
        await h.enqueue_many([NewJob(job.job(), key="order-8") for job in (invoice, receipt)])
    assert [job.job_id for job in h.jobs()] == [first]


@pytest.mark.parametrize(
    ("existing", "follow_ups", "state"),
    [
        (["invoice"], ["receipt"], "Succeeded"),
        ([], ["invoice", "receipt"], "DeadLettered"),
        (["invoice"], ["invoice", "invoice"], "Succeeded"),
    ],
)
async def test_only_two_types_of_one_attempt_under_one_key_fail_its_job(h, existing, follow_ups, state):
    for name in existing:
        await h.enqueue(name, {}, key="order-7")
    job_id = await h.enqueue(order.job(follow_ups))
    await h.run_until_idle()
    h.assert_state(job_id, state)
    assert state == "Succeeded" or "type" in h.job(job_id).terminal_cause


@pytest.mark.parametrize("has_keys", [False, True])
async def test_a_repeated_batch_doubles_no_member(h, has_keys):
    async def pay(employees):
        async with h.batch(receipt.job(), key="january") as batch:
            for employee in employees:
                await batch.enqueue(invoice.job(), key=f"pay-{10 // employee}" if has_keys else None)
                assert employee

    with pytest.raises((ZeroDivisionError, AssertionError)):
        await pay([1, 2, 0] if has_keys else [1, 0])
    if has_keys:
        await pay([1, 2, 5])
    else:
        with pytest.raises(InvalidCommand, match=r"exists already.*continue_batch"):
            await pay([1, 2, 5])
        async with h.continue_batch("default/january") as batch:
            await batch.enqueue(invoice.job())
    await h.run_until_idle()
    assert (h.job("default/january").state, len(h.jobs(wire_name="invoice"))) == ("Succeeded", 3)


@pytest.mark.parametrize("queue_has", [None, "turns", "key limit"])
async def test_a_replacing_job_waits_for_the_running_one_and_holds_up_no_other(h, queue_has):
    if queue_has == "turns":
        await h.client.set_fairness("default", fair=True)
    elif queue_has == "key limit":
        await h.client.set_key_limit("default", 2)
    await replace(h, index.job("old"), concurrency_key="ann")
    await replace(h, index.job("between"), concurrency_key="ann")
    await replace(h, index.job("new", 1), concurrency_key="ann")
    await replace(h, index.job("other", 1), key="other", concurrency_key="ann")
    await h.run_until_idle()
    assert spans == ["+old", "+other", "-other", "-old", "+new", "-new"]


async def test_a_replacing_job_runs_once_the_older_one_has_failed(h):
    await replace(h, index.job("old", fails=True))
    await replace(h, index.job("new", 1))
    await h.run_until_idle()
    assert spans == ["+old", "-old", "+new", "-new"]


async def test_a_caller_does_not_hold_back_its_own_child(h):
    job_id = await replace(h, delegate.job())
    await h.run_until_idle()
    assert (h.job(job_id).state, spans) == ("Succeeded", ["+child", "-child"])
