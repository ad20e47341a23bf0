"""Looks for a failing run, and shrinks it."""

from __future__ import annotations

import shlex
from itertools import count, islice

import msgspec
from msgspec.structs import replace
from tests.simulation.plan import Setup, plan_of
from tests.simulation.run import simulate
from tests.simulation.sabotages import SABOTAGES

_MAX_RUNS = 100
"""Of a search for a sabotage. Most end after a few."""


def find_sabotage(name):
    """The first seed at which a right invariant finds a sabotage, and the violation. None if none does."""
    sabotage = SABOTAGES[name]
    for plan in islice(filter(sabotage.may_show_in, map(plan_of, count())), _MAX_RUNS):
        violation = simulate(plan, name).violation
        if violation is not None and violation[0] in sabotage.found_by:
            return plan.seed, violation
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
