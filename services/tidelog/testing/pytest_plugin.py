"""Fixtures for pytest. To use them, add this to your `conftest.py`:

pytest_plugins = ["tidelog.testing.pytest_plugin"]
"""

from collections.abc import Iterator

import pytest

from tidelog.app import App
from tidelog.testing.harness import Harness
from tidelog.testing.sync import SyncHarness


@pytest.fixture
def tidelog_app() -> App:
    """The application under test. Define a fixture with this name that returns your `App`."""
    raise pytest.UsageError(
        "tidelog_harness needs your application: define a fixture tidelog_app that returns your App."
    )


@pytest.fixture
def tidelog_harness(tidelog_app: App) -> Iterator[Harness]:
    """An open `Harness` of `tidelog_app`, new for each test."""
    harness = Harness(tidelog_app).open()
    yield harness
    harness.close()


@pytest.fixture
def tidelog_sync_harness(tidelog_app: App) -> Iterator[SyncHarness]:
    """An open `SyncHarness` of `tidelog_app`, new for each test."""
    with SyncHarness(tidelog_app) as harness:
        yield harness
