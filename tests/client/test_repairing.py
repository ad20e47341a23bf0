"""After an outage, the jobs of a list are revived or rescheduled together."""

from datetime import timedelta

import pytest

from tidelog import App, InvalidCommand, Retry
from tidelog.testing import Harness, SyncHarness, WorkerSettings

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
bank = {"is_down": True}


@app.job("book", retry=Retry(max_attempts=1))
async def book() -> None:
    if bank["is_down"]:
        raise ConnectionError("the bank does not answer")


@pytest.fixture(autouse=True)
def outage(monkeypatch):
    monkeypatch.setitem(bank, "is_down", True)
    monkeypatch.setattr("tidelog.client.lists.bulk_run.MAX_PAGE", 3)


async def test_dependents_are_revived_parents_first_across_partitions():
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=("a", "b", "c"))) as h:
        batch = await h.enqueue(book.job(), queue="a", batch=True)
        chain = [await h.enqueue(book.job(), queue="a", member_of=batch)]
        await h.close_batch(batch)
        for queue in "aabcbcabc":
            chain.append(await h.enqueue(book.job(), queue=queue, parents=chain[-1:]))
        unwanted = await h.enqueue(book.job(), delay=60)
        orphan = await h.enqueue(book.job(), parents=[unwanted])
        await h.cancel(unwanted)
        await h.run_due()
        bank["is_down"] = False
        await h.client.jobs().requeue()
        tried = await h.client.jobs().revive(dry_run=True)
        result = await h.client.jobs().revive(snapshot=tried.snapshot, actor="ann")
        assert (tried.matched, result.matched, result.done, result.changed) == (11, 11, 10, 0)
        assert (result.skipped, result.after) == (((orphan, "NotRevivable"),), None)
        await h.run_due()
        assert {job.job_id for job in h.jobs(state="Succeeded")} == {batch, *chain}


@pytest.mark.parametrize("delay", [None, 7_200, 86_400])
def test_each_job_is_rescheduled_once(delay):
    with SyncHarness(app) as h:
        ids = [h.enqueue(book.job(), retry=Retry(delays=[3_600 * hours])) for hours in range(1, 8)]
        planned = h.enqueue(book.job(), delay=600)
        h.run_due()
        assert h.client.jobs(retrying=True).reschedule(delay=delay).done == 7
        moved = [event for event in h.transitions() if event.TYPE == "rescheduled"]
        assert sorted(event.job_id for event in moved) == sorted(ids)
        assert {h.job(job_id).due_time for job_id in ids} == {moved[0].at + (delay or 0) * 1_000_000}
        assert h.job(planned).due_time == moved[0].at + 600_000_000


async def test_a_reschedule_continues_only_within_a_snapshot():
    async with Harness(app) as h:
        await h.enqueue_many([book.job() for _ in range(5)])
        jobs, due = h.client.jobs(), h.now + timedelta(hours=1)
        snapshot = (await jobs.reschedule(dry_run=True)).snapshot
        results = [await jobs.reschedule(due=due, limit=2, snapshot=snapshot)]
        with pytest.raises(InvalidCommand, match="needs the snapshot"):
            await jobs.reschedule(due=due, after=results[0].after)
        while after := results[-1].after:
            results.append(await jobs.reschedule(due=due, limit=2, snapshot=snapshot, after=after))
        assert [sum(getattr(each, name) for each in results) for name in ("done", "changed")] == [5, 0]
        with pytest.raises(ValueError, match="only one is possible"):
            await jobs.reschedule(due=due, delay=1)


async def test_a_revive_with_a_limit_begins_with_the_parents_and_counts_only_its_own_jobs():
    async with Harness(app) as h:
        for _ in range(4):
            await h.cancel(await h.enqueue(book.job(), delay=60))
        chain = [await h.enqueue(book.job())]
        for key in "uvwxyz":
            chain.append(await h.enqueue(book.job(), key=key, parents=chain[-1:]))
        await h.run_due()
        await h.client.jobs().requeue()
        assert [(await h.client.jobs().revive(limit=2)).done for _ in range(4)] == [2, 2, 2, 0]


@pytest.mark.parametrize("tag", [{"customer": 42}, ("customer", 42), {"a": "1", "b": "2"}, {}])
def test_a_tag_filter_in_a_wrong_form_is_refused(tag):
    with SyncHarness(app) as h, pytest.raises(InvalidCommand, match="one key and one value, both strings"):
        h.client.jobs(tags=[tag])
