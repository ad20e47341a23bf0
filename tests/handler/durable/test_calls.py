"""Jobs that call jobs, with the real worker on virtual time. Repairs are in `test_call_repairs.py`."""

import asyncio
import copy
from contextlib import suppress
from datetime import date
from decimal import Decimal
from hashlib import blake2b

import pytest
from pydantic import BaseModel, Field

from tidelog import App, CallFailed, GiveUp, JobContext, Retry, Signal, Step, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, WorkerSettings

JOB = "default/a"
ONE_SLOT = WorkerSettings(concurrency=1)


class Invoice(BaseModel):
    number: str = Field("none", alias="No")
    day: date
    total: Decimal


class Shop:
    """An application whose job `child` does as it is told. `ran` has its arguments in each attempt."""

    def __init__(self, queue: str = "default", **options) -> None:
        self.app, self.ran, self.broken = App(**options), [], set()

        @self.app.job("child", queue=queue, retry=Retry(max_attempts=2, delays=[1]))
        async def child(n: int, seconds: float = 0) -> int:
            self.ran.append(n)
            await asyncio.sleep(seconds)
            if n in self.broken:
                raise ValueError(f"{n} is broken")
            return n * 10

        self.child = child

    async def start(self, handler, *, enqueue=None, **options) -> Harness:
        """A harness in which `JOB` has run as far as it can now."""
        self.parent = self.app.job("parent")(handler)
        h = Harness(self.app, **options)
        await h.enqueue("parent", key="a", **enqueue or {})
        await h.run_due()
        return h

    def deploy(self, handler, **options) -> None:
        vars(self.parent).update(vars(App().job("parent", **options)(handler)))


@pytest.fixture(params=["default", "elsewhere"])
def shop(request) -> Shop:
    """The child is in the caller's partition, or in another."""
    return Shop(request.param)


def children(h: Harness):
    return sorted(h.jobs(wire_name="child"), key=lambda job: job.enqueue_sequence)


def test_the_queues_of_these_tests_have_different_partitions() -> None:
    from tidelog.settings import DEFAULT_PARTITIONS
    from tidelog_events.identity import partition_of

    assert partition_of("default", DEFAULT_PARTITIONS) != partition_of("elsewhere", DEFAULT_PARTITIONS)


async def test_one_slot_finishes_a_tree_three_deep() -> None:
    app = App()

    @app.job("leaf", queue="elsewhere")
    def leaf(path: str) -> str:
        return path

    @app.job("twig")
    def twig(ctx: StrictContext, path: str) -> list[str]:
        return [ctx.call_blocking(side, leaf.job(path + side)) for side in "ab"]

    @app.job("branch")
    async def branch(ctx: StrictContext, path: str) -> list[list[str]]:
        return [*await ctx.gather(*(ctx.call(side, twig.job(path + side)) for side in "ab"))]

    @app.job("tree")
    async def tree(ctx: StrictContext) -> list[str]:
        branches = await ctx.gather(*(ctx.call(side, branch.job(side)) for side in "ab"))
        return [path for twigs in branches for pair in twigs for path in pair]

    async with Harness(app, worker=ONE_SLOT) as h:
        await h.set_concurrency_limit("default", 1)
        await h.enqueue(tree.job(), key="a")
        await h.run_due()
        assert h.job(JOB).output_value == [a + b + c for a in "ab" for b in "ab" for c in "ab"]
        assert len(h.jobs()) == 15
        assert {job.caller.depth for job in h.jobs(wire_name="leaf")} == {3}


async def test_the_output_has_its_type_and_outlasts_the_child(shop: Shop) -> None:
    invoice, got = Invoice(No="7", day=date(2026, 3, 1), total=Decimal("1.10")), []

    @shop.app.job("bill", queue=shop.child.queue)
    async def bill() -> tuple[Invoice, None]:
        return invoice, None

    async def parent(ctx: StrictContext) -> None:
        first = await ctx.call("invoice", bill.job(), key="bill")
        await ctx.sleep("month", 30 * 86_400)
        got.extend([first, await ctx.call("plain", "child", {"n": 1}, queue=bill.queue)])

    async with await shop.start(parent) as h:
        await h.advance(29 * 86_400)
        assert h.job(f"{bill.queue}/bill") is None
        await h.advance(86_400)
        assert got == [(invoice, None), 10]
        steps = [(step.name, step.kind, step.child_id) for step in await h.steps(JOB)]
        child = f"{bill.queue}/bill"
        assert steps[:2] == [("call#1:invoice", "Call", child), ("invoice", "Output", child)]


