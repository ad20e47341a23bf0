"""The rules of `ctx.emit` and `client.follow`, on virtual time."""

import asyncio
import threading
from contextlib import suppress
from datetime import date, timedelta

import pytest
from pydantic import BaseModel
from tests.following.generated import declare
from tests.following.readers import Reader

from tidelog import (
    App,
    DefinitionError,
    GiveUp,
    InvalidCursor,
    JobContext,
    JobPurged,
    Retry,
    Snooze,
    StepFailed,
    StrictContext,
    TryAgain,
    ValueUnreadable,
    WaitTimeout,
)
from tidelog.encryption import DataKeyErased, Encryption, Keys
from tidelog.testing import Harness, HarnessError, SyncHarness


class Found(BaseModel):
    day: date
    text: str


@pytest.fixture
def app():
    return App(encryption=Encryption(Keys({"k": b"k" * 32}, current="k")))


@pytest.fixture
def slow(app):
    @app.job("slow", emits=str)
    async def slow(ctx: JobContext) -> None:
        ctx.emit("one")
        ctx.progress(1, 2)
        await asyncio.sleep(100)
        ctx.emit("two")

    return slow


async def read(app, handler):
    async with Harness(app) as h:
        return await Reader().follow(h, await h.enqueue(handler.job()), handler)


@pytest.mark.parametrize("seed", range(60))
async def test_three_readers_agree_with_the_output(app, seed):
    generated, early, hopping = declare(app, tick=1), Reader(), Reader()
    async with Harness(app, replay=seed % 4 == 1) as h:
        job_id = await h.enqueue(generated.job(seed))
        await asyncio.gather(early.follow(h, job_id), hopping.reconnect(h, job_id))
        if seed % 3 == 0:
            await h.requeue(job_id, from_step="s0" if seed % 2 else None)
            await asyncio.gather(early.follow(h, job_id), hopping.reconnect(h, job_id))
        for reader in (early, hopping, await Reader().follow(h, job_id)):
            assert (reader.shown, reader.status.dropped) == (await h.result(job_id), False)


def test_values_of_a_plain_function_come_back_typed_and_exact(app):
    value = Found(day=date(2026, 1, 2), text='\0\n\ndata: "$encrypted" 🌊')

    @app.job("find", emits=Found)
    def find(ctx: JobContext) -> None:
        ctx.emit(value)
        if ctx.attempt == 1:
            raise OSError

    reader = Reader()
    with SyncHarness(app) as h:
        for update in app.sync_client().follow(h.enqueue(find.job()), find):
            reader.apply(update)
    assert (reader.shown, reader.status.attempt) == ({None: [value]}, 2)


@pytest.mark.parametrize("ending", ["raises", "times out", "hangs"])
async def test_a_dead_letter_shows_no_text(app, ending):
    @app.job("doomed", emits=str, retry=Retry(1), timeout=5)
    async def doomed(ctx: JobContext) -> None:
        ctx.emit("wrong")
        with suppress(*[asyncio.CancelledError] * (ending == "hangs")):
            await asyncio.sleep(1 if ending == "raises" else 100)
        await asyncio.sleep(100 * (ending == "hangs"))
        raise OSError

    async with Harness(app) as h:
        reader = await Reader().reconnect(h, await h.enqueue(doomed.job()))
    assert any(getattr(each, "values", None) for each in reader.updates)
    assert (reader.shown, reader.status.state) == ({}, "DeadLettered")


async def test_a_cancelled_job_keeps_its_text(app, slow):
    async with Harness(app) as h:
        job_id = await h.enqueue(slow.job())
        await h.advance(1)
        await h.cancel(job_id)
        reader = await Reader().follow(h, job_id)
    assert (reader.shown, reader.status.state) == ({None: ["one"]}, "Cancelled")


async def test_a_cancelled_job_keeps_its_text_if_a_library_raises_an_error_of_its_own(app):
    @app.job("stream", emits=str)
    async def stream(ctx: JobContext) -> None:
        ctx.emit("partial")
        try:
            await asyncio.sleep(100)
        except asyncio.CancelledError:
            raise ConnectionError("interrupted") from None

    async with Harness(app) as h:
        job_id = await h.enqueue(stream.job())
        await h.advance(1)
        await h.cancel(job_id)
        reader = await Reader().follow(h, job_id)
    assert (reader.shown, reader.status.state) == ({None: ["partial"]}, "Cancelled")


