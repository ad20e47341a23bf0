"""`ctx.on_cancel`: each rule and each limit of docs/how-to/undo.md."""

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta

import pytest
from pydantic import SecretStr

from tidelog import (
    App,
    CallFailed,
    CancelJob,
    GiveUp,
    InvalidCommand,
    JobContext,
    NotCancellable,
    NotPurgeable,
    NotRequeueable,
    Retry,
    Snooze,
    StrictContext,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness
from tidelog_events.commands import Cancel, CancelledOutcome, Claim, Failure, RecordStep, Report, Success

BOOKED = ["+flight", "+hotel"]
UNDONE = [*BOOKED, "-hotel", "-flight"]
KEYS = Encryption(Keys({"k": bytes(32)}, current="k"))


class Agency:
    """Each effect takes two seconds, even if it is interrupted. Those in `down` fail."""

    def __init__(self, *, replay=False, **options):
        self.effects, self.down, self.runs = [], set(), 0
        self.app = App(**options)
        self.act = self.app.job("act", queue="partners")(self.do)
        self.trip = self.app.job("trip", retry=Retry(1))(self._trip)
        self.holiday = self.app.job("holiday", queue="top")(self._holiday)
        self.h = Harness(self.app, partitions=3, replay=replay)

    async def do(self, what: str) -> str:
        try:
            await asyncio.sleep(2)
        except asyncio.CancelledError:
            await asyncio.sleep(2)
        if what in self.down:
            raise GiveUp("down")
        self.effects.append(what.strip())
        return "receipt" * 9_000 * what.startswith("-")

    async def book(self, ctx):
        await ctx.on_cancel("flight", self.act.job("-flight"))
        await ctx.step("flight", self.do, "+flight")
        await ctx.on_cancel("hotel", self.act.job("-hotel"))
        await ctx.call("hotel", self.act.job("+hotel"))

    async def body(self, ctx):
        await self.book(ctx)
        await ctx.wait_for("paid", timeout=1_000)

    async def _trip(self, ctx: StrictContext) -> None:
        self.runs += 1
        await self.body(ctx)

    async def _holiday(self, ctx: StrictContext, timeout: int | None = None, catches: bool = True) -> None:
        await ctx.on_cancel("pay", self.act.job("-pay"))
        try:
            await ctx.call("trip", self.trip.job(), key="trip", timeout=timeout)
        except CallFailed:
            if not catches:
                raise
            await ctx.step("train", self.do, "+train")
        await ctx.sleep("rest", 20)

    async def start(self, job=None, seconds=10, **options):
        job_id = await self.h.enqueue(job or self.trip.job(), **options)
        await self.h.advance(seconds)
        return job_id

    async def dead_letter(self, job=None, **options):
        self.down.add("+hotel")
        job_id = await self.start(job, **options)
        await self.expect(job_id, "DeadLettered", ["+flight"])
        self.down.clear()
        return job_id

    async def expect(self, job_id, state="Cancelled", effects=UNDONE, cause=""):
        await self.h.advance(100)
        job = self.h.job(job_id)
        assert (job.state, self.effects) == (state, effects), job.terminal_cause
        assert cause in (job.terminal_cause or "")


@pytest.fixture
async def a(request, monkeypatch):
    options = getattr(request, "param", {})
    if "encryption" in options:
        monkeypatch.setenv("TIDELOG_LARGE_VALUES", "postgres")
    agency = Agency(**options)
    async with agency.h:
        yield agency


def with_options(*options):
    return pytest.mark.parametrize("a", options, indirect=True)


async def test_a_job_that_has_not_started_is_cancelled_at_once(a):
    job_id = await a.start(delay=50)
    assert await a.h.cancel(job_id) == "CancelledImmediately"
    await a.expect(job_id, effects=[])


@with_options({}, {"replay": True}, {"encryption": KEYS})
async def test_a_waiting_job_undoes_newest_first_without_its_handler(a):
    job_id = await a.start()
    runs = a.runs
    assert await a.h.cancel(job_id, actor="ann") == "CancellationRequested"
    for _ in range(3):
        assert a.h.job(job_id).cancel_requested
        assert await a.h.cancel(job_id, actor="bob") == "CancellationRequested"
        assert await a.h.signal_job(job_id, "paid") == "NotWaiting"
        await a.h.advance(1)
    await a.expect(job_id, cause="ann")
    assert a.runs == runs
    names = [step.name for step in await a.h.steps(job_id) if step.kind != "Call"]
    assert names[2:] == ["on-cancel:hotel", "hotel", "cancelled", "undo:hotel", "undo:flight"]
    with pytest.raises(NotCancellable):
        await a.h.cancel(job_id)


@pytest.mark.parametrize(("seconds", "effects"), [(1, ["+flight", "-flight"]), (3, UNDONE)])
async def test_a_running_step_or_child_ends_before_its_undo(a, seconds, effects):
    job_id = await a.start(seconds=seconds)
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=effects)


