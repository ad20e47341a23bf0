"""`make compatible` hides no failure of a release's own tests."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from tests.releases.checkout import ROOT, extract
from tests.releases.own_tests.imports import follow_moves
from tests.releases.own_tests.repeats import PassedTests, conformance_cases, fingerprints
from tests.releases.own_tests.verdict import problems

LISTED = [{"wrong_result": "It ran twice.", "tests": ["a.py::test"]}]


@pytest.mark.parametrize(
    ("outcome", "differences", "problem"),
    [
        ("passed", [], None),
        ("failed\nthe traceback", LISTED, None),
        ("failed\nthe traceback", [], "the traceback"),
        ("failed\nthe traceback", [{"tests": ["a.py::test"]}], "need exactly one of"),
        ("passed", LISTED, "no longer fails"),
        ("left out: they need a server", LISTED, "no longer fails"),
        (None, LISTED, "did not run"),
    ],
)
def test_exactly_the_tests_that_fail_must_be_listed(outcome, differences, problem):
    outcomes = {"tests/b.py::test": "passed"} | ({"tests/a.py::test": outcome} if outcome else {})
    found = list(problems(outcomes, differences, is_whole=True))
    assert [problem in each for each in found] == [True] * (problem is not None)


def test_a_run_without_tests_fails():
    assert list(problems({}, [], is_whole=True)) == ["No test has passed."]


def test_a_release_does_not_look_for_its_browser(tmp_path):
    """It knows other programs than the one that `make programs` installs."""
    (tmp_path / "plan.json").write_text(json.dumps({"files": ["test_old.py"], "spared": {}}))
    (tmp_path / "test_old.py").write_text("def test_page(chromium): pass")
    command = [sys.executable, "-m", "pytest", "-p", "release_plugin", f"--exchange={tmp_path}"]
    plugins = {"PYTHONPATH": f"{ROOT}/tests/releases/own_tests/plugin", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, cwd=tmp_path, env=os.environ | plugins, timeout=120, check=False)
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())
    assert outcomes == {"test_old.py::test_page": "left out: they need a server"}


def test_only_imports_of_internal_names_follow_a_move(tmp_path):
    file = tmp_path / "test_old.py"
    file.write_text(
        "from tidelog.old import (\n    Retry,\n    Engine as Motor,\n    Vanished,\n)\nlast = 6\n"
    )
    follow_moves(file, public={"tidelog.old.Retry"})
    lines = file.read_text().splitlines()
    assert lines[0].split("; ") == [
        "from tidelog.old import Retry as Retry",
        "from tidelog.roles.engine.engine import Engine as Motor",
        "Vanished = __import__('release_plugin').Gone()",
    ]
    assert lines[5] == "last = 6"


@pytest.mark.parametrize(
    ("earlier", "current"),
    [
        ("driver import WorkerHangs", "driver.driver import WorkerHangs"),
        ("tracing.current_tracer", "runner.tracing.current_tracer"),
        ("driver.claims.Claims", "driver.claims.Claims"),
        ("runner import pool_watch", "runner import pool_watch"),
        ("driver_port.Began", "driver_port.Began"),
    ],
)
def test_a_module_in_a_string_follows_its_move(tmp_path, earlier, current):
    file = tmp_path / "test_old.py"
    file.write_text(f"'tidelog.roles.worker.{earlier}'")
    follow_moves(file, public=set())
    assert file.read_text() == f"'tidelog.roles.worker.{current}'"


FILES = {
    "helpers.py": "import os\nLIMIT = 1\nUNUSED = 1\ndef limit(): return os and LIMIT",
    "shop/conftest.py": """
@pytest.fixture
def card(): return 2
@pytest.fixture(autouse=True)
def bank(): return 3
""",
    "shop/test_pay.py": """
