"""Reruns: copies of jobs that have ended."""

from datetime import timedelta

import pytest

from tidelog import App, Conflict, Duplicate, InvalidCommand, JobContext, Retry, Signal, every
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness
from tidelog_events.replies import Result
from tidelog_events.specs import JobSpec

pytestmark = pytest.mark.usefixtures("read_model")

app = App()


@app.job("work", queue="q")
async def work(ctx: JobContext, number: int = 0, tags: int = 0) -> str:
    for each in range(tags):
        ctx.add_tag(f"added-{each}")
    assert number >= 0
    return ctx.due_time.isoformat()


@app.job("fail", queue="q", retry=Retry(1))
async def fail(number: int) -> None:
    raise ValueError(number)


@app.job("late", queue="late", retry=Retry(1))
async def late(*, fails: bool) -> None:
    assert not fails


async def test_a_copy_has_the_options_of_the_job_and_is_made_once_in_each_generation():
    options = {"priority": "high", "concurrency_key": "c", "unique_key": "u", "workflow_id": "w"}
    async with Harness(app) as h:
        parent = await h.enqueue(work.job())
        await h.enqueue(work.job(7), key="a", parents=[parent], tags=["red"], retry=Retry(3), **options)
        await h.advance(60)
        await h.purge(parent)
        planned = await h.rerun("q/a", dry_run=True)
        assert h.job(planned) is None
        copy = await h.rerun("q/a", actor="ann")
        assert copy == planned == await h.rerun("q/a")
        for dry_run in (False, True):
            with pytest.raises(Duplicate):
                await h.rerun("q/a", on_duplicate="raise", dry_run=dry_run)
        with pytest.raises(Conflict):
            await h.rerun("q/a", generation=2)
        assert await h.run_due() == 1
        original, copied = h.job("q/a"), h.job(copy)
        differences = [n for n in JobSpec.__struct_fields__ if getattr(original, n) != getattr(copied, n)]
        assert (differences, list(copied.tags)) == (["tags"], ["red", ("rerun_of", "a")])
        assert (copied.state, copied.output_value) == ("Succeeded", h.now.isoformat())

        second = await h.rerun(copy)
        assert second == await h.rerun("q/a", generation=2) != copy
        assert h.job(second).tags == copied.tags

        await h.purge("q/a")
        await h.enqueue(work.job(), key="a")
        await h.run_due()
        assert await h.rerun("q/a") not in {copy, second}, "it is another job with the same id"


async def test_a_list_may_be_rerun_again_after_its_copies_have_succeeded():
    async with Harness(app) as h:
        for number in (-1, 1, 2):
            await h.enqueue(work.job(number, tags=32), tags=["own"], retry=Retry(1))
            await h.advance(1)
        jobs = h.client.jobs(queue="q")
        tried = await jobs.rerun(dry_run=True)
        assert (tried.matched, tried.done, tried.refused, len(h.jobs())) == (2, 0, 0, 3)
        assert (await jobs.rerun(snapshot=tried.snapshot)).done == 2
        assert [job.payload_value["number"] for job in h.jobs(state="Scheduled")] == [1, 2]
        assert await h.run_due() == 2

        for dry_run in (True, False):
            again = await jobs.rerun(dry_run=dry_run)
            assert (again.done, [result for _, result in again.skipped]) == (0, [Result.DUPLICATE] * 4)
        tried = await jobs.rerun(generation=2, dry_run=True)
        assert tried.matched - tried.refused == (await jobs.rerun(generation=2)).done == 2
        assert (await h.client.jobs(states=["DeadLettered"]).rerun()).done == 1


async def ended_in_lines(h: Harness, action: str, count: int) -> None:
    """Jobs of three keys and of none, which have left their lines. Their ids sort against their order."""
    for number in range(count):
        key = ("a", "b", "c", None)[number % 4]
        job = work.job(number) if action == "rerun" else fail.job(number)
        job_id = await h.enqueue(job, key=f"{count - number:04}", order_key=key)
        await h.advance(1)
        if key and action == "requeue":
            await h.skip(job_id)


def lines(h: Harness) -> list[list[int]]:
    waiting = sorted(
        (job for job in h.jobs() if job.order_position is not None), key=lambda job: job.order_position
    )
    return [[job.payload_value["number"] for job in waiting if job.order_key == key] for key in "abc"]


@pytest.mark.parametrize("action", ["rerun", "requeue"])
@pytest.mark.parametrize(("limit", "first"), [(None, 0), (28, 12)])
async def test_a_list_keeps_the_order_of_each_key_across_pages(monkeypatch, action, limit, first):
    monkeypatch.setattr("tidelog.client.lists.bulk_run.MAX_PAGE", 7)
    async with Harness(app) as h:
        await ended_in_lines(h, action, 40)
        progress = []
        result = await getattr(h.client.jobs(queue="q"), action)(limit=limit, on_progress=progress.append)
        assert lines(h) == [list(range(first + key, 40, 4)) for key in range(3)]
        assert (result.matched, result.done, result.after is None) == (40 - first, 40 - first, limit is None)
        assert progress[-1] == result
        assert {each.after for each in progress[:-1]} == {None}, "a cursor would skip jobs that are not done"