@pytest.mark.parametrize("end", ["success", "failure", "expiry"])
async def test_only_a_success_keeps_a_cancelled_last_attempt_from_undoing(a, end):
    job_id = await a.start()
    await a.h.signal_job(job_id, "paid")
    [grant] = (await a.h.execute(Claim(worker_id="w", queue="default"))).jobs
    await a.h.cancel(job_id)
    fence = {"job_id": job_id, "attempt": grant.attempt}
    if row := {"success": Success(**fence), "failure": Failure(**fence, error="x", next_due=None)}.get(end):
        await a.h.execute(Report(worker_id="w", outcomes=[row]))
    await a.expect(job_id, *(("Succeeded", BOOKED) if end == "success" else ()))
    with pytest.raises(NotCancellable):
        await a.h.cancel(job_id)


async def test_a_crash_while_it_undoes_does_not_end_a_job_with_one_attempt(a):
    job_id = await a.start()
    await a.h.cancel(job_id)
    assert (await a.h.execute(Claim(worker_id="w", queue="default"))).jobs
    await a.expect(job_id)


@pytest.mark.parametrize("outcome", [Success, CancelledOutcome])
async def test_no_worker_can_end_a_job_without_its_undos(a, outcome):
    job_id = await a.start()
    await a.h.cancel(job_id)
    [grant] = (await a.h.execute(Claim(worker_id="w", queue="default"))).jobs
    await a.h.execute(Report(worker_id="w", outcomes=[outcome(job_id=job_id, attempt=grant.attempt)]))
    await a.expect(job_id, "Quarantined", BOOKED, "does not run undos")
    await a.h.requeue(job_id)
    await a.expect(job_id)


@pytest.mark.parametrize("where", ["handler", "step", "branch", "group"])
async def test_a_handler_cancels_its_own_job(a, where):
    async def refuse():
        raise CancelJob("sold out")

    async def body(ctx):
        await a.book(ctx)
        if where == "step":
            with suppress(Exception):
                await ctx.step("car", refuse)
        elif where == "group":
            raise ExceptionGroup("several", [ValueError(), CancelJob("sold out")])
        else:
            await (refuse() if where == "handler" else ctx.gather(refuse(), ctx.sleep("z", 900)))

    a.body = body
    await a.expect(await a.start(), cause="tidelog.CancelJob: sold out")


@pytest.mark.parametrize("interruption", ["suspension", "timeout"])
async def test_an_interrupted_branch_does_not_cancel_its_job(interruption):
    a = Agency()

    async def branch(ctx):
        try:
            await ctx.step("slow", asyncio.sleep, 9 * (interruption == "timeout" and ctx.attempt == 1))
            await ctx.sleep("z", 1)
        except asyncio.CancelledError:
            raise CancelJob("it has lost") from None

    @a.app.job("racing", timeout=5)
    async def racing(ctx: StrictContext) -> None:
        await ctx.race("r", work=branch(ctx), limit=ctx.sleep("limit", 900))

    async with Harness(a.app) as a.h:
        await a.expect(await a.start(racing.job()), "Succeeded", [])


async def test_a_branch_that_cancels_the_job_interrupts_the_steps_of_the_others(a):
    async def limit(ctx):
        await ctx.sleep("z", 5)
        raise CancelJob

    async def body(ctx):
        await a.book(ctx)
        await ctx.race("r", work=ctx.step("ship", asyncio.sleep, 900), limit=limit(ctx))

    a.body = body
    await a.expect(await a.start())


