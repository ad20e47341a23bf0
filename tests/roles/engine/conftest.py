"""The logs that engines are tested on.

That is the log in memory, since the conformance suite proves that all logs behave alike. Tests of what
depends on the log are marked with `on_every_log`. To try out a new log, run all tests on it:

    TIDELOG_TEST_LOG=kafka python -m pytest tests/roles/engine
"""

import os
from collections.abc import AsyncIterator

import pytest
from tests.log.conformance.cluster import Cluster, cluster_for
from tests.roles.engine.house import House

from tidelog.log.scan import scan


@pytest.fixture(params=[os.environ.get("TIDELOG_TEST_LOG", "memory")])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    cluster = cluster_for(request)
    yield cluster
    await cluster.close()


@pytest.fixture
def begins(monkeypatch: pytest.MonkeyPatch) -> list[int | None]:
    """For each read of the state, the offset at which it began; None if it read everything."""
    found: list[int | None] = []

    def recorded(*arguments, begin):
        found.append(begin)
        return scan(*arguments, begin=begin)

    monkeypatch.setattr("tidelog.inspection.state_reader.scan", recorded)
    return found


@pytest.fixture
async def house(cluster: Cluster) -> House:
    """Engines on one partition."""
    return await House.build(cluster)


@pytest.fixture
async def wide_house(cluster: Cluster) -> House:
    """Engines on four partitions."""
    return await House.build(cluster, partitions=4)
