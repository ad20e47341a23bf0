"""The fixtures for pytest."""

import pytest

pytest_plugins = ["pytester"]

_CONFTEST = """
import pytest
from tidelog import App

pytest_plugins = ["tidelog.testing.pytest_plugin"]
"""
_FIXTURE = """
@pytest.fixture
def tidelog_app():
    return App()
"""
_TEST = """
async def test_one(tidelog_harness):
    job_id = await tidelog_harness.enqueue("add")
    tidelog_harness.assert_state(job_id, "Cancelled")

async def test_another(tidelog_harness):
    tidelog_harness.assert_not_enqueued()
"""


def run(pytester: pytest.Pytester, conftest: str) -> pytest.RunResult:
    pytester.makeconftest(conftest)
    pytester.makepyfile(_TEST)
    return pytester.runpytest("-o", "asyncio_mode=auto", "-o", "asyncio_default_fixture_loop_scope=function")


def test_each_test_gets_a_new_harness(pytester: pytest.Pytester) -> None:
    result = run(pytester, _CONFTEST + _FIXTURE)
    result.assert_outcomes(passed=1, failed=1)
    # The report shows the line of the test, not the inside of the assertion.
    result.stdout.fnmatch_lines(["*tidelog_harness.assert_state(job_id, *", "*to be Cancelled; it is *"])
    result.stdout.no_fnmatch_line("*__tracebackhide__*")


def test_a_missing_fixture_is_explained(pytester: pytest.Pytester) -> None:
    result = run(pytester, _CONFTEST)
    result.assert_outcomes(errors=2)
    result.stdout.fnmatch_lines(["*define a fixture tidelog_app that returns your App*"])
