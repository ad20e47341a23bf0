"""Timers, cancellations and deploys do not change the branch of a handler, or the worker says so."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager, nullcontext, suppress
from hashlib import blake2b

import anyio
import pytest
from tests.handler.lenient.test_steps import JOB, recorded, started

from tidelog import App, GiveUp, InvalidStep, JobContext, Snooze
from tidelog.encryption import Encryption, Keys
from tidelog.handler.durable.lenient import awaiting

DAY = 86_400


class Till:
    """Remembers what was paid."""

    def __init__(self) -> None:
        self.paid = []

    async def pay(self, how: str, seconds: float = 0.1) -> str:
        await asyncio.sleep(seconds)
        self.paid.append(how)
        return how


async def race(*calls):
    tasks = [asyncio.ensure_future(call) for call in calls]
    done, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return next(task for task in tasks if task in done).result()


@asynccontextmanager
async def budget(seconds: float):
    async with asyncio.timeout(seconds):
        yield


@asynccontextmanager
async def of_anyio(seconds: float):
    with anyio.fail_after(seconds):
        yield


@pytest.mark.parametrize("timer", ["bare", "after a step", "after a removed step", "timeout in a race"])
async def test_a_quick_step_never_loses_to_a_timer(timer: str) -> None:
    till = Till()

    async def handler(ctx: JobContext) -> str:
        async def limit(seconds: int) -> None:
            if timer in ("after a step", "timeout in a race"):
                await ctx.step("notify", asyncio.sleep, 0)
            await asyncio.sleep(seconds)

        async def card() -> str | None:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 if timer == "timeout in a race" else None):
                    return await ctx.step("card", till.pay, "card")

        if timer == "after a removed step" and ctx.attempt == 1:
            await ctx.step("removed", int)
        how = await race(card(), limit(3)) or await ctx.step("wallet", till.pay, "wallet")
        await ctx.sleep("first", 60)
        await ctx.sleep("second", 60)
        return how

    async with await started(handler) as h:
        await h.advance(0.1)
        assert h.job(JOB).state == "Scheduled"
        await h.run_until_idle()
        assert (h.job(JOB).output_value, till.paid, h.failures) == ("card", ["card"], [])


@pytest.mark.parametrize("query_seconds", [0.015, 0.05])
async def test_a_race_with_a_query_after_each_step_has_one_winner(query_seconds: float) -> None:
    till = Till()

    async def handler(ctx: JobContext) -> str:
        async def offer(courier: str, request: float, query: float) -> str:
            await ctx.step(f"ask-{courier}", asyncio.sleep, request)
            await asyncio.sleep(query)
            return courier

        offers = offer("bike", 0.2, query_seconds), offer("van", 0.21, 0.01)
        first = await next(iter(asyncio.as_completed([asyncio.create_task(each) for each in offers])))
        await ctx.step(f"pay-{first}", till.pay, first)
        await ctx.sleep("pickup", 600)
        return first

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, till.paid, h.failures) == ("bike", ["bike"], [])


async def test_a_timeout_does_not_expire_for_a_recorded_step_because_of_other_work() -> None:
    till = Till()

    async def handler(ctx: JobContext) -> str:
        async def pay() -> str:
            await ctx.step("check", asyncio.sleep, 2)
            try:
                return await asyncio.wait_for(ctx.step("card", till.pay, "card"), 3)
            except TimeoutError:
                return await ctx.step("wallet", till.pay, "wallet")

        async def query() -> None:
            await ctx.step("prepare", int)
            await asyncio.sleep(4)

        how, *_ = await asyncio.gather(pay(), ctx.sleep("nap", 1), query())
        await ctx.sleep("delivery", 60)
        return how

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, h.job(JOB).attempt, till.paid) == ("card", 2, ["card"])


@pytest.mark.parametrize("limit", [asyncio.timeout, budget, of_anyio])
@pytest.mark.parametrize("what", ["step", "signal", "sleep", "call"])
async def test_a_timeout_that_has_expired_expires_in_every_attempt(what: str, limit) -> None:
    app, till = App(), Till()
    child = app.job("child")(till.pay)

    async def handler(ctx: JobContext) -> str:
        async def decide() -> str:
            try:
                async with limit(3):
                    await {
                        "step": lambda: ctx.step("offer", asyncio.sleep, 8 if ctx.attempt == 1 else 0),
                        "signal": lambda: ctx.wait_for("offer", timeout=DAY),
                        "sleep": lambda: ctx.sleep("offer", 8 if ctx.attempt == 1 else 0),
                        "call": lambda: ctx.call("offer", child.job("child", 8)),
                    }[what]()
            except TimeoutError:
                return await ctx.step("post", till.pay, "post")
            return await ctx.step("courier", till.pay, "courier")

        how, _ = await asyncio.gather(decide(), ctx.step("pack", asyncio.sleep, 6))
        await ctx.sleep("delivery", 600)
        return how

    async with await started(handler, app=app) as h:
        await h.advance(60)
        if what == "signal":
            await h.signal_job(JOB, "offer")
        await h.run_until_idle()
        assert (h.job(JOB).output_value, "courier" in till.paid, h.failures) == ("post", False, [])


@pytest.mark.parametrize("deploy", ["none", "adds an outer one", "replaces it with an outer one"])
@pytest.mark.parametrize("culprit", ["inner", "overall"])
async def test_the_timeout_that_expires_again_is_the_same_after_a_deploy(culprit: str, deploy: str) -> None:
    till, caught = Till(), []

    async def handler(ctx: JobContext) -> None:
        change = deploy if ctx.attempt > 1 else "none"
        async with nullcontext() if change == "none" else asyncio.timeout(3_000):
            try:
                async with nullcontext() if change.startswith("replaces") else asyncio.timeout(600):
                    await ctx.step("slow", asyncio.sleep, 550 if culprit == "overall" else 5)
                    try:
                        await asyncio.wait_for(
                            ctx.step("card", till.pay, "card", DAY if ctx.attempt == 1 else 0), 100
                        )
                    except TimeoutError:
                        caught.append("inner")
            except TimeoutError:
                caught.append("overall")
            await ctx.sleep("delivery", 60)

    async with await started(handler) as h:
        await h.advance(660 if culprit == "overall" else 165)
        is_gone = culprit == "overall" and deploy.startswith("replaces")
        assert caught == [culprit] * (1 if is_gone else 2)
        await h.run_until_idle()
        assert (h.job(JOB).state, till.paid, h.failures) == ("Succeeded", [], [])


@pytest.mark.parametrize("raised_to", [30, 3_000])
@pytest.mark.parametrize("kind", ["timeout", "wait_for"])
async def test_a_timeout_that_a_deploy_has_raised_expires_again(kind: str, raised_to: int) -> None:
    till = Till()

    async def pay_online(ctx: JobContext) -> None:
        try:
            await ctx.step("card", till.pay, "card", DAY)
        except TimeoutError:
            await ctx.step("wallet", till.pay, "wallet")

    async def handler(ctx: JobContext) -> None:
        seconds = 10 if ctx.attempt == 1 else raised_to
        try:
            async with asyncio.timeout(seconds) if kind == "timeout" else nullcontext():
                await (pay_online(ctx) if kind == "timeout" else asyncio.wait_for(pay_online(ctx), seconds))
        except TimeoutError:
            await ctx.step("invoice", till.pay, "invoice")
        await ctx.sleep("delivery", 60)
        if ctx.attempt == 2:
            raise TimeoutError("a later request has timed out")

    async with await started(handler) as h:
        await h.advance(81)
        assert (h.job(JOB).state, till.paid, len(h.failures)) == ("Succeeded", ["invoice"], 1)


async def test_a_new_outer_timeout_that_is_taken_for_a_raised_one_costs_no_attempt_and_no_step() -> None:
    till = Till()

    async def handler(ctx: JobContext) -> None:
        async def pay() -> None:
            try:
                async with asyncio.timeout(10) if ctx.attempt == 1 else budget(10):
                    await ctx.step("card", till.pay, "card", DAY if ctx.attempt == 1 else 0)
            except TimeoutError:
                await ctx.step("invoice", till.pay, "invoice")
            await ctx.sleep("delivery", 60)

        if ctx.attempt == 1:
            await pay()
        else:
            async with asyncio.timeout(3_000):
                await asyncio.gather(pay(), ctx.step("tip", till.pay, "tip", 20))

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, till.paid, h.failures) == ("Succeeded", ["invoice", "tip"], [])


async def test_an_inner_timeout_over_two_steps_expires_again_although_the_outer_one_could_have() -> None:
    caught = []

    async def handler(ctx: JobContext) -> None:
        await ctx.step("render", asyncio.sleep, 400)
        async with asyncio.timeout(300):
            try:
                async with asyncio.timeout(60):
                    await ctx.step("quote", asyncio.sleep, 1)
                    await ctx.step("card", asyncio.sleep, DAY)
            except TimeoutError:
                caught.append(ctx.attempt)
        await ctx.sleep("delivery", 60)

    async with await started(handler) as h:
        await h.advance(520)
        assert (h.job(JOB).state, caught) == ("Succeeded", [1, 2])


@pytest.mark.parametrize(("loop", "pages"), [("cursor", 4), ("snooze", 4), ("own memory", 5)])
async def test_a_wait_that_has_lost_a_race_in_one_round_can_win_a_later_one(loop: str, pages: int) -> None:
    done = []

    async def handler(ctx: JobContext) -> str:
        for page in range(len(done), 20):
            if await race(ctx.wait_for("abort", timeout=DAY), asyncio.sleep(1)):
                return "aborted"
            done.append(page)
            if loop == "snooze":
                await ctx.step("tell the user", int)
                raise Snooze(delay=60)
            if loop == "cursor":
                ctx.save_cursor(page + 1)
            await ctx.sleep(f"pause-{page}", 60)
        return "finished"

    async with await started(handler) as h:
        await h.advance(200)
        await h.signal_job(JOB, "abort", True)
        await h.run_until_idle()
        assert (h.job(JOB).output_value, len(done)) == ("aborted", pages)


async def test_a_wait_that_a_failure_has_cancelled_has_its_value_at_once_in_the_retry() -> None:
    async def handler(ctx: JobContext) -> bool:
        abort = asyncio.create_task(ctx.wait_for("abort", timeout=DAY))
        try:
            await ctx.step("render", asyncio.sleep, 100)
            await asyncio.sleep(1)
            if ctx.attempt == 1:
                raise ConnectionError
            return abort.done()
        finally:
            abort.cancel()
            await ctx.step("report", int)

    async with await started(handler) as h:
        await h.advance(105)
        await h.signal_job(JOB, "abort")
        await h.run_until_idle()
        assert (h.job(JOB).output_value, len(h.failures)) == (True, 1)


@pytest.mark.parametrize("then", ["retry", "deploy", "from_step"])
async def test_a_wait_that_has_timed_out_beside_a_step(then: str) -> None:
    """It times out again in a retry, goes on without the timeout, and is no place to requeue from."""
    till, seen = Till(), []

    async def handler(ctx: JobContext) -> None:
        async def ask() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if then == "deploy" and ctx.attempt > 1 else 3):
                    seen.append(await ctx.wait_for("address", timeout=DAY))

        await asyncio.gather(ask(), ctx.step("pack", asyncio.sleep, 6))
        await ctx.step("charge", till.pay, "card")
        await ctx.sleep("later", 60)
        if then != "deploy" and ctx.counted_attempt < 3:
            raise ConnectionError if then == "retry" else GiveUp

    async with await started(handler) as h:
        await h.advance(30)
        await h.signal_job(JOB, "address", "home")
        await h.run_until_idle()
        if then == "from_step":
            await h.requeue(JOB, from_step="address")
            await h.run_until_idle()
        assert (till.paid, seen) == (["card"], ["home"] * (then == "deploy"))


async def test_an_open_wait_leaves_a_handler_all_of_its_timeout() -> None:
    async def handler(ctx: JobContext) -> None:
        answer = asyncio.create_task(ctx.wait_for("answer", timeout=DAY))
        await ctx.step("render", asyncio.sleep, 590)
        await asyncio.sleep(1)
        await ctx.step("ask", int)
        try:
            await answer
        finally:
            await asyncio.sleep(1)
            released.append(ctx.attempt)

    released = []
    async with await started(handler, timeout=600) as h:
        await h.advance(600)
        assert ([name for name, _ in await recorded(h)], released) == (["render", "ask"], [1])


async def test_a_call_that_is_repeated_with_other_arguments_in_one_attempt_gets_the_warning(caplog) -> None:
    app = App()
    child = app.job("child")(Till().pay)

    async def handler(ctx: JobContext) -> None:
        await race(ctx.call("pay", child.job("card", 60)), ctx.step("give up", asyncio.sleep, 1))
        await ctx.call("pay", child.job("wallet"))

    async with await started(handler, app=app) as h:
        await h.advance(2)
        assert "the call 'pay' now has other arguments" in caplog.text


async def test_a_long_loop_of_races_keeps_its_room_for_steps() -> None:
    async def handler(ctx: JobContext) -> None:
        for page in range(100):
            await race(ctx.wait_for("abort", timeout=DAY), asyncio.sleep(0.1))
            await ctx.step(f"page-{page}", asyncio.sleep, 0)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, len(await h.steps(JOB))) == ("Succeeded", 150)


async def test_a_suspension_leaves_a_task_alone_that_other_jobs_may_share() -> None:
    loads = []

    async def handler(ctx: JobContext) -> str:
        async def model() -> str:
            loads[:] = loads or [asyncio.create_task(asyncio.sleep(20, "model"))]
            return await loads[0]

        return (await asyncio.gather(ctx.sleep("nap", 60), model()))[1]

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, h.failures) == ("model", [])


@pytest.mark.parametrize("timeout", [None, 30])
@pytest.mark.parametrize("how", ["shield", "own work"])
async def test_a_suspension_is_no_cancellation_for_a_busy_handler(how: str, timeout: int | None) -> None:
    app, cancelled = App(), []
    child = app.job("child")(Till().pay)

    async def handler(ctx: JobContext) -> str:
        payment = asyncio.create_task(ctx.call("pay", child.job("card", 100)))
        try:
            if how == "shield":
                return await asyncio.shield(payment)
            await asyncio.sleep(20)
            return await payment
        except asyncio.CancelledError:
            cancelled.append(ctx.attempt)
            raise

    async with await started(handler, app=app, timeout=timeout, patience=0.01) as h:
        await h.advance(600)
        assert (h.job(JOB).output_value, cancelled, h.failures) == ("card", [], [])


async def test_a_handler_that_returns_during_a_hold_has_succeeded() -> None:
    async def handler(ctx: JobContext) -> None:
        await ctx.sleep("start", 60)
        abort = asyncio.create_task(ctx.wait_for("abort", timeout=DAY))
        await asyncio.sleep(1)
        abort.cancel()

    async with await started(handler) as h:
        for name in ("note", "abort"):
            await h.signal_job(JOB, name)
        await h.run_until_idle()
        assert (h.job(JOB).state, h.job(JOB).attempt) == ("Succeeded", 2)


async def test_an_attempt_that_is_stopped_while_it_awaits_a_timeout_again_keeps_the_branch() -> None:
    till = Till()

    async def handler(ctx: JobContext) -> None:
        await asyncio.sleep(15 if ctx.attempt == 2 else 0)
        with suppress(TimeoutError):
            async with budget(10):
                await ctx.step("card", till.pay, "card", DAY if ctx.attempt == 1 else 0)
        await ctx.sleep("delivery", 60)

    async with await started(handler, timeout=20) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, h.job(JOB).attempt, till.paid) == ("Succeeded", 3, [])


async def test_a_race_keeps_a_winner_that_works_for_longer_than_results_are_held() -> None:
    decisions = []

    async def handler(ctx: JobContext) -> None:
        async def answer(name: str, seconds: int) -> str:
            await ctx.wait_for(name, timeout=DAY)
            await asyncio.sleep(seconds)
            return name

        decisions.append(await race(answer("approve", 6), answer("reject", 0)))
        await ctx.sleep("archive", 1_000)

    async with await started(handler) as h:
        for name in ("approve", "reject"):
            await h.signal_job(JOB, name)
            await h.advance(100)
        assert {step.kind for step in await h.steps(JOB)} == {"Signal", "Timeout", "Sleep"}, "not half done"
        await h.run_until_idle()
        assert decisions == ["approve"] * 2


async def test_a_loop_of_races_records_only_the_cancellations_that_depend_on_time() -> None:
    async def handler(ctx: JobContext) -> int:
        for day in range(5):
            other = asyncio.sleep(1) if day == 2 else ctx.sleep(f"day-{day}", DAY)
            if await race(ctx.wait_for("paid", timeout=30 * DAY), other):
                break
        await ctx.sleep("archive", 60)
        return day

    async with await started(handler) as h:
        await h.advance(2.5 * DAY)
        await h.signal_job(JOB, "paid", True)
        await h.run_until_idle()
        assert h.job(JOB).output_value == 3
        assert [name for name, _ in await recorded(h)][:3] == ["day-0", "day-1", "failed#1:paid"]


async def test_a_stop_flag_behind_a_semaphore_sees_the_same_results() -> None:
    till = Till()

    async def handler(ctx: JobContext) -> list[str]:
        slots, seen = asyncio.Semaphore(2), []

        async def upgrade(host: str) -> None:
            async with slots:
                if "b" not in seen:
                    seen.append(await ctx.step(host, till.pay, host, 10 + ord(host)))

        await asyncio.gather(*map(upgrade, "abcde"))
        await ctx.sleep("settle", 100)
        return seen

    async with await started(handler) as h:
        await h.run_until_idle()
        assert h.job(JOB).output_value == till.paid == [*"abc"]


async def test_failures_come_again_in_the_order_in_which_they_happened() -> None:
    orders = []

    async def handler(ctx: JobContext) -> None:
        async def sold_out(seconds: int) -> None:
            await asyncio.sleep(seconds)
            raise LookupError

        async def book(what: str, seconds: int) -> None:
            with suppress(LookupError):
                await ctx.step(what, sold_out, seconds)
            orders.append(what)
            if what == "train":
                await ctx.step("mail", int)

        await asyncio.gather(book("car", 1), book("train", 2))
        await ctx.sleep("archive", 100)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert orders == ["car", "train"] * 2


async def test_a_race_in_a_generator_has_no_winner_without_a_signal() -> None:
    seen = []

    async def handler(ctx: JobContext) -> None:
        async def answers():
            await asyncio.wait([asyncio.create_task(ctx.wait_for(name, timeout=DAY)) for name in "ab"])
            yield

        async def branch() -> None:
            seen.append(await anext(answers()))

        await asyncio.gather(branch(), ctx.sleep("nap", DAY))

    async with await started(handler, patience=0.01) as h:
        await h.advance(600)
        assert (h.job(JOB).state, seen) == ("Scheduled", [])


@pytest.mark.parametrize("timeout", [None, 4])
@pytest.mark.parametrize("is_misused", [False, True])
async def test_an_attempt_that_has_ended_stops_although_it_awaits_a_queue(is_misused: bool, timeout) -> None:
    async def handler(ctx: JobContext) -> None:
        queue = asyncio.Queue()
        for number in range(4):
            queue.put_nowait(number)

        async def work() -> None:
            while True:
                number = await queue.get()
                if is_misused:
                    await ctx.step("twice", asyncio.sleep, 0)  # a thread could outlast the short patience
                else:
                    await ctx.sleep(f"nap-{number}", 100)
                queue.task_done()

        workers = [asyncio.create_task(work()) for _ in range(2)]
        try:
            await queue.join()
        finally:
            for worker in workers:
                worker.cancel()

    async with await started(handler, timeout=timeout, patience=0.01) as h:
        await h.advance(600)
        assert h.job(JOB).state == ("DeadLettered" if is_misused else "Succeeded")
        assert [type(each.error) for each in h.failures] == [InvalidStep] * is_misused


async def test_a_consumer_that_idles_does_not_make_the_attempt_time_out() -> None:
    async def handler(ctx: JobContext) -> None:
        queue = asyncio.Queue()

        async def produce() -> None:
            for number in range(3):
                await ctx.sleep(f"nap-{number}", 100)
                queue.put_nowait(number)

        async def consume() -> None:
            for _ in range(3):
                await ctx.step(f"store-{await queue.get()}", asyncio.sleep, 6)

        await asyncio.gather(produce(), consume())

    async with await started(handler, timeout=30, patience=0.01) as h:
        await h.advance(600)
        assert (h.job(JOB).state, h.failures) == ("Succeeded", [])


async def test_the_handler_is_sequenced_under_any_task_factory() -> None:
    @asynccontextmanager
    async def lifespan(*_):
        asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
        yield

    async def handler(ctx: JobContext) -> str:
        return await race(*(ctx.wait_for(name, timeout=DAY) for name in ("approve", "reject")))

    async with await started(handler, app=App(lifespan=lifespan)) as h:
        await h.signal_job(JOB, "reject", "rejected")
        await h.run_due()
        assert h.job(JOB).output_value == "rejected"


async def test_each_construct_of_asyncio_is_recognized_on_this_python() -> None:
    """It fails if a private name is gone. Handlers would then only wait longer, which few tests notice."""
    lock, hold = asyncio.Lock(), asyncio.Event()
    inside = set()

    def leaf(coroutine=None):
        inside.add(task := asyncio.create_task(coroutine or hold.wait()))
        return task

    async def holder() -> None:
        async with lock:
            await hold.wait()

    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            inside.add(tasks.create_task(hold.wait()))

    async def awaits(task):
        return await task

    async def root() -> None:
        async with asyncio.timeout(100):
            await asyncio.gather(
                leaf(holder()),
                lock.acquire(),
                asyncio.wait([leaf()], return_when=asyncio.FIRST_COMPLETED),
                asyncio.wait_for(awaits(limited), 50),
                next(iter(asyncio.as_completed([leaf()]))),
                group(),
            )

    limited, task = leaf(), asyncio.create_task(root())
    for _ in range(10):
        await asyncio.sleep(0)
    graph = awaiting.AwaitGraph(task, inside, lambda _: None)
    graph.update()
    assert (graph.busy, sorted(graph.collectors.values())) == ({}, [False, True, True]), sys.version
    assert [graph.lineage(each)[-1] for each in inside] == [task] * 5
    assert [each.left > 60 for each in awaiting.timeouts(graph.lineage(limited))] == [True, False]
    assert len(awaiting.callbacks(limited)) == 1
    hold.set()
    await task


# What the worker cannot know


async def test_each_job_that_retries_after_a_clean_up_gets_one_warning(caplog) -> None:
    async def handler(ctx: JobContext) -> None:
        await ctx.step("flight", int)
        try:
            await ctx.step("hotel", lambda: 1 / (ctx.attempt > 2))
        except ZeroDivisionError:
            await ctx.step("cancel the flight", int)
            raise

    async with await started(handler) as h:
        await h.enqueue("work", key="b")
        await h.run_until_idle()
    warnings = [each for each in caplog.messages if "failed at attempt" not in each]
    assert sorted(each.split()[1] for each in warnings) == [JOB, "default/b"]
    assert all("'hotel' runs again" in each and "'cancel the flight'" in each for each in warnings)
    assert "--fresh" in warnings[0]


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("later", ["same", "other", "none", "fails"])
async def test_a_success_that_has_not_met_a_recorded_step_gets_a_warning(later, is_plain, caplog) -> None:
    def plain(ctx: JobContext) -> None:
        if ctx.attempt == 1 or later in ("same", "other"):
            ctx.step_blocking("wallet" if ctx.attempt > 1 and later == "other" else "card", int)
        if ctx.attempt == 1:
            raise Snooze(delay=10)
        if later == "fails":
            raise GiveUp

    async def handler(ctx: JobContext) -> None:
        if ctx.attempt == 1 or later in ("same", "other"):
            await ctx.step("wallet" if ctx.attempt > 1 and later == "other" else "card", int)
        if ctx.attempt == 1:
            raise Snooze(delay=10)
        if later == "fails":
            raise GiveUp

    async with await started(plain if is_plain else handler) as h:
        await h.signal_job(JOB, "nobody waits for it")
        await h.run_until_idle()
    expected = f"Job {JOB} (work): the handler has finished without reaching its recorded step 'card'."
    assert caplog.text.count(expected) == (later in ("other", "none"))
    assert later != "same" or not caplog.messages


@pytest.mark.parametrize("encryption", [None, Encryption(Keys({"1": bytes(32)}))], ids=["plain", "encrypted"])
@pytest.mark.parametrize("change", [None, "other arguments", "the job type 'other'"])
async def test_a_call_that_is_met_with_another_job_gets_one_warning(change, encryption, caplog) -> None:
    app = App(encryption=encryption)
    child, other = (app.job(name)(Till().pay) for name in ("child", "other"))

    async def handler(ctx: JobContext) -> list[str]:
        is_changed = change and ctx.attempt > 1
        job = other if is_changed and "type" in change else child
        customers = "ba" if is_changed and "arguments" in change else "ab"
        outputs = await asyncio.gather(
            *(ctx.call(f"invoice-{n}", job.job(each)) for n, each in enumerate(customers))
        )
        await ctx.sleep("later", 60)
        return outputs

    async with await started(handler, app=app) as h:
        await h.run_until_idle()
        assert h.job(JOB).state == "Succeeded"
        digests = {event.child.digest for event in h.transitions() if getattr(event, "kind", None) == "Call"}
    expected = (
        f"Job {JOB} (work): the call 'invoice-0' now has {change}, but gets the output of its first child"
    )
    assert [each[: len(expected)] for each in caplog.messages] == [expected] * bool(change)
    unkeyed = {blake2b(child.job(each).payload, digest_size=4).hexdigest() for each in "ab"}
    assert ({digest[4:] for digest in digests} == unkeyed) is (encryption is None)
