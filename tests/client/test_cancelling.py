"""The cancel of a list starts none of its jobs, and leaves none behind in silence."""

import asyncio
import random
from copy import deepcopy
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tidelog import App, CallFailed, JobContext, Retry, Signal, Snooze, StrictContext
from tidelog.client.errors import ProjectionBehind
from tidelog.client.freshness import Writes
from tidelog.client.reading import Reads
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.testing import Harness, SyncHarness, WorkerSettings
from tidelog_postgres.errors import InvalidQuery

# ruff: noqa: S311  the cases are seeded

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
OFTEN = Retry(max_attempts=1_000, delays=[2])
QUEUES = ("a", "b", "c")
started = []


@app.job("fails", retry=OFTEN)
async def fails(ctx: JobContext, tag: str | None = None) -> None:
    if tag and ctx.attempt > 1:
        ctx.add_tag(tag)
    raise ConnectionError("the bank does not answer")


@app.job("snoozes")
async def snoozes() -> None:
    raise Snooze(3)


@app.job("waits")
async def waits(ctx: JobContext) -> None:
    started.append(ctx.job_id)


@app.job("calls")
async def calls(ctx: StrictContext, queue: str, key: str | None, depth: int) -> None:
    child = calls.job(queue, key, depth - 1) if depth else fails.job()
    try:
        await ctx.call("child", child, queue=queue, order_key=None if depth else key, tags=["mine"])
    except CallFailed:
        started.append(ctx.job_id)


@app.job("polls")
async def polls(ctx: StrictContext, queue: str) -> None:
    async def call():
        try:
            await ctx.call("child", fails.job(), queue=queue, delay=600)
        except CallFailed:
            started.append(ctx.job_id)

    async def poll():
        for number in range(100):
            await ctx.sleep(f"poll-{number}", 5)

    await ctx.gather(call(), poll())


@app.job("naps")
async def naps(ctx: JobContext) -> None:
    started.append(ctx.job_id)
    await asyncio.sleep(1)


@app.job("pays")
async def pays(ctx: StrictContext) -> None:
    await ctx.step("charge", str)
    for number in range(100):
        await ctx.sleep(f"poll-{number}", 5)


@app.job("runs")
async def runs() -> None:
    await asyncio.sleep(86_400)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    started.clear()
    monkeypatch.setattr("tidelog.client.lists.cancelling.MAX_PAGE", 4)


def work_between_commands(monkeypatch, h, choose, seconds=(0,)):
    """Time passes after each read, partitions decide in any order, and workers react to each command."""
    send = Dispatcher.control_all

    async def slowly(self, cls, jobs, *arguments, **options):
        await h.advance(choose.choice(seconds))
        turns = {queue: choose.random() for queue in sorted({self.partition(job.queue) for job in jobs})}
        replies = {}
        for job in sorted(jobs, key=lambda job: turns[self.partition(job.queue)]):
            [replies[job.job_id]] = await send(self, cls, [job], *arguments, **options)
            await h.run_due()
        return [replies[job.job_id] for job in jobs]

    monkeypatch.setattr(Dispatcher, "control_all", slowly)


async def tangle(h, choose):
    """Jobs that never end by themselves, and jobs that wait for them. Some of those are not `mine`."""
    jobs, keys = [], set()

    async def add(queue, **options):
        options |= {"queue": queue, "tags": ["mine"], "workflow_id": "flow"}
        kind, key = choose.choice(["alone", "line", "line", "dependent", "dependent", "signal"]), None
        job = choose.choice([fails, snoozes]).job()
        if kind == "line" and "member_of" not in options:
            key = choose.choice("xy")
            job = waits.job() if (queue, key) in keys else job
            keys.add((queue, key))
        elif kind == "signal":
            job, options["signal"] = waits.job(), Signal("never", timeout=86_400)
        elif kind == "dependent" and jobs:
            job, options["parents"] = waits.job(), choose.sample(jobs, min(len(jobs), 2))
            options["mode"] = choose.choice(["OnAnyTerminal", "OnSuccess"])
            if options["mode"] == "OnSuccess" and choose.random() < 0.3:  # it passes a cancel on
                options |= {"tags": [], "workflow_id": None}
        delay = choose.choice([0, 0, 3, 8]) if job.wire_name == "waits" else 0
        return await h.enqueue(job, order_key=key, delay=delay, **options)

    for _ in range(25):
        queue, kind = choose.choice(QUEUES), choose.random()
        mine = {"queue": queue, "tags": ["mine"], "workflow_id": "flow"}
        if kind < 0.15:
            batch = await h.enqueue(waits.job(), batch=True, mode="OnAnyTerminal", **mine)
            members = [await add(queue, member_of=batch) for _ in range(2)]
            await h.close_batch(batch)
            jobs += [batch, *members]
        elif kind < 0.3:
            call = calls.job(choose.choice(QUEUES), choose.choice([None, "called"]), choose.randrange(2))
            jobs.append(await h.enqueue(call, **mine))
        else:
            jobs.append(await add(queue))
        await h.advance(choose.choice([0, 0, 1]))
    await h.advance(10)
    assert started == []
    assert len(h.failures) > 5