@pytest.mark.parametrize("is_recorded", [True, False])
def test_the_record_of_a_loser_that_wins_a_reopened_race_lacks_its_values(app, is_recorded):
    has_credit = False

    def blocking(ctx) -> str:
        """A thread that returns after it has lost is recorded."""
        ctx.cancelled.wait_blocking(2)
        ctx.emit("slow")
        return "slow"

    async def cancellable(ctx) -> str:
        ctx.emit("slow")
        await asyncio.sleep(2)
        return "slow"

    slow = blocking if is_recorded else cancellable

    async def fast() -> str:
        await asyncio.sleep(10 if has_credit else 1)
        raise GiveUp("no credit")

    @app.job("race", emits=str)
    async def race(ctx: StrictContext) -> str:
        return (await ctx.race("models", slow=ctx.step("slow", slow, ctx), fast=ctx.step("fast", fast)))[1]

    reader = Reader()
    with SyncHarness(app) as h:
        job_id = h.enqueue(race.job())
        assert h.wait(job_id).state == "DeadLettered"
        has_credit = True
        h.requeue(job_id)
        for update in h.follow(job_id):
            reader.apply(update)
        assert h.result(job_id) == "slow"
    assert (reader.shown, reader.status.dropped) == (
        ({}, True) if is_recorded else ({"slow": ["slow"]}, False)
    )


async def test_middleware_that_calls_the_handler_again_withdraws_the_first_call():
    async def twice(_, call_next):
        await call_next()
        await call_next()

    app = App(middleware=[twice])

    @app.job("greet", emits=str)
    def greet(ctx: JobContext) -> None:
        ctx.emit("hello")

    assert (await read(app, greet)).shown == {None: ["hello"]}


@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_thread_without_context_emits_only_if_its_try_is_certain(app, caplog, has_failed):
    def speak(ctx, error) -> None:
        thread = threading.Thread(target=ctx.emit, args=["word"])
        thread.start()
        thread.join()
        if error:
            raise GiveUp

    @app.job("threads", emits=str)
    async def threads(ctx: StrictContext) -> None:
        with suppress(StepFailed):
            await ctx.step("first", speak, ctx, has_failed)
        await ctx.step("second", speak, ctx, False)

    reader = await read(app, threads)
    assert reader.shown == ({} if has_failed else {"first": ["word"], "second": ["word"]})
    assert reader.status.dropped == ("asyncio.to_thread" in caplog.text) == has_failed


async def test_what_a_failed_try_has_left_running_does_not_join_the_next_try(app):
    timers = []

    async def speak(ctx) -> None:
        if not timers:
            timers.append(asyncio.get_running_loop().call_later(20, ctx.emit, "late"))
            raise TryAgain(delay=0)
        await asyncio.sleep(30)
        ctx.emit("right")

    @app.job("again", emits=str)
    async def again(ctx: StrictContext) -> None:
        await ctx.gather(ctx.step("speak", speak, ctx), ctx.step("other", asyncio.sleep, 100))

    reader = await read(app, again)
    assert (reader.shown, reader.status.attempt, reader.status.dropped) == ({"speak": ["right"]}, 1, False)


async def test_a_task_of_a_finished_step_cannot_emit_for_the_next_one_in_silence(app, caplog):
    async def connect(ctx) -> None:
        asyncio.get_running_loop().call_later(1, ctx.emit, "lost")

    @app.job("session", emits=str)
    async def session(ctx: StrictContext) -> None:
        await ctx.step("connect", connect, ctx)
        await ctx.step("ask", asyncio.sleep, 2)

    reader = await read(app, session)
    assert (reader.shown, reader.status.dropped) == ({}, True)
    assert "'connect'" in caplog.text


@pytest.mark.parametrize("failing_at", [None, 1, 3])
async def test_a_try_that_resumes_behind_withdrawn_values_lacks_them(app, failing_at):
    @app.job("import", emits=int)
    async def import_orders(ctx: JobContext) -> None:
        while (number := ctx.cursor or 0) < 4:
            if (number, ctx.attempt) == (failing_at, 1):
                raise OSError
            if number > 1:
                ctx.emit(number)
            ctx.save_cursor(number + 1)

    reader = await read(app, import_orders)
    assert (reader.shown[None], reader.status.dropped) == (
        ([3], True) if failing_at == 3 else ([2, 3], False)
    )


