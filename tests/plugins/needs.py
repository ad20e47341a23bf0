"""Derives from a test's fixtures what it needs, and so which command runs it.

A test with a fixture of `tests.plugins.services`, directly or through others, gets the marker `system`.
`make test` leaves these out, unless they are marked as `main_path`. It also leaves out `slow` tests.
If the machine lacks what a test needs, the test is skipped and counted at the end. In CI it fails.
"""

import os
import sys
from collections import Counter
from pathlib import Path

import pytest
from tests.providers.programs import Missing

KAFKA = {"kafka", "own_kafka", "java"}
POSTGRES = {"postgres_server", "own_postgres"}
PROGRAMS = {
    "actionlint",
    "chromium",
    "docker_compose",
    "kubectl",
    "mysqld",
    "nginx",
    "pgbouncer",
    "promtool",
    "unshare",
}
SERVICES = KAFKA | POSTGRES | PROGRAMS

_BY_PARAMETER = {"kafka": "kafka", "postgres": "postgres_server"}
"""A fixture with one of these parameters asks for that server only when it runs."""
_COMMANDS = {"java", "pg_ctl", "docker", "docker-compose", *PROGRAMS}
_started: set[str] = set()


def needs_of(item: pytest.Item) -> set[str]:
    """The fixtures of servers and programs that a test uses."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    asked = {_BY_PARAMETER.get(each) for each in parameters if isinstance(each, str)}
    return SERVICES & {*getattr(item, "fixturenames", ()), *asked}


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if needs := needs_of(item):
            item.add_marker("system")
        if needs & KAFKA:
            item.add_marker("needs_kafka")


def pytest_configure() -> None:
    sys.addaudithook(_note_command)


def _note_command(event: str, arguments: tuple) -> None:
    if event == "subprocess.Popen":
        _started.update(_COMMANDS.intersection(Path(os.fsdecode(word)).name for word in arguments[1][:4]))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _started.clear()


@pytest.fixture(autouse=True)
def refuse_undeclared_needs(request: pytest.FixtureRequest):
    """Keep a test out of `make test` that would pass only on a machine with more programs."""
    yield
    used = _started | SERVICES.intersection(request.fixturenames)
    if used and not needs_of(request.node):
        pytest.fail(
            f"The test used {', '.join(sorted(used))}, but its fixtures do not show that. "
            "Give it the matching fixture of tests/plugins/services.py.",
            pytrace=False,
        )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo):
    report = yield
    is_ci = os.environ.get("CI", "").lower() not in {"", "0", "false"}
    if call.excinfo is not None and isinstance(call.excinfo.value, Missing) and not is_ci:
        report.outcome = "skipped"
        report.longrepr = (str(item.path), item.location[1] + 1, str(call.excinfo.value))
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter):
    yield
    skipped = Counter(
        ("Kafka " * ("needs_kafka" in getattr(report, "keywords", ())), report.longrepr[2])
        for report in terminalreporter.stats.get("skipped", ())
    )
    for (kind, reason), count in sorted(skipped.items()):
        tests = f"{count} {kind}test was" if count == 1 else f"{count} {kind}tests were"
        terminalreporter.write_line(f"{tests} skipped. {reason.removeprefix('Skipped: ')}", yellow=True)
