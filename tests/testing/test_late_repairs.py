"""Generated programs that are repaired after an hour, two days or 13 days end as with an endless retention.

Each program runs twice in a harness. The operator comes at a fixed interval, and repairs as the guides say.
"""

import logging
from collections import Counter
from datetime import timedelta
from random import Random

import pytest

from tidelog import App, GiveUp, JobContext, JobState, Retry, Settings, Snooze, StrictContext, Workflow
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing import Harness
from tidelog_events.transitions import Enqueued, JobTransition

QUEUES = ("a", "b", "f")
"""Each is in another one of three partitions."""
HOUR = 3_600
ENDLESS = Settings(
    **{f"retention_{state}": "9999d" for state in ("succeeded", "cancelled", "dead_lettered", "quarantined")}
)

app = App()
effects: Counter[str] = Counter()
"""How often each piece of work was done, and how often each job has failed."""


def fail(job_id, failures):
    if effects[f"failure of {job_id}"] < failures:
        effects[f"failure of {job_id}"] += 1
        raise GiveUp("the service is down")


def do(what):
    effects[what] += 1
    return 1


async def total_of(ctx, job_id):
    """The output of a job. For a batch, also those of its members, as a mail about the batch would add."""
    total = await ctx.dependency_output(job_id) or 0
    if (await ctx.client.get(job_id)).batch is not None:
        total += sum([member.output_value or 0 async for member in ctx.client.members(job_id)])
    return total


@app.job("add", retry=Retry(1))
async def add(ctx: JobContext, parents: list[str], failures: int, hours: int) -> int:
    if hours and not effects[f"wait of {ctx.job_id}"]:
        do(f"wait of {ctx.job_id}")
        raise Snooze(hours * HOUR)
    fail(ctx.job_id, failures)
    members = [member.output_value or 0 async for member in ctx.members()] if "batch" in ctx.job_id else []
    return do(ctx.job_id) + sum(members) + sum([await total_of(ctx, parent) for parent in parents])


@app.job("undo", queue="b")
async def undo(saga: str) -> None:
    do(f"undo of {saga}")


@app.job("book", retry=Retry(1))
async def book(ctx: StrictContext, parents: list[str], failures: int, hours: int) -> int:
    await ctx.on_cancel("room", undo.job(ctx.job_id))
    await ctx.step("room", do, f"room of {ctx.job_id}")
    await ctx.sleep("night", hours * HOUR)
    await ctx.step("check", fail, ctx.job_id, failures)
    return sum([await ctx.step(f"read-{n}", total_of, ctx, parent) for n, parent in enumerate(parents)])


@app.job("order", retry=Retry(1))
async def order(ctx: StrictContext, queues: list[str], timeouts: list[int | None], hours: int) -> int:
    """A chain of calls. The last child takes its time, and a timeout cancels the children below it."""
    charged = await ctx.step("charge", do, f"charge of {ctx.job_id}")
    if not queues:
        await ctx.sleep("packing", hours * HOUR)
        return charged
    child = order.job(queues[1:], timeouts[1:], hours)
    limit = {"timeout": timeouts[0] * HOUR} if timeouts[0] else {}
    return charged + await ctx.call("next", child, queue=queues[0], **limit)


@app.job("publish", retry=Retry(1))
async def publish(ctx: JobContext, failures: int) -> None:
    fail(ctx.job_id, failures)
    do(ctx.job_id)


def some_job(rng, parents, *, handler=add, risk=0.3):
    failures = rng.choice([1, 1, 2]) if rng.random() < risk else 0
    return handler.job(parents, failures, rng.choice([0, 0, 0, 11, 30, 80]))


def some_mode(rng):
    return rng.choice(["OnSuccess"] * 5 + ["OnAnyTerminal"])


async def graph(h, rng, handlers=(add,)):
    job_ids = []
    for number in range(rng.randint(3, 8)):
        parents = rng.sample(job_ids, min(len(job_ids), rng.randint(0, 3)))
        job = some_job(rng, parents, handler=rng.choice(handlers))
        options = {"queue": rng.choice(QUEUES), "parents": parents, "mode": some_mode(rng)}
        job_ids.append(await h.enqueue(job, key=f"job-{number}", **options))


