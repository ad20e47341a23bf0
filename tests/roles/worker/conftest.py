"""An installation in memory with a running engine."""

from collections.abc import AsyncIterator

import pytest
from tests.roles.worker.installation import Installation, running_installation


@pytest.fixture
async def installation() -> AsyncIterator[Installation]:
    async with running_installation() as installation:
        yield installation