@pytest.mark.parametrize("has_context", [True, False])
@pytest.mark.parametrize(("failing_at", "shown"), [(0, [0, 1, 2]), (2, [2])])
async def test_only_the_cursor_of_an_earlier_try_leaves_a_gap(app, failing_at, shown, has_context):
    def loop(ctx):
        while (number := ctx.cursor or 0) < 3:
            ctx.emit(number)
            if (number, ctx.attempt) == (failing_at, 1):
                raise OSError
            ctx.save_cursor(number + 1)

    @app.job("import", emits=int)
    async def import_orders(ctx: JobContext) -> None:
        if has_context:
            loop(ctx)
        else:
            await asyncio.get_running_loop().run_in_executor(None, loop, ctx)

    reader = await read(app, import_orders)
    assert (reader.shown[None], reader.status.dropped) == (shown, failing_at > 0)


@pytest.mark.parametrize(("failing_at", "shown"), [(None, [0, 1, 2]), (0, [0, 1, 2]), (2, [2])])
async def test_a_cursor_that_is_passed_to_a_step_leaves_a_gap_too(app, failing_at, shown):
    async def loop(ctx: StrictContext, start: int) -> None:
        for number in range(start, 3):
            ctx.emit(number)
            if (number, ctx.attempt) == (failing_at, 1):
                raise OSError
            ctx.save_cursor(number + 1)

    async def other(ctx: StrictContext) -> None:
        ctx.emit(9)
        if ctx.attempt == 1:
            raise OSError

    @app.job("import", emits=int)
    async def import_orders(ctx: StrictContext) -> None:
        await ctx.gather(ctx.step("other", other, ctx), ctx.step("loop", loop, ctx, ctx.cursor or 0))

    reader = await read(app, import_orders)
    assert (reader.shown, reader.status.dropped) == ({"other": [9], "loop": shown}, failing_at == 2)


async def test_a_job_that_polls_with_a_cursor_before_it_emits_lacks_nothing(app):
    @app.job("poll", emits=int)
    async def poll(ctx: JobContext) -> None:
        if ctx.attempt == 2:  # it does not touch the cursor
            raise Snooze(1)
        if (polls := ctx.cursor or 0) < 3:
            ctx.save_cursor(polls + 1)
            raise GiveUp if polls == 2 else Snooze(1)
        ctx.emit(polls)

    async with Harness(app) as h:
        job_id = await h.enqueue(poll.job())
        assert (await h.wait(job_id)).state == "DeadLettered"
        await h.requeue(job_id)
        reader = await Reader().follow(h, job_id)
    assert (reader.shown, reader.status.dropped) == ({None: [3]}, False)


async def test_a_job_that_ran_before_its_type_declared_emits_lacks_its_values(slow):
    old = (earlier := App()).job("slow")(lambda: None)
    async with Harness(earlier) as h:
        job_id = await h.enqueue(old.job())
        assert [(await Reader().follow(h, job_id, each)).status.dropped for each in (old, slow)] == [
            False,
            True,
        ]


@pytest.mark.parametrize("method", ["close", "aclose"])
def test_a_view_can_peek_at_a_sync_follower_and_close_it(app, slow, method):
    with SyncHarness(app) as h:
        updates = app.sync_client().follow(h.enqueue(slow.job()))
        assert next(updates).state == "Scheduled"
        getattr(updates, method)()
        assert list(updates) == []


def test_a_sync_follower_continues_after_a_loop_was_left(app, slow):
    with SyncHarness(app) as h:
        updates = h.follow(h.enqueue(slow.job()))
        assert any(update.state == "Scheduled" for update in updates)
        assert list(updates)[-1].state == "Succeeded"


async def test_a_value_that_is_too_large_is_dropped_alone(app, caplog):
    @app.job("large", emits=str)
    async def large(ctx: JobContext) -> None:
        for value in ("a", "b" * 70_000, "c"):
            ctx.emit(value)

    reader = await read(app, large)
    assert (reader.shown, reader.status.state, reader.status.dropped) == (
        {None: ["a", "c"]},
        "Succeeded",
        True,
    )
    assert "70,002 bytes" in caplog.text


