"""Installations for the tests of commands."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database
from tests.providers.waiting import wait_until


@pytest.fixture(scope="package")
def running(own_postgres) -> Iterator[Installation]:
    """An installation with `tidelog up`, shared by all tests. Each uses its own queues and keys."""
    with own_postgres() as folder:
        installation = Installation.at(folder)
        with installation.start("up", "shop:app", "--quarantine-after", "0") as process:
            process.expect("Tidelog is up")
            wait_until(lambda: "greetings" in installation.run("workers").stdout)  # or an enqueue would warn
            yield installation
            process.stop()


@pytest.fixture
def embedded(own_postgres) -> Iterator[Installation]:
    """An installation before `tidelog init`, which creates its own Postgres."""
    with own_postgres() as folder:
        yield Installation.at(folder)


@pytest.fixture(scope="session")
def initialised(postgres_server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A database after `tidelog init`, to copy."""
    dsn = asyncio.run(create_database(postgres_server))
    installation = Installation.at(tmp_path_factory.mktemp("init")).having(log=dsn, postgres=dsn)
    assert installation.run("init").exit_code == 0
    yield dsn
    asyncio.run(drop_database(postgres_server, dsn))


@pytest.fixture
def template_dsn(request: pytest.FixtureRequest) -> str | None:
    return request.getfixturevalue("initialised") if "installation" in request.fixturenames else None


@pytest.fixture
def installation(tmp_path: Path, postgres_dsn: str) -> Installation:
    """An installation after `tidelog init`. Its Postgres runs already, which saves seconds."""
    return Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
