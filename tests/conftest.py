"""The settings of all tests. `plugins` has the shared fixtures, and the checks that every test gets."""

import os
from collections.abc import Generator, Iterator
from functools import cache
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings
from typer.main import get_command

pytest.register_assert_rewrite("tests.releases.continuing", "tests.releases.restored")

pytest_plugins = [
    f"tests.plugins.{name}"
    for name in (
        "isolation",
        "clock",
        "collection",
        "eager_tasks",
        "forks",
        "leaks",
        "needs",
        "seeds",
        "services",
    )
]

# A test should fail because of a change, not by chance or because the machine is busy.
settings.register_profile(
    "tidelog",
    derandomize=os.environ.get("TIDELOG_RANDOM") != "slow",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("tidelog")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape half characters, which some tests log. The processes that run tests cannot send them."""
    report = yield
    report.sections = [(name, _printable(text)) for name, text in report.sections]
    if report.failed and _printable(str(report.longrepr)) != str(report.longrepr):
        report.longrepr = _printable(str(report.longrepr))
    return report


def _printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


@pytest.fixture(scope="session", autouse=True)
def build_commands_once() -> Iterator[None]:
    """`CliRunner` builds all commands for each call, which takes as long as running one."""
    with patch("typer.testing._get_command", cache(get_command)):
        yield
