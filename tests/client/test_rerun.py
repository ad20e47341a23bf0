"""Reruns: copies of jobs that have ended."""

from datetime import timedelta

import pytest

from tidelog import App, Conflict, Duplicate, InvalidCommand, JobContext, Retry, Signal, every
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness
from tidelog_events.replies import Result
from tidelog_events.specs import JobSpec

app = App()


@app.job("work", queue="q")
async def work(ctx: JobContext, number: int = 0, tags: int = 0) -> str:
    for each in range(tags):
        ctx.add_tag(f"added-{each}")
    assert number >= 0
    return ctx.due_time.isoformat()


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