from tests.helpers import limit
from tidelog import App
app = App()
@app.job("pay")
def handler(): return 4
@pytest.mark.parametrize("amount", [5])
def test_pay(card, amount): assert limit()
def test_other(): return 6
def test_file(): return __file__
""",
}


def functions_in(folder, old="", new=""):
    (folder / "tests/shop").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / "tests" / name).write_text(text.replace(old, new))
    return fingerprints(folder, ["tests/shop/test_pay.py"])


@pytest.mark.parametrize(
    ("old", "new", "runs_again"),
    [
        ("UNUSED = 1", "UNUSED = 0", False),
        ("return 6", "return 0", False),
        ("def test_other", "import os\ndef test_other", False),
        ("def test_pay", "@pytest.mark.slow\ndef test_pay", False),
        ("def test_pay", "@pytest.mark.xfail\ndef test_pay", True),
        ("assert", "assert not", True),
        ("[5]", "['5']", True),
        ("LIMIT = 1", "LIMIT = 0", True),
        ("return 2", "return 0", True),
        ("return 3", "return 0", True),
        ("return 4", "return 0", True),
        ("from tidelog ", "from tidelog.app ", True),
        ("UNUSED = 1", "configure()", True),
    ],
)
def test_a_test_runs_again_unless_the_same_code_has_passed(tmp_path, old, new, runs_again):
    outcomes = {
        "test_pay[5]": "passed",
        "test_pay[6]": "failed",
        "test_other": "left out",
        "test_file": "passed",
    }
    passed = PassedTests()
    passed.add(
        functions_in(tmp_path / "later"),
        {f"tests/shop/test_pay.py::{name}": outcome for name, outcome in outcomes.items()},
    )
    spared = passed.among(functions_in(tmp_path / "earlier", old, new))
    assert spared == ([] if runs_again else ["tests/shop/test_pay.py::test_pay[5]"])


@pytest.mark.parametrize(("name", "counts"), [("Process", False), ("Installation", True)])
def test_a_helper_that_only_starts_processes_does_not_count(tmp_path, name, counts):
    def fingerprint(release):
        (folder := tmp_path / release / "tests/cli").mkdir(parents=True)
        (folder / "running.py").write_text(f"class {name}: {release!r}")
        (folder / "test_up.py").write_text(f"from tests.cli.running import {name}\ndef test_up(): {name}")
        return fingerprints(tmp_path / release, ["tests/cli/test_up.py"])

    assert (fingerprint("earlier") != fingerprint("later")) == counts


def test_a_conformance_case_runs_again_unless_the_same_json_has_passed(tmp_path):
    def cases_of(release, **exits):
        (folder := tmp_path / release / "tests/cases").mkdir(parents=True)
        cases = [{"id": name, "title": "its title", "exit": exits[name]} for name in exits]
        (folder / "a.json").write_text(json.dumps(cases))
        return conformance_cases(tmp_path / release)

    test, passed = "tests/core/test_cases.py::test_case[{}: its title]".format, PassedTests()
    outcomes = {test("same"): "passed", test("changed"): "passed", test("broken"): "failed"}
    passed.add(cases_of("later", same=0, changed=0, broken=0), outcomes)
    assert passed.among(cases_of("earlier", same=0, changed=2, broken=0, gone=0)) == [test("same")]


def test_a_missing_commit_is_explained(tmp_path):
    with pytest.raises(SystemExit, match="git fetch --unshallow"):
        extract("0" * 40, tmp_path / "source")


def test_a_helper_is_followed_through_its_package(tmp_path):
    def fingerprint(release, limit):
        (package := tmp_path / release / "tests/bank").mkdir(parents=True)
        (package / "__init__.py").write_text("from tests.bank.limits import LIMIT")
        (package / "limits.py").write_text(f"LIMIT = {limit}")
        (package.parent / "test_pay.py").write_text("from tests.bank import LIMIT\ndef test_pay(): LIMIT")
        return fingerprints(tmp_path / release, ["tests/test_pay.py"])

    assert fingerprint("first", 1) == fingerprint("same", 1) != fingerprint("changed", 2)
