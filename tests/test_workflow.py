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
