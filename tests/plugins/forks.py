"""Lets `Process.start` fork the command `tidelog` from a server that has done its imports.

Long tests and those with the marker `new_interpreters` get no forks. Neither does a command with a changed
variable that is not one of ours, because Python or a library may read that variable at the start.
"""

import os
import re
from collections.abc import Iterator, Mapping
from unittest.mock import patch

import pytest
from tests.cli.running import Process
from tests.providers.fork_server import ForkServer

_MODULES = (
    "tidelog.cli.commands",
    "tidelog.runtime.assembly",
    "tidelog.admin.move",
    "tidelog.log.kafka.log",
    "tidelog.monitor.app",
    "tidelog.monitor.serving",
    "uvicorn.protocols.http.h11_impl",
    "rich.console",
    "rich.table",
    "psutil",
)
"""The slowest imports of the roles and the dashboard."""
_READ_AFTER_IMPORTS = re.compile("(TIDELOG|PYTEST|TESTS)_.*|USER")
_MAY_FORK = pytest.StashKey[bool]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.config.stash[_MAY_FORK] = not any(map(item.get_closest_marker, ("long", "new_interpreters")))


@pytest.fixture(scope="session", autouse=True)
def run_fork_server(pytestconfig: pytest.Config) -> Iterator[None]:
    def server_for(environment: Mapping[str, str]) -> ForkServer | None:
        changed = dict(environment.items() ^ server.variables.items())
        may_fork = pytestconfig.stash[_MAY_FORK] and all(map(_READ_AFTER_IMPORTS.fullmatch, changed))
        return server if may_fork else None

    with ForkServer(_MODULES, os.environ) as server, patch.object(Process, "server_for", server_for):
        yield
