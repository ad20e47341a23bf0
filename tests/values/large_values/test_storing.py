"""Which values a worker puts into the store, and what it does while the store is down."""

from collections import Counter
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from tidelog import App, JobContext, Settings, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, WorkerSettings
from tidelog.values.stores import MemoryValues


@pytest.fixture(params=[False, True], ids=["plain", "encrypted"])
def encryption(request):
    return Encryption(Keys({"k": bytes(32)})) if request.param else None


@pytest.fixture
def app(encryption):
    return App(Settings(large_values="postgres"), encryption=encryption)


async def test_a_small_follow_up_stays_in_the_log_and_runs(app):
    @app.job("echo")
    async def echo(text: str) -> str:
        return text

    @app.job("first")
    async def first(ctx: StrictContext) -> None:
        ctx.follow_up(echo.job("Quillfeather"), key="next")

    async with Harness(app, raise_failures=True) as harness:
        await harness.enqueue(first.job())
        await harness.run_due()
        harness.assert_output("default/next", "Quillfeather")
        assert not await harness.client.large_values.store.ids()
        assert (b"Quillfeather" in b"".join(harness.script())) == (app.encryption is None)


async def test_a_chunk_that_is_called_again_starts_no_follow_up_of_its_failed_call(app):
    calls, seen = count(1), []

    @app.job("store")
    async def store(text: str) -> None:
        seen.append(text[0])

    @app.chunk("embed", size=2, wait=1, calls=1)
    async def embed(contexts: list[JobContext], size: list[int]) -> None:
        call = next(calls)
        for ctx, times in zip(contexts, size, strict=True):
            ctx.follow_up(store.job(str(call) * times))
        if call == 1:
            raise ConnectionError("the commit has failed")

    async with Harness(app, worker=WorkerSettings(concurrency=4)) as harness:
        for _ in range(2):
            await harness.enqueue(embed.job(300_000))
        await harness.advance(10)
    assert seen == ["2", "2"]


async def test_steps_go_to_the_store_once_an_attempt_has_used_their_room_in_the_log(app):
    @app.job("pages")
    async def pages(ctx: StrictContext) -> int:
        return sum([len(await ctx.step(f"page-{n}", lambda: "x" * 40_000)) for n in range(7)])

    async with Harness(app, raise_failures=True) as harness:
        assert await harness.call(pages.job()) == 280_000
        assert len(await harness.client.large_values.store.ids()) == 6


@pytest.mark.parametrize("is_step", [False, True], ids=["output", "step"])
async def test_finished_work_waits_for_the_store_and_is_not_repeated(app, is_step, caplog):
    runs = []

    async def render() -> str:
        runs.append("render")
        return "x" * 100_000

    @app.job("report")
    async def report(ctx: StrictContext) -> str:
        return await (ctx.step("render", render) if is_step else render())

    async with Harness(app) as harness:
        job_id = await harness.enqueue(report.job())
        with patch.object(MemoryValues, "put", side_effect=OSError("no space left")):
            await harness.advance(120)
        await harness.advance(60)
        assert (harness.assert_output(job_id, "x" * 100_000).attempt, runs) == (1, ["render"])
    [warning, *_] = [each for each in caplog.records if "waits to store a large value" in each.message]
    assert warning.job_id == job_id
    assert "no space left" in warning.message


@pytest.mark.parametrize("slots", [1, 4])
async def test_by_default_even_a_long_outage_repeats_no_finished_work(app, slots):
    runs = []

    @app.job("render")
    async def render(ctx: JobContext) -> str:
        runs.append(ctx.job_id)
        return "x" * 100_000

    async with Harness(app, worker=WorkerSettings(concurrency=slots), raise_failures=True) as harness:
        job_ids = [await harness.enqueue("render") for _ in range(slots)]
        with patch.object(MemoryValues, "put", side_effect=OSError("no such bucket")):
            await harness.advance(200)
        await harness.advance(200)
        for job_id in job_ids:
            harness.assert_state(job_id, "Succeeded")
    assert runs == job_ids


@pytest.mark.parametrize("kind", ["output", "plain output", "step", "caught step", "follow-up", "child"])
@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.slow
async def test_a_store_that_keeps_failing_leaves_half_of_the_slots_to_other_jobs(encryption, kind, slots):
    app = App(Settings(large_values="postgres", large_values_return_after=30), encryption=encryption)
    big, runs = "x" * 100_000, Counter()

    @app.job("echo")
    async def echo(text: str) -> int:
        return len(text)

    @app.job("plain output")
    def plain(ctx: JobContext) -> str:
        runs[ctx.job_id] += 1
        return big

    @app.job("caught step")
    async def catches(ctx: StrictContext) -> None:
        runs[ctx.job_id] += 1
        with suppress(Exception):
            await ctx.step("draw", lambda: big)

    async def strict(ctx: StrictContext) -> str | None:
        if kind == "child":
            await ctx.call("draw", echo.job(big))
            return None
        runs[ctx.job_id] += 1
        if kind == "step":
            await ctx.step("draw", lambda: big)
        elif kind == "follow-up":
            ctx.follow_up(echo.job(big))
        return big if kind == "output" else None

    if kind not in {"plain output", "caught step"}:
        app.job(kind)(strict)
    async with Harness(app, worker=WorkerSettings(concurrency=slots), raise_failures=True) as harness:
        large = [await harness.enqueue(kind) for _ in range(slots)]
        with patch.object(MemoryValues, "put", side_effect=OSError("no such bucket")):
            await harness.advance(20)
            small = await harness.enqueue(echo.job("small"))
            await harness.advance(5)
            harness.assert_state(small, "Scheduled")
            await harness.advance(40)
            harness.assert_output(small, 5)
        await harness.advance(200)
        for job_id in large:
            harness.assert_state(job_id, "Succeeded")
            assert "retry_scheduled" not in [event.TYPE for event in harness.history(job_id)]
        assert await harness.client.large_values.store.ids()
    if kind != "child":
        assert list(runs.values()).count(1) == slots // 2


async def test_a_worker_downloads_the_small_output_of_a_child_once(app):
    @app.job("page")
    async def page() -> str:
        return "x" * 600

    @app.job("book")
    async def book(ctx: StrictContext) -> None:
        for number in range(8):
            assert len(await ctx.call(f"page-{number}", page.job())) == 600
            await ctx.sleep(f"pause-{number}", 1)

    async with Harness(app, raise_failures=True) as harness:
        with patch.object(MemoryValues, "get", autospec=True, side_effect=MemoryValues.get) as get:
            await harness.call(book.job())
        assert get.call_count == 8


async def test_a_process_keeps_only_a_few_mebibytes_of_values(app):
    async with Harness(app) as harness:
        values = harness.client.large_values
        references = [await values.put(b'"%b"' % (b"x" * 60_000)) for _ in range(100)]
        with patch.object(MemoryValues, "get", autospec=True, side_effect=MemoryValues.get) as get:
            for reference in (*references, references[-1], references[0]):
                await values.get(reference)
        assert get.call_count == 101
