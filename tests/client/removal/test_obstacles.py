"""What a removal waits for, what it refuses, and what it reports about the jobs of others."""

import asyncio
from contextlib import suppress

import pytest

from tidelog import (
    App,
    GiveUp,
    InvalidCommand,
    JobContext,
    Schedule,
    StrictContext,
    TenantNotRemoved,
    Workflow,
)
from tidelog.testing import Harness, SyncHarness

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
ran = []
bank = {"is_down": False}
ACME = {"concurrency_key": "acme"}


@app.job("mail")
async def mail(to: str) -> None:
    ran.append(to)


@app.job("refund", queue="bank")
async def refund() -> None:
    if bank["is_down"]:
        raise GiveUp("the bank is down")
    ran.append("refund")


@app.job("order")
async def order(ctx: StrictContext) -> None:
    await ctx.on_cancel("charge", refund.job())
    await ctx.sleep("delivery", 86_400)


@app.job("approve-refund")
async def approve_refund(ctx: JobContext, how: str) -> None:
    if how == "enqueue":
        await ctx.client.enqueue(approve_refund.job("follow-up"), delay=10)
    else:
        ctx.follow_up(refund.job(), delay=86_400 if how == "tomorrow" else 10)


@app.job("large-order")
async def large_order(ctx: StrictContext, how: str) -> None:
    await ctx.on_cancel("charge", approve_refund.job(how))
    await ctx.sleep("delivery", 86_400)


@app.job("caller")
async def caller(ctx: StrictContext, key: str) -> None:
    await ctx.call("mail", mail.job("child"), concurrency_key=key, delay=3_600)


@app.job("broken")
async def broken() -> None:
    raise GiveUp("broken")


@app.job("deaf")
async def deaf(ctx: JobContext) -> None:
    for _ in range(30):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(1)
    ctx.follow_up(mail.job("follow-up"))


@app.job("producer")
async def producer(ctx: JobContext) -> None:
    for _ in range(100):
        await ctx.client.enqueue(mail.job("new"), **ACME)
        await asyncio.sleep(0.5)


@app.job("sign-up")
async def sign_up(ctx: JobContext) -> None:
    await ctx.client.enqueue(mail.job("released"), parents=[ctx.job_id], mode="OnAnyTerminal")
    await ctx.client.enqueue(mail.job("shared"), key="shared", concurrency_key="smtp", delay=3_600)
    await asyncio.sleep(50)


@app.job("close-account")
async def close_account(ctx: JobContext) -> str:
    try:
        return (await ctx.client.remove_tenant("acme")).phase
    except TenantNotRemoved as error:
        return error.obstacle


@pytest.fixture
async def h():
    ran.clear()
    bank["is_down"] = False
    async with Harness(app) as harness:
        yield harness


async def refusal(h, **options):
    with pytest.raises(TenantNotRemoved) as refused:
        await h.remove_tenant("acme", **options)
    return refused.value


async def assert_suspended(h):
    await h.enqueue(mail.job("late"), **ACME)
    await h.advance(1)
    assert "late" not in ran


async def test_the_undos_of_a_suspended_tenant_run_but_not_its_backlog(h):
    await h.enqueue(order.job(), **ACME)
    await h.run_due()
    await h.pause_key("*", "acme", actor="billing")
    await h.pause_key("bank", "acme", actor="billing")
    await h.enqueue(mail.job("backlog"), **ACME)
    before = len(h.transitions())
    plan = await h.remove_tenant("acme", dry_run=True)
    assert (plan.jobs, plan.unfinished, plan.controls) == ({"default": 2}, 2, ("*", "bank"))
    assert len(h.transitions()) == before

    phases = []
    result = await h.remove_tenant("acme", actor="ann", on_progress=lambda each: phases.append(each.phase))
    assert (result.cancelled, result.purged, h.jobs(), ran) == (2, 3, [], ["refund"])
    assert list(dict.fromkeys(phases)) == ["plan", "cancel", "undo", "purge", "done"]
    audited = {"key_paused", "key_resumed", "cancel_requested", "purge_requested"}
    assert {event.actor for event in h.transitions()[before:] if event.TYPE in audited} == {"ann"}


