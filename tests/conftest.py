"""What several groups of tests need: a database of their own on a real PostgreSQL, and a real Kafka."""

from __future__ import annotations

import gc
import logging
import os
import warnings
from collections.abc import AsyncIterator, Generator, Iterator
from functools import cache
from unittest.mock import patch
from weakref import WeakSet

import asyncpg
import pytest
from hypothesis import settings
from tests.providers.kafka import GivenBroker, prepare, running_kafka, running_own_kafka
from tests.providers.kafka_broker import Broker
from tests.providers.kafka_jars import NoBroker
from tests.providers.packages import CommandFailed, find_program
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.postgres import create_database, drop_database, running_postgres
from typer.main import get_command

# Some tests start pytest in a project of their own. This run has read its options already.
os.environ.pop("PYTEST_ADDOPTS", None)
settings.register_profile("repeatable", derandomize=True)
if os.environ.get("TIDELOG_RANDOM") != "slow":  # a test should fail because of a change, not by chance
    settings.load_profile("repeatable")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Install what services need before the first test, outside the time that a test has.

    For several processes, `make test` has done it. One of them could not end the run with a message.
    """
    gc.freeze()  # or each full collection would visit all modules and tests
    gc.set_threshold(10_000)
    if session.config.option.collectonly or hasattr(session.config, "workerinput"):
        return
    try:
        if any(_needs(item, "kafka") for item in session.items):
            prepare()
        if any(_needs(item, "pgbouncer") for item in session.items):
            find_program("pgbouncer")
    except (NoBroker, CommandFailed) as error:
        pytest.exit(str(error), returncode=1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape half characters, which some tests log. The processes that run tests cannot send them."""
    report = yield
    report.sections = [(name, _printable(text)) for name, text in report.sections]
    if report.failed and _printable(str(report.longrepr)) != str(report.longrepr):
        report.longrepr = _printable(str(report.longrepr))
    return report


def _printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _needs(item: pytest.Item, service: str) -> bool:
    if not isinstance(item, pytest.Function):
        return False
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return service in item.fixturenames or service in parameters


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Commands and pages that run in this process configure logging, and later tests would capture less."""
    for name in ("tidelog", "aiokafka"):
        logging.getLogger(name)  # it may not exist yet
    known = [logging.root, *logging.root.manager.loggerDict.values()]
    loggers = [each for each in known if isinstance(each, logging.Logger)]
    before = [(each, each.disabled, each.level, each.propagate, list(each.handlers)) for each in loggers]
    yield
    for logger, *state in before:
        logger.disabled, logger.level, logger.propagate, logger.handlers[:] = state
    logging.disable(logging.NOTSET)  # this also clears the loggers' caches of their levels


@pytest.fixture(scope="session", autouse=True)
def build_commands_once() -> Iterator[None]:
    """`CliRunner` builds all commands for each call, which takes as long as running one."""
    with patch("typer.testing._get_command", cache(get_command)):
        yield


@pytest.fixture(scope="session")
def asyncpg_connections() -> Iterator[WeakSet[asyncpg.Connection]]:
    """The connections to Postgres that this process has opened since the start of the test."""
    opened, init = WeakSet(), asyncpg.Connection.__init__

    def remember(connection, *arguments, **options) -> None:
        init(connection, *arguments, **options)
        opened.add(connection)

    with patch.object(asyncpg.Connection, "__init__", remember):
        yield opened


@pytest.fixture(autouse=True)
def report_leaked_connections(asyncpg_connections) -> Iterator[None]:
    """Fail the test that has leaked a connection, instead of the one in which it happens to be collected."""
    asyncpg_connections.clear()
    yield
    leaked = sum(not each.is_closed() and each._loop.is_closed() for each in asyncpg_connections)  # noqa: SLF001
    if leaked:
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()
        pytest.fail(f"{leaked} connections to Postgres were still open when their event loop ended.")


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[str]:
    """The DSN of a server on which databases may be made."""
    with running_postgres() as dsn:
        yield dsn


@pytest.fixture
def template_dsn() -> str | None:
    """The database that `postgres_dsn` copies. A folder of tests may name one."""
    return None


@pytest.fixture
async def postgres_dsn(postgres_server: str, template_dsn: str | None) -> AsyncIterator[str]:
    """The DSN of a new database, dropped after the test."""
    dsn = await create_database(postgres_server, template_dsn)
    yield dsn
    await drop_database(postgres_server, dsn)


@pytest.fixture(scope="session")
def pgbouncer(postgres_server: str) -> Iterator[str]:
    """The address of a PgBouncer in transaction mode before the server."""
    command = find_program("pgbouncer")
    if command is None:
        pytest.skip(
            "there is no pgbouncer here, and only root on Debian or Ubuntu can install it: NOT TESTED"
        )
    with running_pgbouncer(command, postgres_server) as address:
        yield address


@pytest.fixture(scope="session")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker | GivenBroker]:
    """A broker for all tests of the session; each uses topics, groups and ids of its own."""
    with running_kafka(tmp_path_factory.mktemp("kafka")) as broker:
        yield broker


@pytest.fixture(scope="session")
def own_kafka(kafka: Broker | GivenBroker, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    """A broker that a test may pause, kill and start again; at the end of the test it must run."""
    if isinstance(kafka, Broker):
        yield kafka
        return
    with running_own_kafka(tmp_path_factory.mktemp("own-kafka")) as broker:
        yield broker
