"""A repair by filter stops no undo, and brings back no older change of a debounce."""

import random
from unittest.mock import AsyncMock

import pytest

from tidelog import App, CancelJob, Retry, StrictContext
from tidelog.client.freshness import Writes
from tidelog.testing import Harness, SyncHarness, WorkerSettings
from tidelog_postgres.paging import read_cursor
from tidelog_projections.read.jobs import JobFilter

# ruff: noqa: S311  the cases are seeded

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
QUEUES = ("a", "b", "c")
down, charged, refunded, prices = set(), [], [], {}


@app.on_enqueue
def tag_with_customer():
    return {"customer": "42"}


@app.job("transfer", queue="c", retry=Retry(max_attempts=1_000, delays=[5]))
async def transfer(number: int) -> None:
    if "bank" in down:
        raise ConnectionError("the bank does not answer")
    refunded.append(number)


@app.job("refund", queue="b")
async def refund(ctx: StrictContext, number: int) -> None:
    await ctx.call("transfer", transfer.job(number))


@app.job("ship", queue="b")
async def ship(ctx: StrictContext) -> None:
    await ctx.wait_for("packed", timeout=86_400)


@app.job("order", queue="a")
async def order(ctx: StrictContext, number: int, *, gives_up: bool = False, call: str = "ship") -> None:
    await ctx.on_cancel("charge", (refund if number % 2 else transfer).job(number))
    await ctx.step("charge", charged.append, number)
    if gives_up:
        raise CancelJob("sold out")
    await ctx.call(call, ship.job())


@app.job("push", queue="a", retry=Retry(max_attempts=1))
async def push(product: str, price: int) -> None:
    if "shop" in down:
        raise ConnectionError("the shop does not answer")
    prices[product] = price


def change(product, price, **options):
    return {"job": push.job(product, price), "unique_key": product, "on_conflict": "replace"} | options


async def enqueue(h, job, **options):
    job_id = await h.enqueue(job, **options)
    await h.advance(1)
    return job_id


@pytest.fixture(autouse=True)
def outage(monkeypatch):
    for each in (charged, refunded, prices):
        each.clear()
    down.update(("bank", "shop"))
    for module in ("cancelling", "bulk_run"):
        monkeypatch.setattr(f"tidelog.client.lists.{module}.MAX_PAGE", 4)


@pytest.fixture
async def h():
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=QUEUES)) as harness:
        yield harness


async def in_calls(action, **options):
    results = [await action(**options)]
    while results[-1].after is not None:
        results.append(await action(after=results[-1].after, **options))
        assert len(results) < 100
    return {name: sum(getattr(each, name) for each in results) for name in ("done", "changed", "spared")}


@pytest.mark.parametrize("seed", range(20))
async def test_repeated_repairs_refund_every_charge_and_leave_the_newest_prices(h, seed):
    choose, newest = random.Random(seed), {}
    for number in range(30):
        if choose.random() < 0.3:
            await enqueue(h, order.job(number, gives_up=choose.random() < 0.3))
            continue
        product = choose.choice("uvwxyz")
        newest[product] = number
        (down.discard if choose.random() < 0.2 else down.add)("shop")
        parents = [await enqueue(h, push.job("parent", 0), queue="c")] if choose.random() < 0.3 else []
        await enqueue(h, **change(product, number, parents=parents))
    down.discard("shop")
    jobs = h.client.jobs(tags=[{"customer": "42"}])
    for name in ("cancel", "cancel", "requeue", "revive", "requeue", "revive"):
        action, options = getattr(jobs, name), {}
        if name == "requeue":
            options["oldest_first"] = choose.random() < 0.5
        if choose.random() < 0.5:
            options["snapshot"] = (await action(dry_run=True, **options)).snapshot
        await in_calls(action, limit=choose.choice([None, 1, 3]), **options)
        await h.advance(choose.choice([0, 1, 6]))
    down.clear()
    await h.advance(30)
    assert sorted(refunded) == charged
    cancelled = {h.job(event.job_id).wire_name for event in h.transitions() if event.TYPE == "cancelled"}
    assert cancelled <= {"order", "ship", "push"}
    assert {product: prices[product] for product in newest} == newest


@pytest.mark.parametrize("limit", [None, 1])
async def test_a_cancel_counts_undos_and_their_children_and_takes_the_other_jobs(h, limit):
    for number in range(4):
        await enqueue(h, order.job(number, gives_up=True))
    other = await enqueue(h, ship.job())
    jobs = h.client.jobs(queue="b")
    tried = await jobs.cancel(dry_run=True)
    assert (tried.matched, tried.spared) == (1, 2)
    done = await in_calls(jobs.cancel, snapshot=tried.snapshot, limit=limit)
    assert done == {"done": 1, "changed": 0, "spared": 2}
    assert await in_calls(h.client.jobs(queue="c").cancel) == {"done": 0, "changed": 0, "spared": 4}
    assert [job.job_id for job in h.jobs(state="Cancelled")] == [other]