async def sagas(h, rng):
    await graph(h, rng, (add, book, book))


async def workflow(h, rng):
    flow = Workflow("flow", key="1")
    parts = [
        flow.add(f"part-{number}", some_job(rng, [], risk=0.05), queue=rng.choice(QUEUES))
        for number in range(rng.choice([3, 17, 35]))
    ]
    sums = [
        flow.add(name, some_job(rng, parts), after=parts, queue=rng.choice(QUEUES), mode=some_mode(rng))
        for name in ("sum", "check")
    ]
    flow.add("report", some_job(rng, sums), after=sums, queue=rng.choice(QUEUES))
    await h.start_workflow(flow)


async def batches(h, rng):
    queue = rng.choice(QUEUES)

    async def batch(key, depth, **options):
        job_id = await h.enqueue(some_job(rng, []), key=key, queue=queue, batch=True, **options)
        for number in range(rng.randint(1, 3)):
            if depth and rng.random() < 0.5:
                await batch(f"{key}.{number}", depth - 1, member_of=job_id)
            else:
                name = f"member{key.removeprefix('batch')}.{number}"
                await h.enqueue(some_job(rng, [], risk=0.2), key=name, queue=queue, member_of=job_id)
        await h.close_batch(job_id)
        return job_id

    top = await batch("batch", 2, mode=some_mode(rng))
    await h.enqueue(some_job(rng, [top]), key="mail", queue=rng.choice(QUEUES), parents=[top])


async def calls(h, rng):
    queues = rng.choices(QUEUES, k=rng.randint(1, 3))
    timeouts = [None] * len(queues)
    timeouts[rng.randrange(len(queues))] = rng.choice([4, 30])
    await h.enqueue(order.job(queues, timeouts, rng.choice([6, 35])), key="order", queue=rng.choice(QUEUES))


async def debounces(h, rng):
    for number in range(rng.randint(2, 5)):
        debounce = {"unique_key": rng.choice(["price", "price", "stock"]), "on_conflict": "replace"}
        await h.enqueue(publish.job(rng.choice([0, 1])), key=f"change-{number}", queue="a", **debounce)
        await h.advance(60)


async def repair(h):
    """Returns whether anything was started again. A caller repairs its children."""
    done = 0
    if await h.workflow("flow:1"):
        repaired = await h.repair_workflow("flow:1")
        done += len(repaired.requeued)
        assert not repaired.left
    for job in h.jobs():
        if job.state is JobState.DEAD_LETTERED and job.wire_name == "order" and job.caller is None:
            await h.requeue(job.job_id)
            done += 1
    for wire_name in ("add", "book", "publish"):
        done += (await h.client.jobs(wire_name=wire_name).requeue()).done
    while revived := (await h.client.jobs(states=["Cancelled"]).revive()).done:
        done += revived
    return done > 0


async def outcome(program, seed, interval, retention):
    """How each job has ended, what work was done, and which jobs are left a month later."""
    effects.clear()
    async with Harness(app, partitions=3, worker=WorkerSettings(queues=QUEUES), retention=retention) as h:
        await program(h, Random(seed))  # noqa: S311
        await h.advance(interval)
        repairs = 0
        while (has_repaired := await repair(h)) or any(not job.state.is_terminal for job in h.jobs()):
            repairs += has_repaired
            assert repairs < 30, "no repair helps"
            await h.advance(interval)
        ends = {
            event.job_id: (event.state, bytes(getattr(event, "output", b"")))
            for event in h.transitions()
            if isinstance(event, JobTransition)
        }
        assert len(ends) == sum(isinstance(event, Enqueued) for event in h.transitions()), "a job ran again"
        await h.advance(timedelta(days=30))
        return ends, dict(effects), h.jobs()


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("interval", [HOUR, 48 * HOUR, 13 * 24 * HOUR], ids=["1h", "2d", "13d"])
@pytest.mark.parametrize("program", [graph, workflow, batches, calls, sagas, debounces])
async def test_a_late_repair_ends_as_with_an_endless_retention(program, interval, seed, caplog):
    caplog.set_level(logging.CRITICAL)
    *expected, _ = await outcome(program, seed, interval, ENDLESS)
    *found, left = await outcome(program, seed, interval, None)
    assert found == expected
    assert not left