@pytest.mark.parametrize("case", ["after a snooze", "group of a step", "group of a branch"])
async def test_nothing_hides_a_cancellation_from_the_other_branches(a, case):
    class NoReasons(CancelJob):
        def __len__(self):
            return 0

    async def check():
        await asyncio.sleep(5)
        if case != "group of a branch":
            raise ExceptionGroup("", [NoReasons()]) if case == "group of a step" else CancelJob

    async def checking(ctx):
        await ctx.step("check", check)
        raise ExceptionGroup("", [NoReasons()])

    async def poll():
        if case == "after a snooze":
            raise Snooze(30)

    async def body(ctx):
        await a.book(ctx)
        await ctx.gather(ctx.step("ship", asyncio.sleep, 900), checking(ctx), ctx.step("poll", poll))

    a.body = body
    await a.expect(await a.start())


async def test_a_cancellation_does_not_interrupt_the_loser_of_a_race_again(a):
    async def work():
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(3)
            a.effects.append("unlock")

    async def limit(ctx):
        await ctx.sleep("z", 6)
        raise CancelJob

    async def body(ctx):
        await a.book(ctx)
        await ctx.gather(ctx.race("r", work=ctx.step("work", work), late=ctx.sleep("late", 5)), limit(ctx))

    a.body = body
    await a.expect(await a.start(), effects=[*BOOKED, "unlock", *UNDONE[2:]])


async def test_plain_handlers_undo_and_cancel():
    a = Agency()

    @a.app.job("plain")
    def plain(ctx: StrictContext, books: bool) -> None:
        if books:
            ctx.on_cancel_blocking("car", a.act.job("-car"))
        raise CancelJob

    async with Harness(a.app, raise_failures=True) as a.h:
        await a.expect(await a.start(plain.job(False)), effects=[], cause="tidelog.CancelJob")
        await a.expect(await a.start(plain.job(True)), effects=["-car"])


@pytest.mark.parametrize(("seconds", "effects"), [(1, ["+flight", *UNDONE[2:]]), (3, UNDONE), (20, UNDONE)])
async def test_a_deadline_starts_the_undos_and_then_no_longer_applies(a, seconds, effects):
    await a.expect(await a.start(expires_in=seconds), effects=effects, cause="deadline-passed")


async def test_a_deadline_starts_the_undos_of_a_dead_letter(a):
    async def body(ctx):
        await a.book(ctx)
        raise GiveUp("the bank does not answer")

    a.body = body
    job_id = await a.start(expires_in=3_600)
    await a.h.advance(3_000)
    assert a.h.job(job_id).state == "DeadLettered"
    await a.h.advance(600)
    await a.expect(job_id, cause="deadline-passed")


async def test_a_deadline_that_passes_meanwhile_does_not_end_the_undos(a):
    job_id = await a.start(expires_in=11)
    await a.h.cancel(job_id)
    await a.expect(job_id, cause="operator-cancel")


async def test_a_paused_job_is_resumed_but_a_paused_queue_delays_it(a):
    job_id = await a.start()
    await a.h.pause_job(job_id)
    await a.h.pause_queue("default")
    await a.h.cancel(job_id)
    await a.h.advance(2_000)
    await a.expect(job_id, "Scheduled", BOOKED)
    await a.h.resume_queue("default")
    await a.expect(job_id)
    assert "paid" not in [step.name for step in await a.h.steps(job_id)]


@pytest.mark.parametrize("later", [[], ["-taxi"]])
async def test_undos_before_a_point_of_no_return_never_run(a, later):
    async def body(ctx):
        await a.book(ctx)
        await ctx.on_cancel("departed", None)
        for each in later:
            await ctx.on_cancel(each, a.act.job(each))
        await ctx.sleep("z", 900)

    a.body = body
    job_id = await a.start(expires_in=20)
    await a.expect(job_id, "Cancelled" if later else "DeadLettered", BOOKED + later)


