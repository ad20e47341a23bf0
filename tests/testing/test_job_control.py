"""Job control through the client, handlers and the harness."""

import asyncio
from datetime import timedelta

import pytest
from tests.roles.worker.installation import running_installation

from tidelog import (
    App,
    Conflict,
    InvalidCommand,
    JobChanged,
    JobContext,
    NewJob,
    NotCancellable,
    NotPausable,
    NotPaused,
    NotPurgeable,
    NotReschedulable,
    NotRevivable,
    Retry,
    Signal,
)
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.testing import Harness

app = App()
ran: list[str] = []


@app.job("work")
async def work(ctx: JobContext) -> None:
    ran.append(ctx.job_id.removeprefix("default/"))


@pytest.fixture(autouse=True)
def _no_jobs_yet() -> None:
    ran.clear()


async def test_urgent_jobs_run_first() -> None:
    app.schedule("default/hourly", "0 * * * *", work.job(), priority="critical")
    async with Harness(app) as h:
        await h.client.enqueue(work.job(), key="low", priority="low", delay=3_600)
        await h.client.enqueue(work.job(), key="normal", delay=3_600)
        await h.client.enqueue(work.job(), key="high", priority=3, delay=3_600)
        await h.advance(timedelta(hours=1))
    assert ran == ["hourly@20260101T010000Z", "high", "normal", "low"]
    with pytest.raises(InvalidCommand, match="lowest, low, normal, high, critical, or 0 to 4"):
        NewJob(work.job(), priority="urgent")  # type: ignore[arg-type]


async def test_single_jobs_are_paused_rescheduled_and_purged() -> None:
    async with Harness(app, schedules=False) as h:
        job_id = await h.enqueue(work.job(), key="a", delay=60)
        await h.pause_job(job_id, actor="ann")
        await h.reschedule(job_id, delay=5)
        await h.advance(10)
        assert ran == []
        paused = h.assert_state(job_id, "Scheduled")
        assert (paused.paused, paused.version) == (True, 0)
        await h.resume_job(job_id, if_version=0)
        await h.run_due()
        assert ran == ["a"]
        with pytest.raises(JobChanged, match="default/a has changed"):
            await h.purge(job_id, if_version=0)
        for refused, call in ((NotPausable, h.pause_job), (NotPaused, h.resume_job)):
            with pytest.raises(refused):
                await call(job_id)
        with pytest.raises(NotReschedulable):
            await h.reschedule(job_id)
        await h.purge(job_id)
        assert h.job(job_id) is None
        with pytest.raises(NotPurgeable):
            await h.purge(job_id)


async def test_a_key_is_taken_until_ninety_days_after_the_purge_of_its_job() -> None:
    async with Harness(app, schedules=False) as h:
        start, runs = h.now, {}
        for days in (0, 1, 30, 90, 100):
            await h.advance_to(start + timedelta(days=days))
            await h.enqueue(work.job(), key="a")
            runs[days] = await h.run_due()
        assert runs == {0: 1, 1: 0, 30: 0, 90: 0, 100: 1}


async def test_a_unique_key_rejects_or_replaces() -> None:
    async with Harness(app, schedules=False) as h:
        first = await h.enqueue(work.job(), key="1", unique_key="save", delay=5)
        with pytest.raises(Conflict, match="default/2 was not enqueued, because default/1") as caught:
            await h.enqueue(work.job(), key="2", unique_key="save")
        assert caught.value.holder_id == first
        for key in "34":
            await h.advance(3)
            await h.enqueue(work.job(), key=key, unique_key="save", on_conflict="replace", delay=5)
        await h.advance(10)
        assert h.assert_state(first, "Cancelled").terminal_cause == "replaced-by:default/3"
    assert ran == ["4"]


def change(key: str, **options) -> NewJob:
    return NewJob(work.job(), key=key, unique_key="save", on_conflict="replace", delay=5, **options)


@pytest.mark.parametrize("method", ["enqueue_many", "send_many"])
@pytest.mark.parametrize("place", range(3))
async def test_a_list_keeps_its_newest_change_although_an_older_one_has_a_parent(method, place) -> None:
    async with Harness(app, schedules=False) as h:
        jobs = [change("old", parents=["default/parent"]), change("new")]
        jobs.insert(place, NewJob(work.job(), key="parent"))
        await getattr(h.client, method)(jobs)
        await h.run_until_idle()
    assert ran == ["parent", "new"]


async def test_a_list_keeps_its_newest_change_although_an_older_one_waits_for_another_partition() -> None:
    async with running_installation() as installation:  # the harness delivers messages at once
        client = installation.client
        parents = [await client.enqueue(work.job(), queue=queue) for queue in "abcd"]
        old, new = await client.enqueue_many([change("old", parents=parents), change("new")])
        await client.cancel(new)
        with pytest.raises(NotCancellable):
            await client.cancel(old)


@pytest.mark.parametrize(("queues", "parts"), [("bbbb", [4, 4]), ("bbff", [4, 2, 2])])
async def test_changes_are_sent_together_if_their_parents_are_in_one_queue(monkeypatch, queues, parts):
    sent, enqueue = [], Dispatcher.enqueue

    def counted(dispatcher, jobs, *arguments, **options):
        sent.append(len(jobs))
        return enqueue(dispatcher, jobs, *arguments, **options)

    monkeypatch.setattr(Dispatcher, "enqueue", counted)
    parents = [NewJob(work.job(), queue=queue) for queue in queues]
    changes = [change(str(number), parents=[parent.job_id]) for number, parent in enumerate(parents)]
    async with running_installation() as installation:
        *_, newest = await installation.client.enqueue_many([*parents, *changes])
        await installation.client.cancel(newest)  # raises if an older change has replaced it
    assert sent == parts