async def test_a_misspelt_key_finds_and_changes_nothing(h):
    await h.enqueue(mail.job("ann"), delay=60, **ACME)
    before = h.transitions()
    assert not (await h.remove_tenant("Acme")).is_known
    with pytest.raises(InvalidCommand):
        await h.remove_tenant("")
    assert h.transitions() == before


async def test_a_tenant_that_was_idle_or_removed_is_known_and_hears_what_remains(h):
    await h.call(mail.job("ann"), **ACME)
    await h.advance(2 * 86_400)
    await h.set_key("default", "globex", limit=5)
    await h.remove_tenant("globex")
    for key in ("acme", "globex"):
        result = await h.remove_tenant(key)
        assert (result.found, result.is_known) == (False, True)
        assert "jobs forever" in result.remains[0]
        assert "groups of failures" in " ".join(result.remains)


async def test_two_removals_at_once_both_succeed(h, monkeypatch):
    await h.put_schedule(Schedule("default/digest", "0 8 * * *", mail.job("digest"), **ACME))
    await h.enqueue(order.job(), **ACME)
    await h.run_due()
    request = h.client.command_channel.request

    async def request_in_turns(sent):
        await asyncio.sleep(0)
        return await request(sent)

    monkeypatch.setattr(h.client.command_channel, "request", request_in_turns)
    await asyncio.gather(h.remove_tenant("acme"), h.remove_tenant("acme"))
    assert (h.jobs(), h.schedules(), ran) == ([], [], ["refund"])
    assert not (await h.remove_tenant("acme")).found


@pytest.mark.parametrize("how", ["follow-up", "enqueue"])
async def test_the_jobs_that_an_undo_starts_finish_too(h, how):
    await h.enqueue(large_order.job(how), **ACME)
    await h.enqueue(mail.job("backlog"), delay=5, **ACME)
    await h.run_due()
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], ["refund"])


async def test_a_failed_job_of_an_undo_is_not_purged(h):
    await h.enqueue(large_order.job("enqueue"), **ACME)
    await h.run_due()
    bank["is_down"] = True
    error = await refusal(h)
    assert (error.obstacle, error.ids) == ("failed", (h.jobs(queue="bank")[0].job_id,))
    bank["is_down"] = False
    await h.requeue(error.ids[0])
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], ["refund"])


async def test_the_late_job_of_an_earlier_undo_stops_the_removal_until_it_is_cancelled(h):
    order_id = await h.enqueue(large_order.job("tomorrow"), **ACME)
    await h.run_due()
    await h.cancel(order_id)
    await h.run_due()
    error = await refusal(h)
    assert (error.obstacle, error.ids) == ("undoing", (h.jobs(queue="bank")[0].job_id,))
    assert "`tidelog cancel --tag tidelog.undo-for=acme`" in str(error)
    await h.client.jobs(tags=["tidelog.undo-for=acme"]).cancel()
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], [])


async def test_a_repeated_enqueue_does_not_do_the_work_of_a_removed_job_again(h):
    for _ in range(2):
        await h.enqueue(mail.job("ann"), key="invoice-1", **ACME)
        await h.run_due()
        await h.remove_tenant("acme")
    assert ran == ["ann"]


async def test_a_failed_undo_stops_the_removal_until_it_is_repaired(h):
    order_id = await h.enqueue(order.job(), **ACME)
    await h.run_due()
    bank["is_down"] = True
    error = await refusal(h)
    assert (error.obstacle, error.ids) == ("failed", (order_id,))
    await assert_suspended(h)
    bank["is_down"] = False
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], ["refund"])


async def test_an_undo_in_a_paused_queue_is_named_and_the_key_is_suspended_again(h):
    order_id = await h.enqueue(order.job(), **ACME)
    await h.run_due()
    await h.pause_queue("bank")
    error = await refusal(h, timeout=5)
    assert (error.obstacle, error.ids) == ("undoing", (h.jobs(queue="bank")[0].job_id, order_id))
    assert "stays suspended" in error.__notes__[0]
    await assert_suspended(h)
    await h.resume_queue("bank")
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], ["refund"])


async def test_undos_wait_for_a_handler_that_ignores_the_cancel_so_its_follow_up_never_starts(h):
    await h.enqueue(order.job(), **ACME)
    deaf_id = await h.enqueue(deaf.job(), **ACME)
    await h.run_due()
    error = await refusal(h, timeout=2)
    assert (error.obstacle, error.ids, ran) == ("running", (deaf_id,), [])
    await h.remove_tenant("acme")
    assert (h.jobs(), ran) == ([], ["refund"])


