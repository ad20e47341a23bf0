"""The workflow for GitHub is valid, and runs what `.ci/run` and `make test-all` run."""

import os
import re
import subprocess
from pathlib import Path

import pytest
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
    stages = re.findall(r"make((?: [a-z][a-z-]*)+)", (ROOT / ".ci/run").read_text())
    assert {"programs", "prepare", *always["target"]} == set(" ".join(stages).split())
    [everything] = re.findall(r"test-all:.*\n.* -j1 (.*)", (ROOT / "Makefile").read_text())
    assert always["target"] + weekly["target"] == everything.split()


def test_it_installs_the_programs_for_make_newest():
    steps = YAML(typ="safe", pure=True).load(WORKFLOW)["jobs"]["weekly"]["steps"]
    [condition] = [step["if"] for step in steps if step.get("run") == "make programs"]
    assert "matrix.target == 'newest'" in condition.split(" || ")


@pytest.mark.parametrize(
    ("allowed", "quota", "cores"),
    [
        (4, "max 100000", 4),
        (4, "-1 100000", 4),
        (4, "150000 100000", 2),
        (1, "400000 100000", 1),
        (64, "", 8),
    ],
)
def test_the_tests_use_the_cores_that_affinity_and_quota_allow(tmp_path, allowed, quota, cores):
    for program, output in {"nproc": allowed, "cat": quota}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\necho {output}\n")
        (tmp_path / program).chmod(0o700)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    assert int(subprocess.check_output([ROOT / "scripts/count-cores"], env=variables, timeout=120)) == cores


@pytest.mark.parametrize("failing", ["nothing", "test"])
def test_ci_tries_all_seeds_times_each_stage_and_ends_with_the_summary(tmp_path, failing):
    (make := tmp_path / "make").write_text(
        f'#!/bin/sh\necho "summary of $*"\n[ "$1" != {failing} ] || exit 2\n'
    )
    make.chmod(0o700)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run([ROOT / ".ci/run"], env=variables, capture_output=True, text=True, timeout=120)
    assert "summary of test SEEDS=all\n" in done.stdout
    stages = re.findall(r"Stage 'make ([a-z-]+).*: \d+ s of wall time, and \d+ s of CPU time", done.stdout)
    if failing == "test":
        assert (done.returncode, stages[-1]) == (2, "test")
    else:
        assert (done.returncode, stages) == (0, ["programs", "check", "test", "test-system"])
        assert done.stdout.endswith("\nsummary of test-system\n")