async def test_a_cancellation_that_comes_just_before_a_point_of_no_return_undoes(a):
    execute = a.h.client.execute

    async def overtaken(command, **options):
        if isinstance(command, RecordStep) and "no_return" in command.marks:
            both = [Cancel(job_id=command.job_id), command]
            return (await a.h.client.execute_in_order(both, 10))[1]
        return await execute(command, **options)

    async def body(ctx):
        await a.book(ctx)
        await ctx.on_cancel("departed", None)
        await ctx.sleep("z", 900)

    a.body, a.h.client.execute = body, overtaken
    await a.expect(await a.start(), cause="operator-cancel")


async def test_a_deploy_cannot_put_a_point_of_no_return_into_the_past(shop):
    async def first(ctx: StrictContext) -> None:
        await ctx.on_cancel("charge", shop.child.job("refund"))
        await ctx.sleep("z", 5)

    async def second(ctx: StrictContext) -> None:
        await ctx.on_cancel("begun", None)
        await first(ctx)

    h = await shop.start(first)
    shop.deploy(second, 2)
    job = await shop.finish()
    assert "ctx.first_version" in job.terminal_cause
    await h.cancel(job.job_id)
    assert ((await shop.finish()).state, shop.effects) == ("Cancelled", ["refund"])


async def test_a_retried_step_does_not_put_a_point_of_no_return_into_the_past(a):
    async def body(ctx):
        with suppress(GiveUp):
            await ctx.step("capture", a.do, "capture")
            await ctx.on_cancel("captured", None)
        await a.book(ctx)

    a.body, a.down = body, {"capture"}
    job_id = await a.dead_letter()
    await a.h.requeue(job_id, retry_failed=True)
    await a.expect(job_id, "DeadLettered", ["+flight", "capture"], "'on-cancel:flight'")
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+flight", "capture", *UNDONE[2:]])


@pytest.mark.parametrize("has_undo", [True, False])
async def test_a_retried_step_records_no_undo_that_would_outlive_a_point_of_no_return(a, has_undo):
    async def body(ctx):
        with suppress(GiveUp):
            await ctx.step("card", a.do, "card")
            if ctx.job_id not in on_old_path:
                await ctx.on_cancel("charge", a.act.job("-charge") if has_undo else None)
        await ctx.on_cancel("shipping", None)
        await ctx.step("ship", a.do, "ship")

    a.body, a.down, on_old_path = body, {"card", "ship"}, set()
    await a.expect(job_id := await a.start(), "DeadLettered", [])
    a.down = set()
    await a.h.requeue(job_id, retry_failed=True)
    if has_undo:
        await a.expect(job_id, "DeadLettered", ["card"], "'on-cancel:shipping'")
        with pytest.raises(NotRequeueable, match="point of no return"):
            await a.h.requeue(job_id, fresh=True)
        on_old_path.add(job_id)
        await a.h.requeue(job_id)
    await a.expect(job_id, "Succeeded", ["card", "ship"])


async def test_the_advice_does_not_lead_back_to_a_fallback_that_a_retry_has_made_needless(shop):
    async def pay(ctx: StrictContext) -> None:
        try:
            await ctx.step("card", shop.do, "card")
        except GiveUp:
            await ctx.on_cancel("invoice", shop.child.job("void"))
            await ctx.step("invoice", shop.do, "invoice")
        await ctx.on_cancel("shipping", None)

    shop.broken = {"card", "invoice"}
    await shop.run(pay, retry=Retry(1))
    shop.broken = set()
    assert "`removed_steps`" in (await shop.requeue(retry_failed=True)).terminal_cause
    shop.broken = {"card", "invoice"}  # neither may run again
    shop.deploy(pay, removed_steps=["on-cancel:invoice"])
    assert (await shop.requeue()).state == "Succeeded"


async def test_dependents_and_the_order_key_wait_for_the_undos(a):
    job_id = await a.start(order_key="k")
    await a.h.enqueue(a.act.job("next"), queue="default", order_key="k")
    for queue in ("default", "partners", "top"):
        await a.h.enqueue(a.act.job("next"), queue=queue, parents=[job_id], mode="OnAnyTerminal")
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=UNDONE + ["next"] * 4)