async def test_a_cancel_in_calls_counts_each_saga_and_its_child_once(h):
    for number in range(5):
        await enqueue(h, order.job(number))
    done = await in_calls(h.client.jobs().cancel, limit=2)
    assert (done["done"], done["changed"]) == (10, 0)


async def test_a_cancel_in_calls_gets_past_a_saga_whose_undo_it_cannot_recognise(h, monkeypatch):
    """A database role may lack the right to read the callers of jobs."""
    monkeypatch.setattr(await h.client.reads.showing(Writes.NONE), "having", AsyncMock(return_value=set()))
    await enqueue(h, order.job(0, gives_up=True))
    assert (await in_calls(h.client.jobs().cancel, limit=1))["done"] == 2


async def test_an_undo_is_stopped_by_its_id_and_a_call_that_is_only_named_like_one_by_a_filter(h):
    saga = await enqueue(h, order.job(0, gives_up=True))
    await enqueue(h, order.job(2, call="undo:ship"))
    assert (await h.client.jobs(wire_name="ship").cancel()).done == 1
    await h.cancel(h.jobs(wire_name="transfer")[0].job_id)
    await h.advance(1)
    assert h.job(saga).state == "DeadLettered"


async def test_a_cancel_spares_the_undo_of_a_dead_letter(h):
    saga = await enqueue(h, order.job(1, gives_up=True))
    await h.cancel(h.jobs(wire_name="transfer")[0].job_id)
    await h.advance(1)
    assert [job.wire_name for job in h.jobs(state="DeadLettered")] == ["order", "refund"]
    assert not h.job(saga).cancel_requested
    result = await h.client.jobs(queue="b", states=["DeadLettered"]).cancel()
    assert (result.done, result.spared) == (0, 1)


def test_only_the_older_changes_of_a_debounce_are_spared_and_an_id_requeues_them():
    with SyncHarness(app, worker=WorkerSettings(queues=QUEUES)) as h:
        ids = []
        for options in (
            change("locked", 1, on_conflict="reject"),
            change("elsewhere", 1, unique_key="hat", queue="b"),
            change("hat", 1, on_conflict="replace_half_done"),
            change("hat", 2),
        ):
            ids.append(h.enqueue(options.pop("job"), **options))
            h.advance(1)
        down.clear()
        h.enqueue(push.job("hat", 3), unique_key="hat")
        h.enqueue(push.job("locked", 2), unique_key="locked")
        h.advance(1)
        tried = h.client.jobs().requeue(dry_run=True)
        assert (tried.matched, tried.spared) == (2, 2)
        assert [h.client.jobs().requeue(limit=1).done for _ in range(3)] == [1, 1, 0]
        h.advance(1)
        assert prices == {"hat": 3, "locked": 1, "elsewhere": 1}
        h.requeue(ids[2])
        h.advance(1)
        assert prices["hat"] == 1


async def test_without_undos_the_cursor_of_a_cancel_has_no_suffix(h):
    """The previous release writes and reads this format, and may serve the next call."""
    await h.enqueue_many([ship.job() for _ in range(3)])
    after = (await h.client.jobs(states=["Scheduled"]).cancel(limit=1)).after
    assert read_cursor(
        after[1:], JobFilter(states=("Scheduled",)), (str, bool, int, int, str, int, bool, bool)
    )
    assert (await h.client.jobs(states=["Scheduled"]).cancel(after=after)).done == 2


@pytest.mark.parametrize("name", ["requeue", "cancel"])
async def test_with_a_small_limit_spared_jobs_are_still_read_in_whole_pages(h, name, monkeypatch):
    wanted = await enqueue(h, push.job("other", 0) if name == "requeue" else transfer.job(-1))
    if name == "cancel":
        await h.pause_job(wanted)  # so that its due time stays the earliest
        await h.advance(10)
    for number in range(24):
        await enqueue(
            h, **change("hat", number) if name == "requeue" else {"job": order.job(0, gives_up=True)}
        )
    down.discard("shop")
    await enqueue(h, **change("hat", 24))
    model = await h.client.reads.showing(Writes.NONE)
    monkeypatch.setattr(model, "page", page := AsyncMock(wraps=model.page))
    result = await getattr(h.client.jobs(queue=h.job(wanted).queue), name)(limit=1)
    assert result.done == 1
    assert page.await_count < 24