async def cancel_in_calls(jobs, **options):
    results = [await jobs.cancel(**options)]
    while results[-1].after is not None:
        results.append(await jobs.cancel(after=results[-1].after, **options))
    assert all(each.matched <= (options.get("limit") or each.matched) for each in results)
    return [sum(getattr(each, name) for each in results) for name in ("done", "changed", "newer")]


def live(h):
    return {job.job_id for job in h.jobs() if not job.state.is_terminal}


@pytest.mark.parametrize("way", ["at once", "in calls", "snapshot", "snapshot in calls", "workflow"])
@pytest.mark.parametrize("seed", range(10))
async def test_no_selected_job_starts_or_survives(monkeypatch, seed, way):
    choose = random.Random(seed)
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=(*QUEUES, "other"))) as h:
        await tangle(h, choose)
        jobs = h.client.jobs(tags=["mine"])
        snapshot = (await jobs.cancel(dry_run=True)).snapshot if way.startswith("snapshot") else None
        spared = await h.enqueue(fails.job(), queue="other")
        await h.advance(7)
        work_between_commands(monkeypatch, h, choose, seconds=(0, 0, 1, 2))
        if way == "workflow":
            await h.cancel_workflow("flow")
        else:
            limit = choose.choice([1, 3, 10]) if way.endswith("in calls") else None
            await cancel_in_calls(jobs, limit=limit, snapshot=snapshot)
        await h.advance(10)
        assert (started, live(h)) == ([], {spared})


@pytest.mark.parametrize("queue", QUEUES)
async def test_a_caller_that_has_just_changed_is_still_cancelled_before_its_child(monkeypatch, queue):
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=QUEUES)) as h:
        await h.enqueue(polls.job(queue), queue="a")
        await h.advance(4.5)
        assert len(live(h)) == 2
        work_between_commands(monkeypatch, h, random.Random(0), seconds=(1,))
        await h.client.jobs().cancel()
        assert (started, live(h)) == ([], set())


async def test_a_running_job_keeps_its_limit_until_the_others_are_cancelled(monkeypatch):
    async with Harness(app) as h:
        await h.set_key_limit("default", 1)
        await h.enqueue(runs.job(), concurrency_key="ann")
        for _ in range(6):
            await h.enqueue(waits.job(), concurrency_key="ann")
        await h.advance(1)
        await h.run_due()
        assert len(h.jobs(state="Leased")) == 1
        work_between_commands(monkeypatch, h, random.Random(0))
        assert (await h.client.jobs().cancel()).done == 7
        assert (started, live(h)) == ([], set())


async def test_a_snapshot_follows_retries_but_spares_what_somebody_has_changed():
    async with Harness(app) as h:
        _, moved, paused = await h.enqueue_many([fails.job() for _ in range(3)])
        dead = await h.enqueue(fails.job(), retry=Retry(max_attempts=1))
        await h.run_due()
        snapshot = (await h.client.jobs().cancel(dry_run=True)).snapshot
        await h.reschedule(moved, delay=1)
        await h.requeue(dead)
        await h.pause_queue("default")
        await h.pause_job(paused)
        await h.pause_job(dead)
        await h.resume_queue("default")
        await h.advance(5)
        assert await cancel_in_calls(h.client.jobs(), snapshot=snapshot) == [1, 2, 3]
        assert live(h) == {moved, paused, dead}


async def test_a_snapshot_counts_the_jobs_that_it_cannot_follow_and_a_plain_cancel_ends_them():
    async with Harness(app) as h:
        await h.enqueue_many([fails.job() for _ in range(3)])
        await h.run_due()
        recent = h.client.jobs(since=h.now - timedelta(hours=1))
        snapshot = (await recent.cancel(dry_run=True)).snapshot
        await h.advance(5)
        assert await cancel_in_calls(recent, snapshot=snapshot) == [0, 3, 3]
        assert await cancel_in_calls(recent) == [3, 0, 0]
        assert not live(h)