async def test_a_replacing_job_waits_for_the_undos_of_the_replaced_one(a):
    job_id = await a.start(unique_key="k")
    await a.h.enqueue(a.act.job("new"), queue="default", unique_key="k", on_conflict="replace")
    await a.expect(job_id, "Scheduled", BOOKED)
    new = await a.start(
        a.act.job("newer"), queue="default", unique_key="k", on_conflict="replace_half_done", delay=1
    )
    await a.expect(job_id, effects=[*BOOKED, "-hotel", "-flight", "newer"], cause=f"replaced-by:{new}")


# Dead letters


@pytest.mark.parametrize("repair", ["requeue", "cancel"])
async def test_a_dead_letter_outlasts_its_retention_and_goes_forward_or_back(a, repair):
    job_id = await a.dead_letter()
    await a.h.advance(timedelta(days=60))
    with pytest.raises(NotPurgeable, match="Cancel it to run them"):
        await a.h.purge(job_id)
    await a.h.signal_job(job_id, "paid")
    await getattr(a.h, repair)(job_id)
    await a.expect(
        job_id, *(("Succeeded", BOOKED) if repair == "requeue" else ("Cancelled", ["+flight", *UNDONE[2:]]))
    )
    await a.h.advance(timedelta(days=2))
    assert not a.h.jobs()


async def test_a_dead_letter_is_rerun_only_after_its_undos(a):
    job_id = await a.dead_letter()
    with pytest.raises(InvalidCommand, match="undos have not run"):
        await a.h.client.rerun(job_id)
    await a.h.client.jobs(wire_name="trip", states=["DeadLettered"]).rerun()
    await a.h.cancel(job_id)
    await a.h.advance(10)
    await a.h.client.rerun(job_id)
    await a.expect(job_id, effects=["+flight", *UNDONE[2:], *BOOKED])


async def test_an_undo_whose_output_cannot_be_stored_has_succeeded():
    a = Agency()

    @a.app.job("refund")
    async def refund():
        a.effects.append("refund")
        return object()

    async def body(ctx):
        await a.book(ctx)
        await ctx.on_cancel("pay", refund.job())
        raise CancelJob

    a.body = body
    async with Harness(a.app) as a.h:
        await a.expect(await a.start(), effects=[*BOOKED, "refund", *UNDONE[2:]], cause="tidelog.CancelJob")


async def test_a_requeue_may_drop_steps_but_no_undo(a):
    job_id = await a.dead_letter()
    for option in ({"fresh": True}, {"from_step": "flight"}, {"from_step": "on-cancel:hotel"}):
        with pytest.raises(NotRequeueable, match="would lose the record of an undo"):
            await a.h.requeue(job_id, **option)
    await a.h.requeue(job_id, from_step="hotel")
    await a.expect(job_id, "Scheduled", BOOKED)


async def test_a_dead_letter_undoes_before_a_waiting_job_with_its_key_starts(a):
    job_id = await a.dead_letter(unique_key="k")
    newer = await a.h.enqueue(a.act.job("new"), queue="default", unique_key="k", delay=1)
    with pytest.raises(NotRequeueable):
        await a.h.requeue(job_id)
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+flight", *UNDONE[2:], "new"])
    assert (await a.h.get(newer)).state == "Succeeded"


async def test_a_newer_job_that_is_retried_is_not_replaced_by_the_undos_of_an_older_one(a):
    @a.app.job("flaky", retry=Retry(2, delays=[0]))
    async def flaky(ctx: JobContext) -> None:
        await asyncio.sleep(2)
        assert ctx.attempt > 1

    async with Harness(a.app) as a.h:
        job_id = await a.dead_letter(unique_key="k")
        newer = await a.h.enqueue(flaky.job(), unique_key="k")
        await a.h.advance(1)
        await a.h.cancel(job_id)
        await a.expect(job_id, effects=["+flight", *UNDONE[2:]])
        assert (await a.h.get(newer)).state == "Succeeded"


async def test_a_skipped_dead_letter_undoes_at_the_end_of_its_line(a):
    job_id = await a.dead_letter(order_key="k")
    await a.h.enqueue(a.act.job("next"), queue="default", order_key="k", delay=20)
    await a.h.skip(job_id)
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+flight", "next", *UNDONE[2:]])


