"""The conformance suite runs on every log."""

from collections.abc import AsyncIterator

import pytest
from tests.log.conformance.cluster import ALL_LOGS, Cluster, cluster_for

from tidelog.log.port import Log


@pytest.fixture(params=[pytest.param(log, marks=pytest.mark.main_path) for log in ALL_LOGS])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    cluster = cluster_for(request)
    yield cluster
    await cluster.close()


@pytest.fixture
async def log(cluster: Cluster) -> Log:
    return await cluster.connect()