async def test_mistakes_are_refused_with_their_remedy(app):
    @app.job("undeclared", retry=Retry(1))
    async def undeclared(ctx: JobContext) -> None:
        ctx.emit("a")

    @app.job("mistyped", emits=str, retry=Retry(1))
    async def mistyped(ctx: JobContext) -> None:
        ctx.emit(None)

    @app.job("outside", emits=str)
    async def outside(ctx: StrictContext) -> None:
        with suppress(Exception):
            ctx.emit("a")

    @app.job("stepless", emits=str)
    async def stepless(ctx: JobContext) -> None:
        await ctx.step("a", print)

    @app.chunk("chunk", size=1, wait=0)
    async def chunk(contexts: list[JobContext], _: list[int]) -> None:
        contexts[0].emit("a")

    jobs = {
        "emits=str": undeclared.job(),
        "does not fit its type": mistyped.job(),
        "within a step": outside.job(),
        "StrictContext": stepless.job(),
        "chunk cannot emit": chunk.job(1),
    }
    async with Harness(app) as h:
        for remedy, job in jobs.items():
            ended = await h.wait(await h.enqueue(job))
            assert (ended.state, ended.attempt) == ("DeadLettered", 1)
            assert remedy in str(h.failures[-1].error)


@pytest.mark.parametrize("emits", [True, threading.Thread])
def test_emits_must_be_a_type_that_has_json(app, emits):
    with pytest.raises(DefinitionError, match="emits"):
        app.job("wrong", emits=emits)(lambda: None)


async def test_keep_alives_repeat_the_status_and_keep_the_cursor(app, slow):
    async with Harness(app) as h:
        job_id, start = await h.enqueue(slow.job()), h.now
        seen = [
            ((h.now - start).seconds, each)
            async for each in h.follow(job_id, keep_alive=timedelta(seconds=30))
        ]
        quiet = [(at, each) for at, each in seen if 10 < at < 100]
        assert [at - quiet[0][0] for at, _ in quiet] == [0, 30, 60]
        assert {each.progress.done for _, each in quiet} == {1}
        assert (await anext(h.follow(job_id, after=quiet[-1][1].cursor))).values == ["two"]


@pytest.mark.parametrize("cursor", ["x", "1", "1-", "-1-1", "1-1-1", "9" * 30 + "-1", "1-1\n1", "²-1", 7])
async def test_a_malformed_cursor_is_refused_at_the_call(app, cursor):
    with pytest.raises(InvalidCursor, match="malformed"):
        Harness(app).follow("default/a", after=cursor)


async def test_the_cursor_of_an_earlier_job_with_the_same_id_is_refused(app, slow):
    async with Harness(app) as h:
        reader = await Reader().follow(h, job_id := await h.enqueue(slow.job(), key="a"))
        await h.purge(job_id)
        with pytest.raises(JobPurged):
            await reader.follow(h, job_id)
        await h.advance(timedelta(days=30))
        await h.enqueue(slow.job(), key="a")
        assert (await Reader().follow(h, job_id)).shown == {None: ["one", "two"]}
        with pytest.raises(InvalidCursor, match="default/a"):
            await reader.follow(h, job_id)


async def test_a_follower_ends_although_its_job_does_not(app, slow):
    async with Harness(app) as h:
        with pytest.raises(WaitTimeout, match="not in Postgres"):
            await anext(h.follow("default/unknown", after=""))
        await h.pause("default")
        purged, erased, stuck = ids = [await h.enqueue(slow.job(), data_key=key) for key in "abc"]
        followers = {each: h.follow(each) for each in ids}
        for each in followers.values():
            await anext(each)
        await h.cancel(purged)
        await h.purge(purged)
        await h.erase("b")
        for job_id, error in ((purged, JobPurged), (erased, DataKeyErased), (stuck, HarnessError)):
            with pytest.raises(error):
                await anext(followers[job_id])


@pytest.mark.parametrize(("wire_name", "message"), [("other", "job type"), ("slow", "does not fit")])
async def test_a_handler_that_does_not_fit_the_values_is_refused(app, slow, wire_name, message):
    async with Harness(app) as h:
        with pytest.raises(ValueUnreadable, match=message):
            await Reader().follow(
                h, await h.enqueue(slow.job()), App().job(wire_name, emits=int)(lambda: None)
            )
