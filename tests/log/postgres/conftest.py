"""A log in a database of its own, for what only the log in Postgres has."""

from collections.abc import AsyncIterator

import pytest

from tidelog.log.postgres.log import PostgresLog


@pytest.fixture
def installed_schemas(request: pytest.FixtureRequest) -> list[str]:
    return ["log"] if "log" in request.fixturenames else []


@pytest.fixture
async def log(postgres_dsn: str) -> AsyncIterator[PostgresLog]:
    async with await PostgresLog.open(postgres_dsn) as log:
        yield log
