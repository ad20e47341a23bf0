"""A release leaves generated durable jobs half done, and this tree finishes them from its state entries.

As a program, this file runs with the code of the release, and writes those jobs to a file.
"""

import asyncio
import json
import logging
import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from tests.handler.durable.generated import (
    LONGEST_RUN,
    SEEDS,
    World,
    compare,
    generate,
    send_signals,
    start_job,
)
from tests.handler.durable.shop import JOB
from tests.releases.checkout import ROOT, extract
from tests.releases.stored import RELEASES

import tidelog
from tidelog.core.changelog import InputPositions, position_change, restore, take_changes
from tidelog_events.codec import decode_transition, encode_transition
from tidelog_events.instants import LAST_INSTANT, to_datetime

PROGRAM = """\
import runpy, sys
from tidelog.roles.worker import runner

if not hasattr(runner, "__path__"):  # the helpers of this tree import two modules by their later paths
    from tidelog.roles.worker import step_host

    sys.modules |= {f"{runner.__name__}.runner": runner, f"{runner.__name__}.step_host": step_host}
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def new_world(seed, **options):
    return World(generate(random.Random(f"release {seed}"), None), replay=False, **options)  # noqa: S311


def partitions_of(world):
    return world.h._simulation.engine._installation._partitions  # noqa: SLF001


async def leave_half_done(seed):
    world, entries = new_world(seed), []
    async with world.h:
        await start_job(world, random.Random(seed))  # noqa: S311
        for state in partitions_of(world):
            state.checkpoint(LAST_INSTANT, sys.maxsize)
            changes = (*take_changes(state), position_change(state, InputPositions(0, 0)))
            entries.append({change.key: change.value.decode() for change in changes if change.value})
        events = [encode_transition(event).decode() for event in world.h._ledger.events]  # noqa: SLF001
        now = world.h._simulation.engine.now  # noqa: SLF001
    return {"entries": entries, "events": events, "effects": world.effects, "now": now}


def resumed(seed, stored):
    from tidelog.testing.announcement import announce  # earlier releases lack it

    world = new_world(seed, start=to_datetime(stored["now"]))
    world.effects += map(tuple, stored["effects"])
    partitions = partitions_of(world)
    for state, entries in zip(list(partitions), stored["entries"], strict=True):
        pairs = [(key, value.encode()) for key, value in entries.items()]
        partitions[state.partition] = restore(pairs, state.partition, 2, state.retention).state
    for event in stored["events"]:
        world.h._ledger.append(decode_transition(event.encode()))  # noqa: SLF001
    announce(world.h._simulation.engine, world.h._app, None)  # noqa: SLF001  the state lacks the worker
    return world


@pytest.fixture(params=RELEASES[4:], ids=str)
def half_done(request, tmp_path):
    extract(request.param.commit, source := tmp_path / "source", without=("tests", "docs"))
    path = os.pathsep.join(map(str, [source / "services", source / "events", source / "projections", ROOT]))
    command = [sys.executable, "-P", "-c", PROGRAM, __file__, file := tmp_path / "jobs.json"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, check=True)
    written = json.loads(file.read_text())
    assert Path(written["code"]).is_relative_to(source)
    return written["jobs"]


@pytest.mark.long
async def test_jobs_of_a_release_have_the_effects_of_one_straight_run(half_done):
    seen = Counter()
    for seed, stored in enumerate(half_done):
        world = resumed(seed, stored)
        with world.named(seed):
            async with world.h:
                if world.h.job(JOB).state.is_terminal:
                    continue
                await send_signals(world, random.Random(seed), 1 / 2)  # noqa: S311
                await world.h.advance(LONGEST_RUN)
                seen[
                    await compare(world, world.program, world.h.job(JOB), has_crashes=False, may_stop=False)
                ] += 1
    assert seen["succeeded"] >= len(half_done) / 4


if __name__ == "__main__":
    logging.disable()
    jobs = [asyncio.run(leave_half_done(seed)) for seed in range(15 * SEEDS)]
    Path(sys.argv[1]).write_text(json.dumps({"code": tidelog.__file__, "jobs": jobs}))