@pytest.mark.parametrize("name", ["retrying", "failure_group"])
async def test_a_snapshot_spares_a_job_whose_first_failure_came_after_it(name):
    async with Harness(app) as h:
        await h.enqueue(fails.job(), retry=Retry(delays=[60]))
        joined = await h.enqueue(fails.job(), delay=1)
        await h.run_due()
        [counted] = (await h.client.jobs(retrying=True).page()).jobs
        failing = h.client.jobs(**{name: True if name == "retrying" else counted.failure_group})
        snapshot = (await failing.cancel(dry_run=True)).snapshot
        await h.advance(1.5)
        assert await cancel_in_calls(failing, snapshot=snapshot) == [1, 0, 1]
        assert live(h) == {joined}


async def test_a_snapshot_spares_a_job_that_the_worker_has_claimed_since():
    async with Harness(app) as h:
        await h.enqueue(runs.job())
        await h.enqueue(runs.job(), delay=1)
        await h.run_due()
        [counted] = h.jobs(state="Leased")
        of_worker = h.client.jobs(worker_id=counted.lease_owner)
        snapshot = (await of_worker.cancel(dry_run=True)).snapshot
        await h.advance(2)
        assert await cancel_in_calls(of_worker, snapshot=snapshot) == [1, 0, 1]


async def test_a_snapshot_spares_only_the_jobs_that_a_failure_has_tagged_since():
    async with Harness(app) as h:
        await h.enqueue(fails.job(), tags=["bad"])
        await h.enqueue(fails.job(tag="bad"), tags=["bad"])
        joined = await h.enqueue(fails.job(tag="bad"))
        await h.enqueue(snoozes.job(), tags=["bad"])
        await h.run_due()
        bad = h.client.jobs(tags=["bad"])
        snapshot = (await bad.cancel(dry_run=True)).snapshot
        await h.advance(5)
        assert await cancel_in_calls(bad, snapshot=snapshot) == [3, 0, 1]
        assert live(h) == {joined}
        snapshot = (await bad.cancel(dry_run=True)).snapshot
        await h.advance(5)
        assert await cancel_in_calls(bad, snapshot=snapshot) == [1, 0, 0]


async def test_jobs_that_join_the_list_during_a_cancel_are_only_counted():
    async with Harness(app) as h:
        line = [await h.enqueue(waits.job(), order_key="k") for _ in range(3)]
        await h.enqueue(waits.job())
        scheduled = h.client.jobs(states=["Scheduled"])
        first = await scheduled.cancel(limit=1)
        arrived = await h.enqueue(waits.job())
        last = await scheduled.cancel(after=first.after)
        assert (first.done, last.done, last.newer, live(h)) == (1, 1, 2, {*line[1:], arrived})
        with pytest.raises(InvalidQuery, match="other filters"):
            await h.client.jobs(queue="other").cancel(after=first.after)


async def test_a_cancel_continues_at_the_cursor_of_a_dry_run():
    async with Harness(app) as h:
        ids = [await h.enqueue(waits.job(), delay=delay) for delay in (1, 2, 2, 2, 3)]
        jobs = h.client.jobs(until=h.now + timedelta(minutes=1))
        after = (await jobs.cancel(dry_run=True, limit=2)).after
        result = await jobs.cancel(after=after)
        assert (result.done, result.changed, result.newer, result.after) == (3, 0, 0, None)
        assert live(h) == {max(ids[1:4]), ids[4]}


async def test_a_job_that_always_changes_first_is_reported(monkeypatch):
    async with Harness(app) as h:
        job_id = await h.enqueue(fails.job())
        work_between_commands(monkeypatch, h, random.Random(0), seconds=(2,))
        result = await h.client.jobs().cancel()
        assert (result.matched, result.changed, result.skipped) == (1, 1, ((job_id, "Changed"),))


def fall_behind_once(monkeypatch, condition):
    """Let the tables stop showing the client's own writes once the condition holds."""
    showing = Reads.showing

    async def showing_or_behind(reads, writes, *arguments, **options):
        if writes in {Writes.OWN_DECIDED, Writes.OWN_ACCEPTED} and condition():
            raise ProjectionBehind(0, 1)
        return await showing(reads, writes, *arguments, **options)

    monkeypatch.setattr(Reads, "showing", showing_or_behind)


