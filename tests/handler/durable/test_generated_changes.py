"""Generated strict handlers meet a deploy, or each kind of requeue.

Their branches share no results here, because a step that is added, removed or repeated changes the order.
"""

import math
import random
import re
from collections import Counter
from copy import deepcopy

import pytest
from tests.handler.durable.generated import (
    EXTRA,
    LONGEST_RUN,
    SEEDS,
    Program,
    StraightRun,
    World,
    compare,
    generate,
    send_signals,
    start_job,
)
from tests.handler.durable.shop import JOB

from tidelog import NotRequeueable

SKIPPED = re.compile(r"(?:begins|at) '(?P<new>\w+)'.*? met the (?:recorded )?step '(?P<skipped>\w+)'")


def blocks_of(block):
    yield block
    for kind, *parts in block:
        if kind in ("gather", "race", "if", "try", "saga", "finally"):
            for inner in parts[1] if kind in ("gather", "race") else parts:
                yield from blocks_of(inner)


def with_extra_step(program, rng, since):
    block = rng.choice([*blocks_of(program := deepcopy(program))])
    block.insert(rng.randint(0, len(block)), ("extra", since))
    return program


def work_in(records):
    """The names of the steps, races and calls that have a result or a child."""
    return {step.name.rpartition(":")[2] for step in records if step.kind in ("Step", "Call")}


@pytest.mark.parametrize("change", ["add", "add for new jobs", "remove", "remove and declare"])
async def test_a_deploy_forgets_nothing_or_stops_the_job(change):
    seen = Counter()
    for seed in range(2 * SEEDS):
        rng = random.Random(f"{change} {seed}")  # noqa: S311
        short = generate(rng, None)
        long = with_extra_step(short, rng, since=2 * (change == "add for new jobs"))
        old, new = (short, long) if change.startswith("add") else (long, short)
        world = World(old, replay=False, shares_results=change == "add for new jobs")
        with world.named(seed):
            async with world.h:
                await start_job(world, rng)
                done, effects = set(world.records()), len(world.effects)
                world.deploy(new, removed_steps=[EXTRA] * (change == "remove and declare"))
                await send_signals(world, rng, 1)
                await world.h.advance(LONGEST_RUN)
                job = world.h.job(JOB)
                assert done.isdisjoint(name for name, *_ in world.effects[effects:])
                if job.state == "Succeeded":
                    assert work_in(await world.h.steps(JOB)) - {EXTRA} <= world.asked
                if change == "add for new jobs":
                    await compare(world, old, job, has_crashes=False, may_stop=False)
            is_stopped = "InvalidStep" in str(job.terminal_cause)
            assert job.state.is_terminal
            if is_stopped and change != "remove":
                assert change == "add"
                assert repr(EXTRA) in job.terminal_cause
        seen["stopped" if is_stopped else job.state] += 1
    assert seen["Succeeded"] >= SEEDS / 2


async def declare_what_a_new_path_skips(world, known):
    """Follow the advice of the only stop that a correct handler may meet after `retry_failed` and a deploy.

    A retry may lead to a step that the job has never had. No worker can tell that from a renamed step.
    """
    removed = []
    while stop := SKIPPED.search(cause := world.h.job(JOB).terminal_cause or ""):
        assert removed or "only the retry has led to that step" in cause, cause
        assert stop["new"] not in known, cause
        assert stop["skipped"] not in removed, cause
        removed.append(stop["skipped"])
        world.deploy(world.program, removed_steps=removed)
        await world.h.requeue(JOB)
        await world.h.advance(LONGEST_RUN)
    return removed


@pytest.mark.parametrize("option", ["plain", "retry_failed", "from_step", "fresh"])
@pytest.mark.parametrize("is_deployed", [False, True], ids=["same version", "higher version"])
async def test_after_a_requeue_the_records_are_those_of_one_straight_run(option, is_deployed):
    """The handler is correct, so it continues after each kind of requeue, even with a higher version."""
    seen = Counter()
    for seed in range(2 * SEEDS):
        rng = random.Random(f"{option} {seed}")  # noqa: S311
        [(_, body, _), *rest] = generate(rng, None)
        world = World(program := [*body, *rest], replay=False, shares_results=False)
        with world.named(seed):
            async with world.h:
                await start_job(world, rng)
                await world.h.advance(LONGEST_RUN)
                if world.h.job(JOB).state == "Succeeded":
                    continue
                await send_signals(world, rng, 1 / 2)
                world.is_repaired, world.effects = True, []
                if is_deployed:
                    world.deploy(program)
                known = {name.rpartition(":")[2] for name in world.records()}
                step = rng.choice(sorted(work_in(await world.h.steps(JOB))))
                options = {} if option == "plain" else {option: step if option == "from_step" else True}
                try:
                    await world.h.requeue(JOB, **options)
                except NotRequeueable:
                    continue
                kept = {step.name for step in await world.h.steps(JOB)}
                await world.h.advance(LONGEST_RUN)
                if is_deployed and option == "retry_failed":
                    seen["declared"] += bool(await declare_what_a_new_path_skips(world, known))
                job, straight = world.h.job(JOB), StraightRun(await world.h.steps(JOB))
                assert kept.isdisjoint(name for name, *_ in world.effects)
                seen[job.state] += 1
                assert "InvalidStep" not in str(job.terminal_cause), job.terminal_cause
                has_cleaned_up = any("lost" in (event.marks or ()) for event in world.recorded())
                if job.state == "Succeeded" and not (option == "retry_failed" and has_cleaned_up):
                    assert job.output_value == await straight.run(Program(straight, world).run(program))
    assert seen["Succeeded"] >= SEEDS / 3
    assert seen["declared"] <= math.ceil(seen["Succeeded"] / 10)
