"""An installation on a log in memory."""

from collections.abc import AsyncIterator

import pytest
from tests.admin.doctor.local import LocalInstallation
from tests.explain.why.session import Session, session_of


@pytest.fixture
def installed_schemas(request: pytest.FixtureRequest) -> list[str]:
    return ["tables"] if "session" in request.fixturenames else []


@pytest.fixture
def local(postgres_dsn: str) -> LocalInstallation:
    """Before `tidelog init`."""
    return LocalInstallation.in_memory(postgres_dsn)


@pytest.fixture
async def session(local: LocalInstallation) -> AsyncIterator[Session]:
    """With an engine and a projector."""
    async with session_of(local) as session:
        yield session