@pytest.mark.parametrize("action", ["rerun", "requeue"])
@pytest.mark.parametrize(("counted", "total"), [(None, 20), (100, 20), (12, 12)])
async def test_oldest_first_keeps_the_order_across_calls(action, counted, total):
    async with Harness(app) as h:
        await ended_in_lines(h, action, 20)
        await h.advance(1)
        act = getattr(h.client.jobs(), action)
        snapshot = counted and (await act(oldest_first=True, dry_run=True, limit=counted)).snapshot
        results = [await act(oldest_first=True, limit=5, snapshot=snapshot)]
        await h.pause("q")
        await h.enqueue(late.job(fails=action == "requeue"))
        assert await h.run_due() == 1  # it ends after the first call, as a copy or a requeued job would
        while results[-1].after:
            results.append(await act(oldest_first=True, limit=5, snapshot=snapshot, after=results[-1].after))
        assert lines(h) == [list(range(key, total, 4)) for key in range(3)]
        assert sum(each.matched + each.newer + each.changed for each in results) == total
        with pytest.raises(InvalidCommand, match="oldest_first"):
            await act(oldest_first=True, after=(await h.client.jobs().page(limit=1)).after)


async def test_cancelled_jobs_are_rerun_as_they_were_enqueued():
    async with Harness(app) as h:
        job_ids = [await h.enqueue(work.job(number), order_key="a") for number in range(3)]
        for job_id in reversed(job_ids):
            await h.cancel(job_id)
        await h.client.jobs(states=["Cancelled"]).rerun()
        assert lines(h)[0] == [0, 1, 2]


async def test_a_copy_keeps_the_order_key_and_a_deadline_only_until_that_has_passed():
    async with Harness(app) as h:
        job_id = await h.enqueue(work.job(), order_key="account", expires_in=60)
        await h.run_due()
        early = h.job(await h.rerun(job_id))
        assert (early.order_key, early.deadline) == ("account", h.job(job_id).deadline)
        await h.advance(60)
        late = await h.client.wait(await h.rerun(job_id, generation=2))
        assert (late.state, late.order_key, late.deadline) == ("Succeeded", "account", None)


async def test_an_encrypted_payload_is_copied_as_it_is_stored():
    encrypted = App(encryption=Encryption(Keys({"k": bytes(32)}, current="k")))

    @encrypted.job("double")
    async def double(name: str) -> str:
        return 2 * name

    async with Harness(encrypted) as h:
        job_id = await h.enqueue(double.job("ann@"), data_key="user-1")
        await h.run_due()
        copy = await h.rerun(job_id)
        assert h.job(copy).payload == h.job(job_id).payload
        assert b"ann@" not in h.job(copy).payload
        assert (await h.client.wait(copy)).output_value == "ann@ann@"


async def test_jobs_that_a_copy_cannot_replace_are_refused():
    async with Harness(app) as h:
        await h.enqueue(work.job(), key="waits", delay=60)
        await h.enqueue(work.job(-1), key="fails", retry=Retry(1))
        await h.enqueue(work.job(), key="child", parents=["q/fails"])
        await h.enqueue(work.job(), key="signalled", signal=Signal("go"))
        await h.signal("go", queue="q")
        async with h.client.batch(work.job(), key="batch") as batch:
            member = await batch.enqueue(work.job())
        await h.run_due()
        reasons = {"waits": "not ended", "child": "revive", "signalled": "signal", "batch": "no members"}
        for key, reason in {**reasons, "none": "does not exist"}.items():
            with pytest.raises(InvalidCommand, match=reason):
                await h.rerun(f"q/{key}")
        with pytest.raises(InvalidCommand, match="generation is 0"):
            await h.rerun(member, generation=0)
        result = await h.client.jobs(states=["Succeeded", "Cancelled"]).rerun()
        assert (result.done, result.refused) == (1, 3)


async def test_the_copy_of_a_scheduled_job_works_on_the_same_tick():
    hourly = App()
    hourly.schedule("q/hourly", every(hours=1), hourly.job("work", queue="q")(work.function).job())
    async with Harness(hourly, schedules=True) as h:
        await h.advance(timedelta(minutes=90))
        [job] = h.jobs()
        copy = await h.rerun(job.job_id)
        await h.run_due()
        assert h.job(copy).output_value == job.output_value == "2026-01-01T01:00:00+00:00"