@pytest.mark.parametrize("value", [None, {"day": date(2026, 3, 1)}])
async def test_an_output_that_would_arrive_changed_fails_the_child(value) -> None:
    shop = Shop()

    @shop.app.job("wrong")
    async def wrong() -> dict:
        return value

    async def parent(ctx: StrictContext) -> None:
        await ctx.call("wrong", wrong.job(), key="b")

    async with await shop.start(parent) as h:
        assert "would not reach its caller" in h.job("default/b").terminal_cause
        assert h.job(JOB).state == "DeadLettered"


class Approved(BaseModel):
    order: int


class Declined(BaseModel):
    order: int


async def test_so_does_one_that_keeps_the_format_of_a_sink() -> None:
    shop = Shop()

    @shop.app.job("decide", sink="decisions")
    async def decide(is_approved: bool) -> Approved | Declined:
        return Approved(order=1) if is_approved else Declined(order=2)

    async def parent(ctx: StrictContext) -> None:
        shop.ran.append(await ctx.call("first", decide.job(True)))
        shop.ran.append(await ctx.call("second", decide.job(False), key="b"))

    async with await shop.start(parent) as h:
        assert "would not reach its caller" in h.job("default/b").terminal_cause
        assert set(map(type, shop.ran)) == {Approved}


async def test_retries_of_the_caller_start_no_second_child(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        if ctx.attempt in (2, 3, 4):
            raise ConnectionError
        one, _ = await ctx.gather(ctx.call("one", shop.child.job(1, seconds=10)), ctx.sleep("nap", 1))
        return one

    async with await shop.start(parent, enqueue={"retry": Retry(delays=[1])}) as h:
        await h.advance(9)
        assert (len(h.failures), h.job(JOB).wait.kind, h.job(JOB).attempt) == (3, "Call", 5)
        await h.run_until_idle()
        assert (h.job(JOB).output_value, shop.ran) == (10, [1])


async def test_a_child_that_waits_or_retries_does_not_wake_its_caller(shop: Shop) -> None:
    @shop.app.job("slow", queue=shop.child.queue)
    async def slow(ctx: StrictContext) -> str:
        await ctx.sleep("first", 60)
        if ctx.counted_attempt == 1:
            raise ConnectionError
        return await ctx.wait_for("go", str, timeout=3_600)

    async def parent(ctx: StrictContext) -> str:
        return await ctx.call("slow", slow.job(), key="b")

    async with await shop.start(parent) as h:
        await h.advance(600)
        assert (h.job(JOB).state, h.job(JOB).attempt, h.job(JOB).wait.kind) == ("Scheduled", 1, "Call")
        await h.signal_job(f"{slow.queue}/b", "go", "done")
        await h.run_due()
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == ("done", 2)


@pytest.mark.parametrize(
    ("how", "state", "cause"),
    [
        ("raises", "DeadLettered", "ValueError: 1 is broken"),
        ("cancelled", "Cancelled", "ann"),
        ("cancelled while it runs", "Cancelled", "operator-cancel"),
        ("replaced", "Cancelled", "replaced-by:"),
        ("late", "Cancelled", "deadline-passed"),
        ("late at once", "Cancelled", "deadline-passed"),
        ("without its signal", "DeadLettered", "Signal 'go' did not come in time."),
        ("unknown", "Quarantined", "no handler registered"),
        ("key taken", None, "has the unique key 'u'"),
    ],
)
async def test_every_end_of_a_child_reaches_its_caller(shop: Shop, how: str, state, cause: str) -> None:
    queue, errors = shop.child.queue, []
    options = {
        "cancelled": {"delay": 60},
        "replaced": {"delay": 60, "unique_key": "u"},
        "late": {"signal": Signal("go"), "expires_in": 5},
        "late at once": {"deadline": Harness(App()).now},
        "without its signal": {"signal": Signal("go", timeout=5)},
        "key taken": {"unique_key": "u"},
    }.get(how, {})
    shop.broken.add(1)

    async def parent(ctx: StrictContext) -> None:
        await ctx.sleep("start", 1)
        name = "nothing" if how == "unknown" else "child"
        try:
            await ctx.call("one", name, {"n": 1, "seconds": 5}, queue=queue, key="b", **options)
        except CallFailed as error:
            errors.append(error)

    async with await shop.start(parent) as h:
        if how == "key taken":
            await h.enqueue(shop.child.job(2), unique_key="u", delay=9)
        await h.advance(2)
        if how.startswith("cancelled"):
            await h.cancel(f"{queue}/b", actor="ann")
        elif how == "replaced":
            await h.enqueue(shop.child.job(2), unique_key="u", on_conflict="replace")
        await h.advance(1_000)
        [error] = errors
        assert (error.name, error.job_id, error.state) == ("one", f"{queue}/b", state)
        assert cause in error.cause
        assert h.job(JOB).state == "Succeeded"


async def test_an_uncaught_failure_dead_letters_the_callers_without_retries(shop: Shop) -> None:
    shop.broken.add(1)

    async def parent(ctx: StrictContext) -> None:
        await ctx.call("one", shop.child.job(1), key="b")

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, h.job(JOB).attempt, shop.ran) == ("DeadLettered", 2, [1, 1])
        assert h.job(JOB).terminal_cause == (
            f"tidelog.CallFailed: The child {shop.child.queue}/b of the call 'one' is DeadLettered: "
            "ValueError: 1 is broken"
        )


