"""The workflow for GitHub is valid, and runs what `.ci/run` and `make test-all` run."""

import re
from pathlib import Path

from ruamel.yaml import YAML
from tests.providers.packages import run

ROOT = Path(__file__).parents[1]
WORKFLOW = ROOT / ".github/workflows/tests.yml"


def test_it_passes_its_linter(actionlint):
    run([actionlint, str(WORKFLOW)], seconds=120)


def test_it_has_all_targets_and_all_supported_pythons():
    jobs = YAML(typ="safe", pure=True).load(WORKFLOW)["jobs"]
    always, weekly = (jobs[name]["strategy"]["matrix"] for name in ("make", "weekly"))
    assert always["python"] == re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert {"programs", *always["target"]} == set(
        re.findall(r"make ([\w-]+)", (ROOT / ".ci/run").read_text())
    )
    [everything] = re.findall(r"test-all:.*\n.* -j1 (.*)", (ROOT / "Makefile").read_text())
    assert always["target"] + weekly["target"] == everything.split()


def test_the_weekly_run_installs_the_programs_for_make_newest():
    steps = YAML(typ="safe", pure=True).load(WORKFLOW)["jobs"]["weekly"]["steps"]
    [condition] = [step["if"] for step in steps if step.get("run") == "make programs"]
    assert "matrix.target == 'newest'" in condition.split(" || ")


def test_make_newest_selects_the_tests_of_make_test():
    [selection] = re.findall(r'\ntest:.*\n.* -m (".*")', (ROOT / "Makefile").read_text())
    assert (
        f'make_test={selection}\npytest -m "$make_test" "$@"' in (ROOT / "scripts/check-newest").read_text()
    )
