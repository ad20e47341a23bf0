"""One broken part harms no healthy job. Each scene has one trouble, and bounds what healthy jobs suffer."""

from __future__ import annotations

import pytest
from tests.simulation.bad_days import Backlog, Harm, Scene, Site, Stream, play
from tests.simulation.other_process import other_process
from tests.simulation.troubles import (
    absent_engine,
    absent_projector,
    all_workers_failing,
    crash_loop,
    deploy,
    engine_death,
    engine_restart,
    failing_worker,
    flood,
    nothing,
    poison_job,
    slow_worker,
    snoozing_worker,
    stall,
    worker_death,
)

from tidelog import Retry

DEFAULTS = Site()
ONE_TRY = Site(Retry(max_attempts=1))
WITH_STEPS = Site(Retry(max_attempts=1), has_steps=True)
READERS = Site(Retry(max_attempts=1), workers=1, reads=True)
THREE_TRIES = Site(Retry(max_attempts=3))
PRODUCTION = Site(Retry(max_expiries=3, jitter=0.2))
BUSY_HOST = Site(workers=60, queues=4, command_seconds=0.000_5)

# A worker with its fair share gets one run in four. So 100 jobs with three tries have 31 repeats and 1.6 dead
# letters on average. In a backlog, only jitter keeps it from failing the same jobs again and again.
# fmt: off
SCENES = [
    #                                                           dead letters, repeats, longest wait
    Scene(nothing,             Stream(40, rate=10),           DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(failing_worker,      Stream(100, rate=1),           THREE_TRIES, Harm(6,   50,  6.25)),
    Scene(failing_worker,      Backlog(200),                  PRODUCTION,  Harm(4,   650, 1_000)),
    Scene(all_workers_failing, Backlog(200),                  ONE_TRY,     Harm(200, 0,   0.25)),
    Scene(snoozing_worker,     Stream(100, rate=1),           DEFAULTS,    Harm(0,   60,  30)),
    Scene(snoozing_worker,     Backlog(200),                  DEFAULTS,    Harm(0,   800, 150)),
    Scene(slow_worker,         Stream(60, rate=3),            DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(worker_death,        Stream(30, rate=5, seconds=3), PRODUCTION,  Harm(0,   10,  5)),
    Scene(crash_loop,          Stream(30, rate=2, seconds=3), PRODUCTION,  Harm(0,   60,  140)),
    Scene(poison_job,          Stream(30, rate=2, seconds=3), PRODUCTION,  Harm(0,   10,  70)),
    Scene(deploy,              Stream(60, rate=4, seconds=3), DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(engine_death,        Stream(60, rate=10),           DEFAULTS,    Harm(0,   0,   11)),
    Scene(flood,               Backlog(60, seconds=20),       ONE_TRY,     Harm(0,   0,   205)),
    Scene(flood,               Backlog(40, seconds=150),      WITH_STEPS,  Harm(0,   0,   0.25)),
    Scene(absent_engine,       Backlog(60, seconds=20),       ONE_TRY,     Harm(0,   0,   205)),
    Scene(absent_engine,       Backlog(40, seconds=150),      WITH_STEPS,  Harm(0,   0,   0.25)),
    Scene(absent_projector,    Backlog(12),                   READERS,     Harm(0,   0,   3_603)),
    Scene(engine_restart,      Stream(56, rate=4, seconds=0), BUSY_HOST,   Harm(0,   0,   3.5, claims=500)),
    Scene(stall,               Stream(56, rate=4, seconds=0), BUSY_HOST,   Harm(0,   0,   4.5, claims=650)),
]
# fmt: on


@pytest.fixture(scope="module")
def call():
    with other_process("1") as call:
        yield call


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("scene", SCENES, ids=str)
def test_a_bad_day_stays_within_its_bounds(call, scene, seed):
    harm = call(play, scene, seed)
    exceeded = [name for name in Harm._fields if getattr(harm, name) > getattr(scene.bounds, name)]
    assert not exceeded, f"{harm} exceeds {scene.bounds}"
