"""Batches and follow-ups, as an application uses them."""

from collections.abc import AsyncIterator

import pytest

from tidelog import App, BatchIncomplete, BatchNotOpen, InvalidCommand, JobContext, NewJob, NotOpen
from tidelog.handler.context import InvalidFollowUp
from tidelog.testing import Harness

app = App()


@app.job("resize")
async def resize(image: int) -> int:
    if image < 0:
        raise ValueError("no such image")
    return image


@app.job("report")
async def report(ctx: JobContext) -> list[object]:
    assert ctx.batch is not None
    return [ctx.batch.succeeded, ctx.batch.failed, [member.output_value async for member in ctx.members()]]


@app.job("report-in-a-thread")
def report_in_a_thread(ctx: JobContext) -> list[object]:
    return [member.output_value for member in ctx.members_blocking()]


async def test_a_batch_runs_after_its_members() -> None:
    async with Harness(app) as h:
        async with h.client.batch(report.job(), mode="OnAnyTerminal") as batch:
            await batch.enqueue(resize.job(image=-1))
            assert await batch.enqueue_many(resize.job(image=number) for number in (7, 8)) == 2
            await h.run_due()
            h.assert_state(batch.job_id, "AwaitingParent")
        await h.run_until_idle()
        h.assert_output(batch.job_id, [2, 1, [None, 7, 8]])
        with pytest.raises(BatchNotOpen, match="not an open batch"):
            await batch.enqueue(resize.job(image=9))
        with pytest.raises(NotOpen):
            await h.close_batch(batch.job_id)


async def test_a_handler_in_a_thread_reads_the_members() -> None:
    async with Harness(app) as h:
        async with h.client.batch(report_in_a_thread.job()) as batch:
            await batch.enqueue_many([resize.job(image=1)])
        await h.run_due()
        h.assert_output(batch.job_id, [1])


async def test_a_batch_of_any_size_is_sent_in_chunks() -> None:
    taken = 0

    async def images() -> AsyncIterator[NewJob]:
        nonlocal taken
        for number in range(10_001):
            taken += 1
            yield NewJob(resize.job(image=number), key=str(number), member_of="default/all")

    async with Harness(app) as h:
        async with h.client.batch(report.job(), key="all") as batch:
            assert await batch.enqueue_many(images()) == 10_001
        assert len(h.jobs(wire_name="resize")) == 10_001
        record = h.assert_state(batch.job_id, "AwaitingParent")
        assert record.batch is not None
        assert record.batch.members == taken


async def images_until_an_error() -> AsyncIterator[NewJob]:
    yield NewJob(resize.job(image=1), key="1", member_of="default/nightly")
    raise RuntimeError("no more images")


async def test_a_batch_whose_block_raises_stays_open_and_can_be_continued() -> None:
    async with Harness(app) as h:
        with pytest.raises(RuntimeError, match="no more images") as raised:
            async with h.client.batch(report.job(), key="nightly") as batch:
                await batch.enqueue_many(images_until_an_error())
        assert "tidelog batch default/nightly --close" in raised.value.__notes__[0]
        await h.run_due()
        h.assert_state(batch.job_id, "AwaitingParent")
        for _ in range(2):  # the second time, there is nothing left to do
            async with h.client.batch(report.job(), key="nightly") as again:
                await again.enqueue(resize.job(image=1), key="1")
            await h.run_due()
        h.assert_output(batch.job_id, [1, 0, [1]])


async def test_a_batch_is_continued_by_its_id() -> None:
    async with Harness(app) as h:
        batch_id = await h.enqueue(report.job(), batch=True)
        await h.enqueue(resize.job(image=1), member_of=batch_id)
        async with h.client.continue_batch(batch_id) as batch:
            await batch.enqueue(resize.job(image=2))
        await h.run_due()
        h.assert_output(batch_id, [2, 0, [1, 2]])


async def test_members_that_cannot_join_are_named() -> None:
    async with Harness(app) as h, h.client.batch(report.job()) as batch:
        with pytest.raises(InvalidCommand, match="member_of must belong to the job's queue, images"):
            await batch.enqueue("resize", {"image": 1}, queue="images")
        with pytest.raises(ValueError, match="member_of="):
            await batch.enqueue_many([NewJob(resize.job(image=1), key="1")])
        await h.cancel(batch.job_id)
        with pytest.raises(BatchIncomplete, match="not an open batch"):
            await batch.enqueue_many([resize.job(image=1)])


LINKS = {"/": ["/a", "/b"], "/a": ["/", "/b", "/c"], "/b": [], "/c": ["/a"]}


@app.job("crawl")
async def crawl(ctx: JobContext, url: str) -> str:
    for link in LINKS[url]:
        ctx.follow_up(crawl.job(url=link), key=f"page{link.replace('/', '-')}", same_batch=True)
    return url


async def test_a_recursive_job_ends_with_one_report() -> None:
    async with Harness(app) as h:
        async with h.client.batch(report.job()) as batch:
            await batch.enqueue(crawl.job(url="/"), key="page-")
        await h.run_due()
        h.assert_output(batch.job_id, [4, 0, ["/", "/a", "/b", "/c"]])


@app.job("start")
async def start(ctx: JobContext, fails: bool = False) -> None:
    assert ctx.follow_up("resize", {"image": 1}, key="plain", parents=[ctx.job_id]) == "default/plain"
    final = ctx.follow_up(report.job(), batch=True)
    ctx.follow_up(resize.job(image=2), member_of=final)
    if fails and ctx.attempt == 1:
        raise RuntimeError("no")


@app.job("mistakes")
def mistakes(ctx: JobContext) -> None:
    with pytest.raises(InvalidFollowUp, match="same_batch needs a batch"):
        ctx.follow_up(resize.job(image=1), same_batch=True)
    with pytest.raises(InvalidFollowUp, match="only one parent"):
        ctx.follow_up(resize.job(image=1), parents=["default/other"])
    with pytest.raises(InvalidCommand, match="priority"):
        ctx.follow_up(resize.job(image=1), priority=7)
    for number in range(100):
        ctx.follow_up(resize.job(image=number), key=str(number))
    ctx.follow_up(resize.job(image=1), key="1")  # the same again
    with pytest.raises(InvalidFollowUp, match="100 follow-ups already"):
        ctx.follow_up(resize.job(image=100))


async def test_only_a_success_starts_follow_ups() -> None:
    async with Harness(app) as h:
        await h.enqueue(start.job(fails=True))
        await h.run_due()
        assert not h.jobs(wire_name="resize")
        await h.run_until_idle()
        h.assert_output("default/plain", 1)
        [final] = h.jobs(wire_name="report")
        h.assert_output(final.job_id, [1, 0, [2]])


async def test_invalid_follow_ups_are_errors_in_the_handler() -> None:
    async with Harness(app, raise_failures=True) as h:
        await h.enqueue(mistakes.job())
        await h.run_due()
        assert len(h.jobs(wire_name="resize")) == 100
