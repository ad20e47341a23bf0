"""Whatever interrupts a generated strict handler, its job has the effects of one straight run."""

import asyncio
import random
from collections import Counter

import pytest
from tests.handler.durable import generated
from tests.handler.durable.generated import (
    LONGEST_RUN,
    MISTAKES,
    SEEDS,
    World,
    compare,
    generate,
    inject_faults,
    linger_in_small_jobs,
    run_job,
)
from tests.handler.durable.shop import JOB

from tidelog import NotRequeueable
from tidelog.handler.durable import room


async def repair(world):
    """Plain requeues finish the job or are refused, and nothing that has succeeded runs again."""
    done, world.effects, world.is_repaired = set(world.records()), [], True
    for _ in range(5):
        try:
            await world.h.requeue(JOB)
        except NotRequeueable:
            return
        await world.h.advance(LONGEST_RUN)
        assert done.isdisjoint(name for name, *_ in world.effects)
        assert "InvalidStep" not in str(world.h.job(JOB).terminal_cause)
        if world.h.job(JOB).state == "Succeeded":
            return


@pytest.mark.parametrize(
    ("crash_rate", "replay", "has_mistakes"),
    [(0, False, False), (0.15, False, False), (1, False, False), (0.05, True, False), (0.1, False, True)],
)
async def test_a_job_has_the_effects_of_one_straight_run(crash_rate, replay, has_mistakes):
    seen, loop = Counter(), asyncio.get_running_loop()
    for seed in range(SEEDS):
        rng = random.Random(f"{crash_rate} {seed}")  # noqa: S311
        program = generate(rng, MISTAKES[seed % len(MISTAKES)] if has_mistakes else None)
        world = World(program, replay=replay)
        loop.set_task_factory(getattr(asyncio, "eager_task_factory", None) if seed % 2 else None)
        with pytest.MonkeyPatch.context() as patch, world.named(seed):
            inject_faults(patch, rng, crash_rate)
            if seed % 3 == 0:
                linger_in_small_jobs(patch)
            async with world.h:
                job = await run_job(world, program, rng)
                loop.set_task_factory(None)
                end = await compare(world, program, job, has_crashes=crash_rate, may_stop=has_mistakes)
                if end == "failed" and not has_mistakes:
                    await repair(world)
        seen.update({end, *(event.TYPE for event in world.h.history(JOB))})
    assert seen["stopped" if has_mistakes else "succeeded"] >= SEEDS / 3
    assert seen["lease_expired"] >= SEEDS / 3 * bool(crash_rate)


@pytest.mark.parametrize("crash_rate", [0, 0.1])
async def test_long_outages_leave_each_step_one_record(monkeypatch, crash_rate):
    """The job is always short of room here, so it drops every record that it may."""
    monkeypatch.setattr(generated, "TRIES", 8)
    monkeypatch.setattr(room, "_SPARE_PLACES", 1_000)
    jobs_with_drops = 0
    for seed in range(SEEDS):
        rng = random.Random(f"outage {crash_rate} {seed}")  # noqa: S311
        world = World(program := generate(rng, None), replay=False)
        with pytest.MonkeyPatch.context() as patch, world.named(seed):
            inject_faults(patch, rng, crash_rate)
            async with world.h:
                job = await run_job(world, program, rng)
                await compare(world, program, job, has_crashes=crash_rate, may_stop=False)
                kept = await world.h.steps(JOB)
        tries = Counter(step.name.rpartition(":")[2] for step in kept if step.kind == "Step")
        assert max(tries.values(), default=1) == 1
        jobs_with_drops += len(kept) < len(world.records())
    assert jobs_with_drops >= SEEDS / 3
