"""Lets `Process.start` fork the command `tidelog` from a server that has done its imports.

A test that sets a variable other than a setting gets a new interpreter, because Python or a library may read
the variable at the start. The pages of the manual and the demonstration set one, so they cover the imports of
the commands. Long tests get new interpreters, too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping

import pytest
from tests.providers.fork_server import ForkServer

_MODULES = (
    "tidelog.cli.commands",
    "tidelog.runtime.all_roles",
    "tidelog.admin.move",
    "tidelog.log.kafka.log",
    "tidelog.metrics.serving",
    "typer._adapters",
)
"""What the roles import. The dashboard would bring OpenTelemetry along, which clients then use."""
_READ_AFTER_IMPORTS = re.compile("(TIDELOG|PYTEST|TESTS)_.*")

_server: ForkServer | None = None
_is_long = False


def server_for(variables: Mapping[str, str]) -> ForkServer | None:
    """The server, if a fork can stand in for a new interpreter that gets these further variables."""
    if _server is None or _is_long:
        return None
    changed = {**dict(os.environ.items() ^ _server.variables.items()), **variables}
    return _server if all(map(_READ_AFTER_IMPORTS.fullmatch, changed)) else None


@pytest.fixture(scope="session", autouse=True)
def run_fork_server() -> Iterator[None]:
    global _server
    with ForkServer(_MODULES, os.environ) as _server:
        yield
    _server = None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    global _is_long
    _is_long = item.get_closest_marker("long") is not None