@pytest.mark.parametrize("repair", ["requeue", "retry_failed", "cancel", "child first", "purged child"])
async def test_a_failed_undo_stops_the_earlier_ones_until_it_is_repaired(a, repair):
    a.down.add("-hotel")
    job_id = await a.start()
    await a.h.cancel(job_id, actor="ann")
    await a.expect(job_id, "DeadLettered", BOOKED, "'undo:hotel'")
    a.down.clear()
    with pytest.raises(NotRequeueable):
        await a.h.requeue(job_id, from_step="undo:hotel")
    if "child" in repair:
        await (a.h.requeue if repair == "child first" else a.h.purge)((await a.h.steps(job_id))[-1].child_id)
        await a.h.advance(10)
    await (
        a.h.cancel(job_id)
        if repair == "cancel"
        else a.h.requeue(job_id, retry_failed=repair == "retry_failed")
    )
    await a.expect(job_id, cause="ann")


@with_options({"encryption": KEYS})
async def test_a_job_with_an_erased_key_stays_until_its_undos_are_dropped(a, caplog):
    job_id = await a.start(data_key="ann")
    await a.h.client.erase("ann")
    await a.h.cancel(job_id)
    await a.h.advance(timedelta(days=60))
    await a.expect(job_id, "Quarantined", BOOKED, "erased")
    await a.h.purge(job_id, drop_undos=True)
    assert not a.h.jobs()
    assert "these undos never run: ['hotel', 'flight']" in caplog.text


# Callers and races


async def test_a_child_undoes_before_its_caller(a):
    job_id = await a.start(a.holiday.job())
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=[*UNDONE, "-pay"])
    assert a.h.job("default/trip").terminal_cause == f"caller-ended:{job_id}"


async def test_a_caller_leaves_a_succeeded_child_alone(a):
    job_id = await a.start(a.holiday.job())
    await a.h.signal_job("default/trip", "paid")
    await a.h.advance(1)
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=[*BOOKED, "-pay"])


@with_options({}, {"encryption": KEYS})
async def test_a_dead_lettered_child_undoes_before_its_caller(a):
    job_id = await a.dead_letter(a.holiday.job(catches=False))
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+flight", *UNDONE[2:], "-pay"])
    assert not a.h.jobs(state="DeadLettered")
    assert a.h.job("default/trip").terminal_cause == f"caller-ended:{job_id}"


async def test_a_caller_waits_for_the_failed_undo_of_a_dead_lettered_child(a):
    job_id = await a.dead_letter(a.holiday.job(catches=False))
    a.down.add("-hotel")
    await a.h.cancel(job_id)
    await a.expect(job_id, "Scheduled", ["+flight"])
    a.down.clear()
    await a.h.requeue("default/trip")
    await a.expect(job_id, effects=["+flight", *UNDONE[2:], "-pay"])


@pytest.mark.parametrize("queue", ["default", "partners"])
@pytest.mark.parametrize("child", ["dead", "purged", "requeued", "running", "running to fail", "key taken"])
async def test_a_failed_child_never_works_after_its_undo(a, queue, child):
    async def body(ctx):
        await ctx.on_cancel("pay", a.act.job("-pay"))
        with suppress(CallFailed):
            await ctx.call("pay", a.act.job("+pay"), queue=queue, key="pay", unique_key="pay")
        await ctx.sleep("rest", 1_000)

    a.body, a.down, child_id = body, {"+pay"}, f"{queue}/pay"
    job_id = await a.start()
    if child != "running to fail":
        a.down.clear()
    if child == "purged":
        await a.h.purge(child_id)
    elif child == "key taken":
        await a.h.enqueue(a.act.job("other"), queue=queue, unique_key="pay", delay=1_000)
    elif child != "dead":
        await a.h.requeue(child_id)
        await (a.h.pause_job(child_id) if child == "requeued" else a.h.advance(1))
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+pay"] * (child == "running") + ["-pay"])
    states = {"purged": [], "running": ["Succeeded"]}.get(child, ["Cancelled"])
    children, undo = [job for job in a.h.jobs() if job.job_id == child_id], (await a.h.steps(job_id))[-2]
    assert [job.state for job in children] == states
    assert all(job.terminal_at <= undo.at for job in children)