async def test_a_change_that_is_sent_later_is_not_overtaken_by_its_members() -> None:
    async with Harness(app, schedules=False) as h:
        first = [NewJob(work.job(), key="parent"), change("old", parents=["default/parent"])]
        member = NewJob(work.job(), key="member", member_of="default/new")
        await h.enqueue_many([*first, change("new", batch=True), member])
        await h.client.close_batch("default/new")
        await h.run_until_idle()
    assert ran == ["parent", "member", "new"]


async def test_a_change_is_still_sent_after_its_parent_that_is_a_later_change() -> None:
    async with Harness(app, schedules=False) as h:
        child = change("child", parents=["default/parent"], mode="OnAnyTerminal")
        await h.enqueue_many([child, change("parent")])
        await h.run_until_idle()
    assert ran == ["child"]


async def test_a_job_runs_when_a_parent_has_failed() -> None:
    async with Harness(app, schedules=False) as h:
        broken, fine = await h.enqueue("no-handler"), await h.enqueue(work.job(), key="fine", delay=60)
        await h.enqueue(work.job(), key="apologise", parents=[broken, fine], mode="OnFailure")
        unneeded = await h.enqueue(work.job(), parents=[fine], mode="OnFailure")
        await h.run_due()
        assert ran == ["apologise"]
        await h.advance(60)
        assert h.assert_state(unneeded, "Cancelled").terminal_cause == "no-parent-failed"


async def test_a_chain_continues_where_it_broke() -> None:
    async with Harness(app, schedules=False) as h:
        broken = await h.enqueue("not-deployed")
        child = await h.enqueue(work.job(), key="child", parents=[broken])
        grandchild = await h.enqueue(work.job(), key="grandchild", parents=[child])
        await h.run_due()
        with pytest.raises(NotRevivable, match="Requeue or revive parents first"):
            await h.revive(grandchild)
        app.job("not-deployed")(work.function)
        await h.requeue(broken)
        for job_id in (child, grandchild):
            await h.revive(job_id, if_version=h.assert_state(job_id, "Cancelled").version)
        await h.run_due()
    assert ran[1:] == ["child", "grandchild"]


@app.job("refuse", retry=Retry(jitter=0.5, delays=[100], give_up_on=(LookupError,)))
async def refuse(ctx: JobContext) -> None:
    raise KeyError if ctx.attempt == 3 else ValueError


async def test_a_handler_spreads_its_retries_and_gives_up() -> None:
    async with Harness(app, schedules=False) as h:
        jobs = [await h.enqueue(refuse.job()) for _ in range(5)]
        await h.run_due()
        records = [h.assert_state(job_id, "Scheduled") for job_id in jobs]
        delays = {(job.due_time - job.updated_at) / 1e6 for job in records}
        assert len(delays) == 5
        assert all(100 <= delay <= 150 for delay in delays)
        await h.run_until_idle()
        assert {h.assert_state(job_id, "DeadLettered").attempt for job_id in jobs} == {3}
        with pytest.raises(ValueError, match="declaration of the handler"):
            await h.enqueue(work.job(), retry=Retry(jitter=0.1))


@app.job("ship")
async def ship(ctx: JobContext) -> object:
    return ctx.signal


async def test_a_job_waits_for_its_signal() -> None:
    async with Harness(app, schedules=False) as h:
        first = await h.enqueue(ship.job(), signal=Signal("paid"))
        forgotten = await h.enqueue(ship.job(), signal=Signal(timeout=60))
        assert await h.signal("paid", {"by": "ann"}) == 1
        await h.advance(60)
        h.assert_output(first, {"by": "ann"})
        cause = h.assert_state(forgotten, "DeadLettered").terminal_cause
        assert cause == f"Signal '{forgotten}' did not come in time."
        await h.requeue(forgotten)
        assert await h.signal(forgotten) == 1
        await h.run_due()
        h.assert_state(forgotten, "Succeeded")
        with pytest.raises(InvalidCommand, match="payload has 8193 bytes"):
            await h.signal("paid", "x" * 8_191)


async def test_keys_and_queues_have_limits() -> None:
    async with Harness(app, schedules=False) as h:
        await h.limit_keys("default", 1)
        tenants = [await h.enqueue(slow.job(), concurrency_key=tenant) for tenant in "aab"]
        await h.run_due()
        assert [h.job(job_id) == h.assert_state(job_id, "Leased") for job_id in tenants[::2]] == [True] * 2
        h.assert_state(tenants[1], "Scheduled")
        await h.advance(20)
        h.assert_state(tenants[1], "Succeeded")
        await h.limit_rate("default", 2, per=60, burst=1)
        await h.enqueue_many([work.job() for _ in range(3)])
        await h.advance(59)
        assert len(ran) == 2
        await h.advance(1)
        assert len(ran) == 3


@app.job("slow")
async def slow() -> None:
    await asyncio.sleep(10)