# Concurrent calls


async def test_two_hundred_children_wake_their_caller_once(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> tuple[int, ...]:
        calls = [ctx.call(f"page-{n}", shop.child.job(n, seconds=1 + n * 7 % 50)) for n in range(200)]
        return await ctx.gather(*calls)

    async with await shop.start(parent, worker=WorkerSettings(concurrency=200)) as h:
        await h.advance(50)
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == (list(range(0, 2_000, 10)), 2)


async def test_branches_go_on_one_by_one_and_share_a_wake_if_they_end_together(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> list[int]:
        async def branch(n: int) -> int:
            first = await ctx.call(f"first-{n}", shop.child.job(n, seconds=1 if n else 100))
            return await ctx.call(f"second-{n}", shop.child.job(first + 1_000))

        return await ctx.gather(*map(branch, range(100)))

    async with await shop.start(parent, worker=WorkerSettings(concurrency=200)) as h:
        await h.advance(2)
        assert len(shop.ran) == 199
        await h.advance(98)
        assert h.job(JOB).output_value == [n * 100 + 10_000 for n in range(100)]
        assert h.job(JOB).attempt < 10


async def test_one_failure_ends_a_gather_once_the_others_have_ended(shop: Shop) -> None:
    shop.broken.add(0)

    async def parent(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.call(str(n), shop.child.job(n, seconds=n * 60)) for n in range(3)))

    async with await shop.start(parent) as h:
        await h.advance(2)
        assert h.job(JOB).state == "Scheduled"
        assert [job.state for job in children(h)] == ["DeadLettered", "Leased", "Leased"]
        await h.advance(118)
        assert h.job(JOB).state == "DeadLettered"
        assert [job.state for job in children(h)] == ["DeadLettered", "Succeeded", "Succeeded"]


@pytest.mark.parametrize(("seconds", "signal_at", "first"), [(5, 8, "call"), (20, 8, "go"), (20, 15, "nap")])
async def test_a_race_has_the_same_winner_in_every_attempt(shop: Shop, seconds, signal_at, first) -> None:
    winners = []

    async def parent(ctx: StrictContext) -> None:
        winner, _ = await ctx.race(
            "first",
            nap=ctx.sleep("nap", 10),
            go=ctx.wait_for("go", timeout=99),
            call=ctx.call("call", shop.child.job(1, seconds)),
        )
        winners.append(winner)
        await ctx.sleep("later", 60)

    async with await shop.start(parent) as h:
        await h.advance(signal_at)
        await h.signal_job(JOB, "go")
        await h.run_until_idle()
        assert (set(winners), h.job(JOB).state, shop.ran) == ({first}, "Succeeded", [1])
        assert len(winners) >= 2


async def test_a_child_runs_beside_a_slow_step_and_may_end_before_the_wait(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> list[object]:
        return await ctx.gather(
            ctx.call("one", shop.child.job(1, seconds=30)), ctx.step("slow", asyncio.sleep, 40)
        )

    async with await shop.start(parent) as h:
        await h.advance(40)
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == ([10, None], 1)


async def test_a_timeout_that_has_interrupted_a_call_does_so_in_every_attempt(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> list[object]:
        async def price() -> object:
            try:
                return await ctx.call("live", shop.child.job(1, seconds=20), timeout=3)
            except CallFailed as error:
                return "default" if error.timed_out else "failed"

        found, _ = await ctx.gather(price(), ctx.step("slow", asyncio.sleep, 10))
        shipped = await ctx.step("ship", lambda: found)
        await ctx.sleep("later", 60)
        return [found, shipped]

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert h.job(JOB).output_value == ["default", "default"]


async def test_children_outlive_a_caller_that_succeeds(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        calls = [ctx.call(str(n), shop.child.job(n, seconds=n)) for n in (9, 1)]
        return sum(await ctx.gather(*calls))

    async def without_the_slow_call(ctx: StrictContext) -> int:
        return await ctx.call("1", shop.child.job(1, seconds=1))

    async with await shop.start(parent) as h:
        shop.deploy(without_the_slow_call, version=2, removed_steps=["9"])
        await h.advance(2)
        await h.reschedule(JOB, delay=0)
        await h.run_due()
        assert (h.job(JOB).output_value, [job.state for job in children(h)]) == (10, ["Leased", "Succeeded"])
        await h.run_until_idle()
        assert [job.state for job in children(h)] == ["Succeeded"] * 2


# Cancellation


@pytest.mark.parametrize("how", ["waits", "runs", "deadline"])
async def test_the_end_of_a_caller_cancels_the_whole_tree(shop: Shop, how: str) -> None:
    @shop.app.job("middle")
    async def middle(ctx: StrictContext) -> None:
        await ctx.gather(
            ctx.call("done", shop.child.job(1)),
            ctx.call("runs", shop.child.job(2, seconds=50)),
            ctx.call("waits", shop.child.job(3), delay=50),
        )

    async def parent(ctx: StrictContext) -> None:
        busy = ctx.step("busy", asyncio.sleep, 50 if how == "runs" else 0)
        await ctx.gather(ctx.call("middle", middle.job(), key="b"), busy)

    async with await shop.start(parent, enqueue={"expires_in": 20}) as h:
        if how != "deadline":
            await h.cancel(JOB)
        await h.advance(20)
        assert h.job(JOB).state == ("DeadLettered" if how == "deadline" else "Cancelled")
        assert h.job("default/b").terminal_cause == f"caller-ended:{JOB}"
        assert [job.terminal_cause for job in children(h)] == [None] + ["caller-ended:default/b"] * 2


async def test_no_child_outlives_the_deadline_of_a_caller_that_has_failed_before_it(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        if ctx.attempt > 1:
            raise ConnectionError
        await ctx.gather(ctx.call("one", shop.child.job(1), delay=60), ctx.sleep("nap", 1))

    async with await shop.start(parent, enqueue={"expires_in": 20, "retry": Retry(delays=[30])}) as h:
        await h.run_until_idle()
        assert [type(failure.error) for failure in h.failures] == [ConnectionError]
        assert (h.job(JOB).state, children(h)[0].state, shop.ran) == ("DeadLettered", "Cancelled", [])


async def test_a_child_that_starts_after_the_request_to_cancel_is_cancelled(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        await ctx.client.cancel(ctx.job_id)  # the worker learns of it only with its next heartbeat
        await ctx.call("one", shop.child.job(1), delay=5)

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert ([job.state for job in h.jobs()], shop.ran) == (["Cancelled"] * 2, [])


async def test_a_caller_is_not_replaced() -> None:
    shop = Shop()

    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1, seconds=5))

    async with await shop.start(parent, enqueue={"unique_key": "u"}) as h:
        await h.enqueue("parent", unique_key="u", on_conflict="replace")
        await h.run_until_idle()
        assert h.job(JOB).output_value == 10


# Refusals


async def refusal(shop: Shop, handler, **options) -> str:
    async def parent(ctx: StrictContext) -> None:
        try:
            await handler(ctx)
        except Exception:  # noqa: BLE001  a refusal must hold anyway
            return

    async with await shop.start(parent, **options) as h:
        await h.run_until_idle()
        [cause] = [job.terminal_cause for job in h.jobs() if "InvalidStep" in (job.terminal_cause or "")[:20]]
        return cause


async def test_a_child_cannot_have_the_order_key_of_a_job_above_it() -> None:
    shop = Shop()

    @shop.app.job("middle", queue="elsewhere")
    async def middle(ctx: StrictContext) -> None:
        await ctx.call("other queue", shop.child.job(1), queue="elsewhere", order_key="k")
        await ctx.call("same queue", shop.child.job(2), order_key="k")

    cause = await refusal(shop, lambda ctx: ctx.call("middle", middle.job()), enqueue={"order_key": "k"})
    assert "'same queue' is refused: the child would wait forever for the order key 'k'" in cause
    assert shop.ran == [1]


async def test_the_depth_has_a_bound() -> None:
    shop = Shop()

    @shop.app.job("deeper")
    async def deeper(ctx: StrictContext, depth: int) -> None:
        shop.ran.append(depth)
        await ctx.call("deeper", deeper.job(depth + 1))

    assert "nested 20 deep" in await refusal(shop, lambda ctx: ctx.call("deeper", deeper.job(1)))
    assert max(shop.ran) == 20


async def test_the_number_of_calls_has_a_bound() -> None:
    shop = Shop()

    async def calls(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.call(str(n), shop.child.job(n)) for n in range(500)))
        await ctx.call("500", shop.child.job(500))

    assert (
        "'500' cannot be stored: a job has room for the records of 1000 steps, and this one has 1000."
        in await refusal(shop, calls)
    )
    assert len(shop.ran) == 500


async def test_an_output_without_room_is_not_taken_for_a_failed_child(shop: Shop) -> None:
    @shop.app.job("large", queue=shop.child.queue)
    async def large() -> str:
        return "x" * 60_000

    cause = await refusal(shop, lambda ctx: ctx.gather(*(ctx.call(n, large.job()) for n in "abcde")))
    assert "The call 'e' gets no result from" in cause
    assert "at most 262144 are allowed" in cause


@pytest.mark.parametrize("output", [Decimal(1), "x" * 70_000], ids=["changed", "large"])
async def test_nor_is_a_child_that_has_done_its_work_but_cannot_store_its_output(shop: Shop, output) -> None:
    @shop.app.job("card", queue=shop.child.queue)
    async def card() -> dict:
        return {"amount": output}

    assert "The call 'card' gets no result" in await refusal(shop, lambda ctx: ctx.call("card", card.job()))


async def test_nor_is_a_job_that_has_the_id_of_the_child(shop: Shop) -> None:
    async def twice(ctx: StrictContext) -> None:
        for name in "ab":
            await ctx.call(name, shop.child.job(1), key="card")

    assert "another job has its id" in await refusal(shop, twice)


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda ctx, job: ctx.call("x" * 189, job), "more than 188 characters"),
        (lambda ctx, job: ctx.call("a", job, parents=[JOB]), "'parents' is not an option of ctx.call"),
        (lambda ctx, job: ctx.gather(ctx.call("a", job), ctx.call("a", job)), "used twice"),
        (lambda ctx, job: ctx.call("a", copy.deepcopy(job)), "has lost the type of its output"),
        (lambda ctx, job: ctx.step("a", lambda: ctx.call("b", job)), "'b' cannot be used in the step 'a'"),
    ],
)
async def test_misuse_dead_letters_the_job(misuse, message: str) -> None:
    shop = Shop()
    assert message in await refusal(shop, lambda ctx: misuse(ctx, shop.child.job(1)))