async def test_an_application_that_still_enqueues_is_reported(h):
    await h.enqueue(mail.job("ann"), delay=60, **ACME)
    await h.enqueue(producer.job())
    assert (await refusal(h)).obstacle == "arriving"
    await assert_suspended(h)
    assert ran == []


async def test_a_schedule_that_code_declares_is_refused_before_anything_changes():
    declaring = App(name="shop")
    digest = declaring.job("digest")(lambda: None)
    declaring.schedule("default/digest", "0 8 * * *", digest.job(), **ACME)
    async with Harness(declaring) as h:
        await h.run_due()
        before = h.transitions()
        error = await refusal(h)
        assert (error.obstacle, error.ids, h.transitions()) == ("declared", ("default/digest",), before)


@pytest.mark.parametrize("tie", ["dependent", "batch", "caller"])
async def test_a_job_of_another_tenant_that_would_fail_stops_the_removal_before_it_begins(h, tie):
    other = {"concurrency_key": "globex", "key": "other"}
    if tie == "dependent":
        await h.enqueue(
            mail.job("bob"), parents=[await h.enqueue(mail.job("ann"), delay=60, **ACME)], **other
        )
    elif tie == "batch":
        async with h.batch(mail.job("bob"), **other) as batch:
            await batch.enqueue(mail.job("ann"), delay=60, **ACME)
    else:
        await h.enqueue(caller.job("acme"), **other)
    await h.run_due()
    before = h.transitions()
    error = await refusal(h)
    assert (error.obstacle, error.ids, h.transitions()) == ("needed", ("default/other",), before)
    await h.advance(3_600)
    assert (await h.remove_tenant("acme")).purged == 1
    assert [job.state for job in h.jobs()] == ["Succeeded"]


async def test_the_jobs_of_others_that_notice_the_removal_are_named(h):
    waiting = await h.enqueue(mail.job("ann"), delay=60, **ACME)
    dependent = await h.enqueue(mail.job("dependent"), parents=[waiting], mode="OnAnyTerminal")
    await h.enqueue(broken.job(), order_key="printer", **ACME)
    in_line = await h.enqueue(mail.job("in line"), order_key="printer", concurrency_key="globex")
    parent = await h.enqueue(mail.job("parent"), **ACME)
    await h.enqueue(mail.job("reader"), parents=[parent], delay=3_600)
    await h.enqueue(caller.job("smtp"), **ACME)
    await h.run_due()
    [child] = [job.job_id for job in h.jobs() if job.concurrency_key == "smtp"]

    result = await h.remove_tenant("acme")
    assert set(result.released) == {dependent, in_line}
    assert (result.kept, result.cancelled_children) == ((parent,), (child,))
    await h.advance(3_600)
    assert sorted(ran) == ["dependent", "in line", "parent", "reader"]
    assert [job for job in h.jobs() if job.concurrency_key == "acme"] == []


async def test_the_joins_of_its_own_workflow_are_no_obstacle(h):
    flow = Workflow("import")
    parts = [flow.add(f"part-{number}", mail.job("part"), delay=60, **ACME) for number in range(150)]
    flow.add("report", mail.job("report"), after=parts, **ACME)
    await h.start_workflow(flow)
    assert len(h.jobs()) > 151
    assert (await h.remove_tenant("acme")).kept == ()
    await h.advance(60)
    assert ran == []


async def test_what_it_has_started_without_a_key_goes_and_with_another_key_stays(h):
    await h.enqueue(sign_up.job(), **ACME)
    await h.run_due()
    assert (await h.remove_tenant("acme")).other_keys == ("default/shared",)
    assert ([job.job_id for job in h.jobs()], ran) == (["default/shared"], [])
    assert (await h.client.jobs(tags=["tidelog.started-for=acme"]).cancel()).done == 1


def test_a_handler_removes_a_tenant_unless_it_would_cancel_itself():
    with SyncHarness(app) as h:
        assert h.call(close_account.job(), **ACME) == "own-job"
        assert h.call(close_account.job()) == "done"
        assert not h.remove_tenant("acme").found