async def test_a_failed_child_is_cancelled_through_a_job_without_undos(a):
    async def body(ctx):
        await ctx.step("flight", a.do, "+flight")
        await ctx.call("hotel", a.act.job("+hotel"))

    a.body = body
    job_id = await a.dead_letter(a.holiday.job(catches=False))
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+flight", "-pay"])
    assert not a.h.jobs(state="DeadLettered")


async def test_a_point_of_no_return_keeps_the_earlier_failed_children(a):
    async def body(ctx):
        for name in ("early", "late"):
            await ctx.on_cancel(f"before-{name}", None)
            await ctx.on_cancel(name, a.act.job(f"-{name}"))
            with suppress(CallFailed):
                await ctx.call(name, a.act.job("+mail"), key=name)
        raise CancelJob

    a.body, a.down = body, {"+mail"}
    await a.expect(await a.start(), effects=["-late"])
    assert [a.h.job(f"partners/{key}").state for key in ("early", "late")] == ["DeadLettered", "Cancelled"]


@pytest.mark.slow
async def test_a_job_without_room_to_wait_still_cancels_its_failed_children(a):
    async def body(ctx):
        await ctx.on_cancel("mails", a.act.job("-mails"))
        with suppress(CallFailed):
            await ctx.gather(*(ctx.call(str(n), a.act.job("+mail")) for n in range(280)))
        raise CancelJob

    a.body, a.down = body, {"+mail"}
    job_id = await a.start(seconds=600)
    await a.expect(job_id, effects=["-mails"])
    assert len(a.h.jobs(wire_name="act", state="Cancelled")) == 280
    assert 0 < sum(step.name.startswith("call#2:") for step in await a.h.steps(job_id)) < 280


@pytest.mark.parametrize("is_repaired", [True, False])
async def test_the_fallback_after_a_timeout_waits_even_for_an_undo_that_fails(a, is_repaired):
    a.down.add("-hotel")
    job_id = await a.start(a.holiday.job(20))
    await a.expect(job_id, "Scheduled", BOOKED)
    a.down.clear()
    await (a.h.requeue("default/trip") if is_repaired else a.h.purge("default/trip", drop_undos=True))
    await a.expect(job_id, "Succeeded", [*(UNDONE if is_repaired else BOOKED), "+train"])


async def test_a_caller_cannot_restart_a_child_that_has_undone(a):
    job_id = await a.start(a.holiday.job(20, catches=False), 50)
    await a.h.requeue(job_id)
    await a.expect(job_id, "DeadLettered", cause="it has undone its work")


@pytest.mark.parametrize("cancels", [True, False])
async def test_a_withdrawal_during_a_child_undoes_after_it_if_the_handler_says_so(a, cancels):
    async def body(ctx):
        await ctx.race("r", booked=a.book(ctx), withdrawn=ctx.sleep("z", 3))
        if cancels:
            raise CancelJob

    a.body = body
    await a.expect(await a.start(), *(() if cancels else ("Succeeded", BOOKED)))


async def test_the_limit_of_a_race_does_not_cut_the_undos_short(a):
    async def saga(ctx):
        await a.book(ctx)
        raise CancelJob

    a.body = lambda ctx: ctx.race("r", saga=saga(ctx), limit=ctx.sleep("z", 5))
    await a.expect(await a.start())


# Values, names and bounds


@with_options({"encryption": KEYS})
async def test_a_large_undo_is_encrypted_and_needs_no_key_of_another_value(a):
    async def body(ctx):
        await ctx.on_cancel("car", a.act.job("-secret car" + " " * 200_000))
        await ctx.call("car", a.act.job("+car"), data_key="bob")
        await ctx.sleep("z", 900)

    a.body = body
    job_id = await a.start(data_key="ann")
    await a.h.client.erase("bob")
    await a.h.cancel(job_id)
    await a.expect(job_id, effects=["+car", "-secret car"])
    assert b"secret car" not in b"".join(a.h.script())


