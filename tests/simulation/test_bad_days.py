"""One broken part harms no healthy job. Each scene has one trouble, and bounds what healthy jobs suffer."""

import pytest
from tests.simulation.bad_days import Backlog, BadImport, BehindBadJobs, Harm, Scene, Site, Stream, play
from tests.simulation.other_process import other_process
from tests.simulation.troubles import (
    aborted_rollout,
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
    stop_behind_a_flood,
    worker_death,
)

from tidelog import Retry

DEFAULTS = Site()
DJANGO = Site(Retry(max_attempts=1, max_expiries=3))
"""The default of Django's tasks, whose first failure is a dead letter."""
WITH_STEPS = Site(has_steps=True)
TIMED_STEPS = Site(has_steps=True, timeout=60)
READERS = Site(workers=1, reads=True)
TEN_TYPES = Site(job_types=10)
TWO_WORKERS = Site(workers=2)
DJANGO_PAIR = Site(DJANGO.retry, workers=2)
FORTY_TYPES = Site(DJANGO.retry, workers=3, job_types=40)
STEPS_PAIR = Site(workers=2, has_steps=True)
TWO_TEAMS = Site(workers=2, strangers=1)
BUSY_HOST = Site(workers=60, queues=4, command_seconds=0.000_5)

# Without rests, the job behind the bad ones waits for 0.4 s, and for 1 s if one of two workers is busy.
# A worker that dies costs its jobs the first delay of their retry policy.
# fmt: off
SCENES = [
    #                                                            dead letters, repeats, longest wait
    Scene(nothing,             Stream(40, rate=10),           DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(failing_worker,      Stream(100, rate=1),           DEFAULTS,    Harm(0,   20,  15)),
    Scene(failing_worker,      Backlog(300),                  DEFAULTS,    Harm(0,   350, 15)),
    Scene(failing_worker,      Backlog(300, seconds=30),      DEFAULTS,    Harm(0,   350, 305)),
    Scene(failing_worker,      Backlog(60, seconds=1_000),    DEFAULTS,    Harm(0,   80,  1_005)),
    Scene(failing_worker,      Backlog(300, seconds=150),     TEN_TYPES,   Harm(3,   650, 1_660)),
    Scene(failing_worker,      Backlog(300, seconds=30),      DJANGO,      Harm(30,  0,   305)),
    Scene(failing_worker,      Backlog(300, seconds=30),       WITH_STEPS,  Harm(0,   350, 305)),
    Scene(failing_worker,      Backlog(1_000, is_mixed=True), FORTY_TYPES, Harm(30,  0,   55)),
    Scene(failing_worker,      Backlog(1_000),                FORTY_TYPES, Harm(30,  0,   55)),
    Scene(nothing,             BadImport(100, healthy=5),     DJANGO_PAIR, Harm(0,   0,   3)),
    Scene(nothing,             BehindBadJobs(busy=10),         DJANGO_PAIR, Harm(0,   0,   2)),
    Scene(nothing,             BehindBadJobs(10, bad=300),     STEPS_PAIR,  Harm(0,   0,   2)),
    Scene(nothing,             BehindBadJobs(),               DEFAULTS,    Harm(0,   0,   0.85)),
    Scene(nothing,             BehindBadJobs(busy=10),        TWO_WORKERS, Harm(0,   0,   2)),
    Scene(all_workers_failing, Backlog(200),                  DJANGO,      Harm(200, 0,   0.25)),
    Scene(nothing,             Backlog(400, seconds=30),      TWO_TEAMS,   Harm(0,   0,   1_175, releases=0)),
    Scene(engine_restart,      Backlog(400, seconds=30),      TWO_TEAMS,   Harm(0, 0, 1_175, releases=30)),
    Scene(snoozing_worker,     Stream(100, rate=1),           DEFAULTS,    Harm(0,   60,  30)),
    Scene(snoozing_worker,     Backlog(200),                  DEFAULTS,    Harm(0,   800, 150)),
    Scene(slow_worker,         Stream(60, rate=3),            DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(worker_death,        Stream(30, rate=5, seconds=3), DEFAULTS,    Harm(0,   10,  7)),
    Scene(crash_loop,          Stream(30, rate=2, seconds=3), DEFAULTS,    Harm(0,   60,  140)),
    Scene(poison_job,          Stream(30, rate=2, seconds=3), DEFAULTS,    Harm(0,   10,  70)),
    Scene(deploy,              Stream(60, rate=4, seconds=3), DEFAULTS,    Harm(0,   0,   0.25)),
    Scene(aborted_rollout,     Stream(200, rate=10),          DEFAULTS,    Harm(0,   0,   61)),
    Scene(stop_behind_a_flood, Backlog(100, seconds=20),      DEFAULTS,    Harm(0,   0,   235, expiries=0)),
    Scene(engine_death,        Stream(60, rate=10),           DEFAULTS,    Harm(0,   0,   11)),
    Scene(flood,               Backlog(60, seconds=20),       DEFAULTS,    Harm(0,   0,   205, expiries=0)),
    Scene(flood,               Backlog(40, seconds=150),      WITH_STEPS,  Harm(0,   0,   0.25)),
    Scene(absent_engine,       Backlog(60, seconds=20),       DEFAULTS,    Harm(0,   0,   205, expiries=0)),
    Scene(absent_engine,       Backlog(40, seconds=150),      WITH_STEPS,  Harm(0,   0,   0.25)),
    Scene(absent_engine,       Backlog(40, seconds=30),       TIMED_STEPS, Harm(0,   0,   0.25)),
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