async def test_a_failed_call_cannot_be_repeated_under_its_name() -> None:
    shop = Shop()
    shop.broken.add(1)

    async def again(ctx: StrictContext) -> None:
        try:
            await ctx.call("one", shop.child.job(1))
        except CallFailed:
            await ctx.call("one", shop.child.job(1))

    assert "used twice" in await refusal(shop, again)


@pytest.mark.parametrize("was_call", [False, True])
async def test_a_deploy_cannot_turn_a_step_into_a_call_under_its_name_or_back(was_call: bool) -> None:
    shop = Shop()

    async def parent(ctx: StrictContext) -> None:
        if (ctx.attempt == 1) == was_call:
            await ctx.gather(ctx.call("card", shop.child.job(1, seconds=60)), ctx.sleep("nap", 1))
        else:
            with suppress(StepFailed):
                await ctx.step(Step("card", retry=Retry(1)), lambda: shop.ran.append("step") or 1 / 0)
            await ctx.sleep("nap", 1)

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert "The name 'card' is that of a" in h.job(JOB).terminal_cause
        assert shop.ran == [1 if was_call else "step"]


async def test_a_signal_is_not_taken_for_the_output(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> int:
        return await ctx.call("one", shop.child.job(1, seconds=5))

    async with await shop.start(parent) as h:
        await h.signal_job(JOB, "one", 7)
        await h.run_until_idle()
        assert "is that of a signal, not of a call" in h.job(JOB).terminal_cause


# What else handlers notice


async def test_a_child_has_its_options_and_the_trace(shop: Shop) -> None:
    trace = f"00-{'a' * 32}-{'b' * 16}-01"

    async def parent(ctx: StrictContext) -> None:
        await ctx.call("one", shop.child.job(1), priority="high", tags=["t"], concurrency_key="c")
        await ctx.call("two", shop.child.job(2), trace_context="")

    async with await shop.start(parent, enqueue={"trace_context": trace}) as h:
        one, two = children(h)
        assert (one.priority, one.tags, one.concurrency_key, one.retry.max_attempts) == (3, ("t",), "c", 2)
        assert (one.caller.job_id, one.caller.name) == (JOB, "one")
        assert (one.trace_context, two.trace_context) == (trace, "")


async def test_waiting_with_the_client_warns_once(caplog) -> None:
    shop = Shop()

    async def parent(ctx: JobContext) -> None:
        for n in range(3):
            job_id = await ctx.client.enqueue(shop.child.job(n))
            await (ctx.client.wait(job_id) if n else ctx.dependency_output(job_id))
            assert len(caplog.messages) == min(n, 1)
        raise GiveUp("checked")

    async with await shop.start(parent) as h:
        await h.run_until_idle()
        assert "checked" in h.job(JOB).terminal_cause
        assert "ctx.call" in caplog.messages[0]


async def test_a_caller_whose_child_waits_for_its_signal_is_idle(shop: Shop) -> None:
    async def parent(ctx: StrictContext) -> None:
        await ctx.call("one", shop.child.job(1), signal=Signal("go"))

    async with await shop.start(parent) as h:
        before = h.now
        await h.run_until_idle()
        assert (h.now, h.job(JOB).state) == (before, "Scheduled")


@pytest.mark.parametrize("is_bare", [True, False], ids=["begun by the engine", "begun by the worker"])
async def test_a_gather_limits_the_children_that_run_at_once(shop: Shop, is_bare: bool) -> None:
    async def parent(ctx: StrictContext) -> int:
        def call(n: int):
            return ctx.call(f"child-{n}", shop.child.job(n, seconds=1 + n % 5))

        async def branch(n: int) -> int:
            return await call(n)

        return sum(await ctx.gather(*map(call if is_bare else branch, range(20)), limit=3))

    async with await shop.start(parent) as h:
        await h.advance(100)
        assert h.job(JOB).output_value == 1900
        spans = [(job.enqueued_at, job.terminal_at) for job in children(h)]
        assert max(sum(start <= at < end for start, end in spans) for at, _ in spans) == 3


@pytest.mark.parametrize("encryption", [None, Encryption(Keys({"1": bytes(32)}))], ids=["plain", "encrypted"])
@pytest.mark.parametrize("change", [None, "other arguments", "the job type 'other'"])
async def test_a_call_that_a_new_version_has_changed_gets_one_warning(change, encryption, caplog) -> None:
    shop = Shop(encryption=encryption)
    other = shop.app.job("other")(shop.child.function)

    def release(job, numbers):
        async def parent(ctx: StrictContext) -> tuple[int, ...]:
            outputs = await ctx.gather(
                *(ctx.call(f"invoice-{at}", job.job(n)) for at, n in enumerate(numbers))
            )
            await ctx.sleep("later", 60)
            return outputs

        return parent

    async with await shop.start(release(shop.child, [1, 2])) as h:
        job = other if change == "the job type 'other'" else shop.child
        shop.deploy(release(job, [2, 1] if change == "other arguments" else [1, 2]), version=2)
        await h.run_until_idle()
        h.assert_output(JOB, [10, 20])
        digests = {event.child.digest for event in h.transitions() if getattr(event, "kind", None) == "Call"}
    expected = f"Job {JOB} (parent): the call 'invoice-0' now has {change}, but gets the output of its first"
    assert [each[: len(expected)] for each in caplog.messages] == [expected] * bool(change)
    unkeyed = {blake2b(shop.child.job(n).payload, digest_size=4).hexdigest() for n in (1, 2)}
    assert ({digest[4:] for digest in digests} == unkeyed) is (encryption is None)