async def test_an_undo_has_the_tags_of_its_recording_and_its_job_runs_no_middleware():
    tenant, entered = ContextVar("tenant", default="nobody"), []

    async def swallow(ctx, call_next):
        entered.append(ctx.wire_name)
        tenant.set("ann")
        with suppress(Exception):
            await call_next()

    a = Agency(middleware=[swallow])
    a.app.on_enqueue(lambda: {"tenant": tenant.get()})
    async with a.h:
        job_id = await a.start()
        entered.clear()
        await a.h.cancel(job_id)
        await a.expect(job_id)
        assert entered == ["act", "act"]
        assert [list(job.tags) for job in a.h.jobs(wire_name="act")] == [[("tenant", "ann")]] * 3


@pytest.mark.parametrize("name", ["cancelled", "undo:hotel", "call#1:undo:hotel", "ended#1:undo:flight"])
async def test_no_name_of_a_signal_keeps_an_undo_from_running(a, name):
    job_id = await a.start()
    await a.h.signal_job(job_id, name)
    await a.h.cancel(job_id)
    await a.expect(job_id)


@pytest.mark.parametrize("filling", ["places", "bytes", "undos"])
@pytest.mark.slow
async def test_a_full_job_still_undoes_however_often_that_fails(a, filling):
    async def body(ctx):
        await a.book(ctx)
        for number in range(1_000):
            if filling == "undos":
                await ctx.on_cancel(f"{number:𝄞>170}", a.act.job("-more"))
            else:
                await ctx.step(str(number), asyncio.sleep, 0, "x" * 500 * (filling == "bytes"))

    a.body = body
    job_id = await a.start()
    await a.expect(job_id, "DeadLettered", BOOKED, "cannot be stored")
    more = ["-more" for step in await a.h.steps(job_id) if "𝄞" in step.name]
    a.down |= {"-more", "-hotel"}
    for _ in range(80):
        await a.h.cancel(job_id)
        await a.expect(job_id, "DeadLettered", BOOKED)
    assert "Requeue the undo's own job" in a.h.job(job_id).terminal_cause
    a.down = {"-flight"}
    for _ in range(2):
        await a.h.requeue((await a.h.steps(job_id))[-1].child_id)
        await a.h.advance(10)
        await a.h.requeue(job_id)
        await a.h.advance(1_000)
        a.down.clear()
    await a.expect(job_id, effects=[*BOOKED, *more, *UNDONE[2:]])


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        (lambda a, ctx: ctx.on_cancel("x", a.act), "needs the result of handler.job(...)"),
        (lambda _, ctx: ctx.on_cancel("x" * 171, None), "a name of 1 to 170 characters"),
        (lambda a, ctx: ctx.on_cancel("x", a.act.job("x" * 65_500)), "cannot be stored"),
        (lambda a, ctx: ctx.on_cancel("x", a.secret.job(SecretStr("pin"))), "encrypt"),
        (lambda a, ctx: ctx.on_cancel("taken", a.act.job("x")), "not of an undo"),
        (lambda _, ctx: ctx.gather(ctx.on_cancel("x", None)), "undos of other branches"),
        (lambda _, ctx: ctx.on_cancel("flight", None), "used twice"),
        (lambda _, ctx: ctx.on_cancel("x", None) and ctx.sleep("z", 1), "never awaited ctx.on_cancel"),
    ],
)
@pytest.mark.filterwarnings(r"ignore:coroutine 'ctx\..* was never awaited")
async def test_an_undo_that_could_not_run_stops_the_job_before_the_work(a, mistake, cause):
    async def body(ctx):
        await mistake(a, ctx)
        await a.book(ctx)

    async def secret(pin: SecretStr) -> None: ...

    a.body, a.secret = body, App(encryption=KEYS).job("secret")(secret)
    job_id = await a.h.enqueue(a.trip.job())
    await a.h.signal_job(job_id, "on-cancel:taken")
    await a.expect(job_id, "DeadLettered", [], cause)


async def test_a_job_that_is_too_deep_to_call_its_undo_does_not_begin(a):
    async def body(ctx):
        await (a.book(ctx) if a.runs == 21 else ctx.call("deeper", a.trip.job()))

    a.body = body
    await a.expect(await a.start(), "DeadLettered", [])
    assert "could not run: calls are nested 20 deep" in a.h.jobs()[-1].terminal_cause
