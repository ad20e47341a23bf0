from collections.abc import AsyncIterator

import pytest
from tests.log.conformance.cluster import MemoryCluster
from tests.roles.observer.stage import Stage


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    cluster = MemoryCluster()
    yield await Stage.build(cluster)
    await cluster.close()
