"""Fixed seeds pass, each sabotage is found, and a run can be repeated."""

import shlex
import subprocess
import sys

import pytest
from tests.simulation.conditions import Fault
from tests.simulation.coverage import SIZE_FEATURES, Coverage
from tests.simulation.ledger import Invariant
from tests.simulation.other_process import ROOT, other_process
from tests.simulation.plan import Action, Injection, Plan, Setup, plan_of
from tests.simulation.replays import FEATURES
from tests.simulation.run import simulate
from tests.simulation.sabotages import SABOTAGES
from tests.simulation.sagas import SAGA_FEATURES
from tests.simulation.search import PLANS, command_for, find_sabotage, read_plan, shrink

from tidelog_events.parsing import COMMANDS_BY_TYPE

SEEDS = range(94, 142)
FIXED = sorted(PLANS.glob("*.json"))
"""Shrunk runs that once found a defect of the product or of a check, each named after it."""


@pytest.fixture(scope="module")
def call():
    with other_process("1") as call:
        yield call


@pytest.mark.early
def test_fixed_seeds_pass_send_every_command_and_give_the_same_log_in_another_process(call, seed_step):
    seeds = SEEDS[::seed_step]
    results = {seed: call(simulate, plan_of(seed)) for seed in seeds}
    coverage = Coverage()
    for seed, result in results.items():
        assert result.violation is None, f'Shrink it with: make simulate ARGS="--from {seed} --seeds 1"'
        coverage.add(result)

    again = seeds[::-8]  # and after other runs than before
    with other_process("2") as other:
        digests = [other(simulate, plan_of(seed)).digest for seed in again]
    assert digests == [results[seed].digest for seed in again]
    assert len(set(digests)) == len(again)

    if seeds != SEEDS:
        return  # only all seeds together have this coverage
    assert COMMANDS_BY_TYPE.keys().isdisjoint(coverage.missing)
    for kind, least in {"records": 100, "enqueues": 10, "extra_jobs": 100}.items():
        assert sum(result.went_ahead[kind] for result in results.values()) >= least, kind
    assert sum(result.from_copies for result in results.values()) >= 20
    assert set(FEATURES).isdisjoint(coverage.missing)
    assert {"undone work", "failed undo", "undos behind open children"}.isdisjoint(coverage.missing)
    assert len(coverage.missing - SAGA_FEATURES.keys() - set(SIZE_FEATURES)) <= 6, (
        "so few seeds may lack only some rare events, changes of state and faults"
    )


@pytest.mark.parametrize(
    "fault", [Fault.CRASH_AFTER_STEP, Fault.LOST_REPLIES, Fault.REPEATED_COMMANDS, Fault.UNKNOWN_OUTCOME]
)
def test_strict_jobs_repeat_their_first_run_during_a_fault(call, fault):
    actions = [Action(0.5, name, n) for n, name in enumerate(["wide_strict_job", *["strict_job"] * 3])]
    plan = Plan(0, Setup(lease=8.0, linger=3), [Injection(0.5, fault, None, 30.0, 0), *actions])
    result = call(simulate, plan)
    assert result.violation is None, command_for(plan)
    assert fault in result.occurred["faults"]
    assert {"replay", "race"} <= set(result.occurred["strict handlers"])


def test_cascades_are_cut_and_continue_after_a_takeover(call):
    actions = [Action(1.0, name, n) for n, name in enumerate(["family", "failing_family"] * 3)]
    occurred = set()
    for seed in range(32, 125):
        fault = Injection(1.0, Fault.UNKNOWN_OUTCOME, None, 30.0, 20)
        plan = Plan(seed, Setup(decision_bytes=1_000, max_bytes=1_000, dirty_bytes=0), [fault, *actions])
        result = call(simulate, plan)
        assert result.violation is None, command_for(plan)
        if (occurred := occurred | set(result.occurred["size"])) == set(SIZE_FEATURES):
            break
    assert occurred == set(SIZE_FEATURES)


def test_a_job_that_kills_its_worker_fails_alone(call):
    for seed in range(3):
        plan = Plan(seed, Setup(lease=8.0), [Action(0.5, "killer", 0)])
        assert call(simulate, plan).violation is None, command_for(plan)


@pytest.mark.parametrize("fault", [Fault.COMMANDS_EXPIRE, Fault.ENGINES_AWAY, Fault.LOST_COMMANDS])
def test_work_that_waits_only_for_the_log_bears_a_fault(call, fault):
    names = ["chain", "chain", "plain_enqueues", "short_backlogs"]
    actions = [Action(2.0, name, number) for number, name in enumerate(names)]
    plan = Plan(0, Setup(partitions=2, queues=2), [*actions, Injection(2.06, fault, None, 2.0, 0)])
    result = call(simulate, plan)
    assert result.violation is None, command_for(plan)
    assert fault in result.occurred["faults"]
    assert all(result.went_ahead.values()), result.went_ahead


@pytest.mark.parametrize("name", SABOTAGES)
def test_a_sabotage_is_found(call, name):
    advice = f'Keep the plan of `make simulate ARGS="--sabotage {name}"` in plans/sabotages.'
    assert call(find_sabotage, name) is not None, advice


def test_each_invariant_has_a_sabotage_that_it_must_find_itself():
    finders = [sabotage.found_by for sabotage in SABOTAGES.values()]
    assert [invariant for invariant in Invariant if {invariant} not in finders] == []


@pytest.mark.parametrize("path", FIXED, ids=lambda path: path.stem)
def test_a_defect_stays_fixed(call, path):
    plan = read_plan(path)
    assert call(simulate, plan).violation is None, command_for(plan)


def test_a_failing_run_is_shrunk_and_its_command_repeats_it(call):
    name = "projector_drops_an_event"
    # With any seed, a family has a job that succeeds in a retry, which is the event that gets dropped.
    actions = [Action(0.5, "family", number) for number in range(5)]
    plan = call(shrink, Plan(0, Setup(partitions=2, engines=2), actions), name)
    assert (plan.setup, len(plan.steps)) == (Setup(), 1)
    invariant, message = call(simulate, plan, name).violation

    _, *arguments = shlex.split(command_for(plan, name))
    repeated = subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (repeated.returncode, repeated.stdout) == (1, f"It breaks the invariant {invariant}: {message}\n")


def test_a_stored_plan_with_an_unknown_setting_is_refused(tmp_path):
    (file := tmp_path / "plan.json").write_text('{"seed": 0, "setup": {"engine": 2}, "steps": []}')
    with pytest.raises(ValueError, match="unknown field `engine`"):
        read_plan(file)
