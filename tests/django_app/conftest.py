import pytest
from tests.providers.postgres import create_database, drop_database


@pytest.fixture
async def other_database(postgres_server):
    dsn = await create_database(postgres_server)
    yield dsn
    await drop_database(postgres_server, dsn)
