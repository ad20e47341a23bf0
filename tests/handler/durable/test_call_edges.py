"""Rare conditions of calls. Each test fails if one condition of the rules is taken out."""

import asyncio
from contextlib import suppress
from functools import partial

from tests.core import playing
from tests.core.test_remote_parents import Partitions
from tests.handler.durable.test_call_repairs import repaired
from tests.handler.durable.test_calls import JOB, Shop, children, shop  # noqa: F401  a fixture
from tests.values.encryption.test_jobs import shop as encrypted_shop

from tidelog import CallFailed, Retry, Signal, Step, StepFailed, StrictContext
from tidelog.core.changelog import awaited_children
from tidelog.core.messages import StartChild
from tidelog.encryption import MemoryKeyStore
from tidelog.testing import Harness
from tidelog_events.commands import Claim, Failure, Report, Unroutable

# ruff: noqa: F811


async def test_the_remembered_key_of_another_job_stays_taken_after_a_requeue(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        await ctx.sleep("until it is purged", 2 * 86_400)
        return await ctx.call("one", shop.child.job(1), key="k")

    async with await shop.start(parent) as h:
        await h.enqueue(shop.child.job(1), key="k")
        await h.advance(2 * 86_400)
        await repaired(h, shop, JOB)
        assert (h.job(JOB).state, shop.ran) == ("DeadLettered", [])


async def test_a_child_that_an_operator_has_cancelled_first_keeps_that_cause(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        await ctx.call("one", slow.job(), key="b")

    @shop.app.job("slow", queue=shop.child.queue)
    async def slow() -> None:
        try:
            await asyncio.sleep(30)
        finally:
            await asyncio.sleep(3)

    async with await shop.start(parent) as h:
        for job_id in (f"{slow.queue}/b", JOB):
            await h.cancel(job_id)
        await h.run_until_idle()
        assert h.job(f"{slow.queue}/b").terminal_cause == "operator-cancel"


async def test_a_quarantined_caller_with_a_deadline_cancels_its_children(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        await ctx.gather(ctx.call("one", shop.child.job(1), delay=60), ctx.sleep("nap", 1))

    async with await shop.start(parent, enqueue={"expires_in": 20}) as h:
        await h.pause_queue("default")
        await h.advance(2)
        await h.resume_queue("default")
        [grant] = (await h.execute(Claim(worker_id="old", queue="default"))).jobs
        outcome = Unroutable(job_id=JOB, attempt=grant.attempt, reason="no handler")
        await h.execute(Report(worker_id="old", outcomes=[outcome]))
        await h.run_until_idle()
        assert (h.job(JOB).state, children(h)[0].state) == ("Quarantined", "Cancelled")


async def test_a_dead_letter_that_never_started_is_due_at_its_requeue() -> None:
    shop = Shop()
    async with await shop.start(lambda: None) as h:
        job_id = await h.enqueue(shop.child.job(1), delay=3_600, signal=Signal("go", timeout=5))
        await h.advance(10)
        await h.requeue(job_id)
        assert h.job(job_id).due_time == h.history(job_id)[-1].at


async def test_a_repair_that_calls_another_job_gets_a_new_child(shop: Shop) -> None:
    shop.broken.add(1)

    @shop.app.job("better", queue=shop.child.queue)
    async def better() -> int:
        return 7

    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1) if shop.broken else better.job())

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert (h.job(JOB).output_value, shop.ran) == (7, [])


async def test_a_repair_may_give_another_key_to_a_child_whose_id_was_taken(shop: Shop) -> None:
    shop.broken.add(0)

    async def parent(ctx: StrictContext) -> list[int]:
        keys = "kk" if shop.broken else "kl"
        return [await ctx.call(str(n), shop.child.job(n), key=key) for n, key in enumerate(keys, 1)]

    async with await shop.start(parent) as h:
        await repaired(h, shop, JOB)
        assert h.job(JOB).output_value == [10, 20]


async def test_a_plain_handler_records_a_caught_failure_before_it_calls(shop: Shop) -> None:
    def parent(ctx: StrictContext) -> int:
        with suppress(StepFailed):
            ctx.step_blocking(Step("card", retry=Retry(1)), lambda: 1 / 0)
        return ctx.call_blocking("voucher", shop.child.job(1))

    async with await shop.start(parent) as h:
        assert [step.name for step in await h.steps(JOB)][:2] == ["failed#1:card", "call#1:voucher"]


async def test_a_child_whose_follow_up_is_refused_has_done_its_work() -> None:
    async def parent(ctx: StrictContext) -> None:
        with suppress(CallFailed):
            await ctx.call("one", "card", queue="unserved", key="b")

    async with await Shop().start(parent) as h:
        await h.execute(Claim(worker_id="w", queue="unserved"))
        failure = Failure(job_id="unserved/b", attempt=1, error="FollowUpRefused: invalid", next_due=None)
        await h.execute(Report(worker_id="w", outcomes=[failure]))
        await h.run_due()
        assert h.job(JOB).state == "DeadLettered"


async def test_a_call_that_loses_its_race_while_it_waits_for_a_key_cancels_its_child(monkeypatch) -> None:
    app, ran, get = encrypted_shop(), [], MemoryKeyStore.get

    async def slow(store, names):
        await asyncio.sleep(2 if "user-1" in names else 0)
        return await get(store, names)

    @app.job("note")
    async def note() -> None:
        ran.append("note")

    @app.job("parent")
    async def parent(ctx: StrictContext) -> str:
        call = ctx.call("one", note.job(), data_key="user-1")
        return (await ctx.race("first", call=call, nap=ctx.sleep("nap", 1)))[0]

    monkeypatch.setattr(MemoryKeyStore, "get", slow)
    async with Harness(app) as h:
        job_id = await h.enqueue(parent.job())
        await h.run_until_idle()
        h.assert_output(job_id, "nap")
        assert ([job.state for job in h.jobs(wire_name="note")], ran) == (["Cancelled"], [])


async def test_the_name_of_who_cancels_a_child_is_not_taken_for_its_error(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        await ctx.call("one", shop.child.job(1), delay=5)

    async with await shop.start(parent) as h:
        await h.cancel(children(h)[0].job_id, actor="OutputTooLarge")
        await h.run_until_idle()
        assert h.job(JOB).terminal_cause.startswith("tidelog.CallFailed")


def calling() -> Partitions:
    """`a/caller` has called `f/child`, and the message is on its way."""
    all_ = Partitions()
    for each in all_.partitions:  # no checkpoint is due
        each.commit = partial(each.commit, now=all_.now)
    all_.enqueue("a/caller")
    all_.do("a/caller", playing.claim("a", "w"))
    call = {"kind": "Call", "name": "call#1:one", "value": {"job_id": "f/child", "wire_name": "work"}}
    all_.do("a/caller", {"type": "record_step", "worker_id": "w", **playing.lease("a/caller"), **call})
    return all_


def test_a_pending_enqueue_has_taken_the_id_of_a_child() -> None:
    all_ = calling()
    all_.enqueue("f/child", "b/parent")
    all_.deliver(StartChild)
    all_.deliver_all()
    steps = all_.of("a/caller").state.jobs["a/caller"].journal.steps
    assert b"another job has its id" in steps["ended#1:one"].value


def test_an_open_call_is_in_the_entry_of_its_caller_at_once() -> None:
    all_ = calling()
    assert [each.child_id for each in awaited_children(all_.of("a/caller").changelog)] == ["f/child"]


def test_a_call_whose_name_has_a_value_is_not_open() -> None:
    all_ = calling()
    all_.do("a/caller", {"type": "signal_job", "job_id": "a/caller", "name": "two"})
    call = {"kind": "Call", "name": "call#1:two", "value": {"job_id": "f/other", "wire_name": "work"}}
    all_.do("a/caller", {"type": "record_step", "worker_id": "w", **playing.lease("a/caller"), **call})
    assert list(all_.of("a/caller").state.jobs["a/caller"].open_calls()) == ["one"]
