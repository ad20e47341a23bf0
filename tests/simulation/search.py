"""Looks for a failing run, and shrinks it."""

import shlex
from pathlib import Path

import msgspec
from msgspec.structs import replace
from tests.simulation.plan import Plan, Setup
from tests.simulation.run import simulate
from tests.simulation.sabotages import SABOTAGES

PLANS = Path(__file__).with_name("plans")
_OTHER_SEEDS = 300


def read_plan(path):
    return msgspec.json.decode(path.read_bytes(), type=Plan)


def find_sabotage(name):
    """A plan in which a right invariant finds a sabotage; None if there is none.

    It is the one in `plans/sabotages`. A change of the product may move the moment that this run has hit, so
    the same steps are then tried with other seeds.
    """
    kept = read_plan(PLANS / "sabotages" / f"{name}.json")
    for seed in range(kept.seed, kept.seed + _OTHER_SEEDS):
        violation = simulate(plan := replace(kept, seed=seed), name).violation
        if violation is not None and violation[0] in SABOTAGES[name].found_by:
            return plan
    return None


def shrink(plan, sabotage=None):
    """A smaller plan that breaks the same invariant: no single step can go, and no setting be the default."""
    invariant, _ = simulate(plan, sabotage).violation
    while True:
        for smaller in _smaller_plans(plan):
            violation = simulate(smaller, sabotage).violation
            if violation is not None and violation[0] is invariant:
                plan = smaller
                break
        else:
            return plan


def _smaller_plans(plan):
    """Without half of the steps, without a quarter, and so on. Then with a plainer installation."""
    steps, size = plan.steps, len(plan.steps)
    while size := size // 2:
        for start in reversed(range(0, len(steps), size)):
            yield replace(plan, steps=[*steps[:start], *steps[start + size :]])
    for name, default in msgspec.structs.asdict(Setup()).items():
        setup = replace(plan.setup, **{name: default})
        if setup != plan.setup and all(step.host in (None, *setup.hosts) for step in plan.injections):
            yield replace(plan, setup=setup)


def command_for(plan, sabotage=None):
    """The command that repeats a run."""
    words = [".venv/bin/python", "-m", "tests.simulation", "--plan", msgspec.json.encode(plan).decode()]
    return shlex.join(words if sabotage is None else [*words, "--sabotage", sabotage])