@pytest.mark.parametrize("is_chain", [False, True])
async def test_a_cancel_does_what_it_can_without_the_projector_and_then_raises(monkeypatch, is_chain):
    async with Harness(app) as h:
        ids = []
        for delay in range(6, 0, -1):  # the list begins with the parents
            ids.append(await h.enqueue(waits.job(), delay=delay, parents=ids[-1:] if is_chain else []))
        fall_behind_once(monkeypatch, lambda: len(live(h)) < 6)
        with pytest.raises(ProjectionBehind, match="may have missed jobs, so repeat it") as behind:
            await h.client.jobs().cancel()
        assert (behind.value.result.done, live(h)) == (6, set())


@pytest.mark.parametrize("limit", [1, 2, 7])
async def test_a_cancel_in_calls_finishes_while_the_tables_stand_still(monkeypatch, limit):
    async with Harness(app) as h:
        for _ in range(3):
            ids = []
            for delay in range(4, 0, -1):
                ids.append(await h.enqueue(waits.job(), delay=delay, parents=ids[-1:], mode="OnAnyTerminal"))
        model = await h.client.reads.showing(Writes.NONE)
        stale = deepcopy(model._engine.current_ledger())  # noqa: SLF001
        monkeypatch.setattr(model, "_engine", SimpleNamespace(ledger=stale, current_ledger=lambda: stale))
        fall_behind_once(monkeypatch, lambda: len(live(h)) < 12)
        done, after = [], None
        while (after or not done) and len(done) < 20:
            try:
                result = await h.client.jobs().cancel(limit=limit, after=after)
            except ProjectionBehind as behind:
                result = behind.result
            done, after = [*done, result.done], result.after
        assert (sum(done), max(done), after, live(h)) == (12, limit, None, set())
        assert not [event for event in h.transitions() if event.TYPE == "released"]


@pytest.mark.parametrize("way", ["list", "workflow"])
async def test_chains_that_each_stay_in_a_partition_stop_without_a_round_trip_for_each_job(monkeypatch, way):
    async def while_workers_advance(*arguments, **options):
        await h.advance(1)
        return await send(*arguments, **options)

    monkeypatch.undo()
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=QUEUES)) as h:
        for queue in QUEUES:
            chain = []
            for _ in range(20):
                chain.append(await h.enqueue(naps.job(), queue=queue, parents=chain[-1:], workflow_id="flow"))
        send = Dispatcher.control_all
        monkeypatch.setattr(Dispatcher, "control_all", while_workers_advance)
        await (h.client.jobs().cancel() if way == "list" else h.cancel_workflow("flow"))
        await h.advance(60)
        assert len(started) <= 3 * len(QUEUES)
        assert not live(h)


async def test_a_snapshot_spares_a_job_that_has_become_half_done_but_follows_one_that_was():
    async with Harness(app) as h:
        await h.enqueue(pays.job())
        await h.enqueue(fails.job(), delay=3)
        paid = await h.enqueue(pays.job(), delay=3)
        await h.advance(1)
        snapshot = (await h.client.jobs().cancel(dry_run=True)).snapshot
        await h.advance(7)
        assert await cancel_in_calls(h.client.jobs(), snapshot=snapshot) == [2, 1, 1]
        assert live(h) == {paid}


@pytest.mark.parametrize("limit", [None, 3, 4, 7])
@pytest.mark.parametrize("is_confirmed", [False, True])
async def test_children_that_end_with_their_callers_count_as_cancelled(limit, is_confirmed):
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=QUEUES)) as h:
        for number in range(9):
            await h.enqueue(calls.job(QUEUES[number % 3], None, 1), queue="a")
        await h.advance(1)
        snapshot = (await h.client.jobs().cancel(dry_run=True)).snapshot if is_confirmed else None
        assert await cancel_in_calls(h.client.jobs(), limit=limit, snapshot=snapshot) == [27, 0, 0]


def test_a_long_chain_is_cancelled_from_its_end(monkeypatch):
    monkeypatch.undo()
    with SyncHarness(app) as h:
        chain = [h.enqueue(waits.job(), delay=5)]
        for _ in range(1_100):
            chain.append(h.enqueue(waits.job(), parents=chain[-1:], mode="OnAnyTerminal"))
        assert h.client.jobs().cancel().done == len(chain)
        assert not [event for event in h.transitions() if event.TYPE == "released"]
