"""The fixtures for servers and other programs. `tests.plugins.needs` sorts the tests by them."""

from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.providers import kafka_jars, programs
from tests.providers.kafka import GivenBroker, running_kafka, running_own_kafka
from tests.providers.kafka_broker import Broker, JavaBroker
from tests.providers.mysql import running_mysql
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.ports import free_ports
from tests.providers.postgres import (
    create_database,
    drop_database,
    running_postgres,
    server_folder,
    template_with,
)

_SHARED = pytest.StashKey[dict[str, str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-broker", action="store_true", help="let all processes share one Kafka broker")


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    """Tell a process of pytest-xdist where the shared broker is, or why there is none."""
    if node.config.getoption("one_broker"):
        if _SHARED not in node.config.stash:
            node.config.stash[_SHARED] = _start_shared_broker(node.config)
        node.workerinput |= node.config.stash[_SHARED]


def _start_shared_broker(config: pytest.Config) -> dict[str, str]:
    stack = ExitStack()
    config.add_cleanup(stack.close)
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="tidelog-kafka-")))
    try:
        return {"kafka": stack.enter_context(running_kafka(folder)).address}
    except programs.Missing as error:
        return {"kafka_is_missing": str(error)}
    except kafka_jars.NoBroker as error:
        pytest.exit(str(error), returncode=1)


@pytest.fixture(scope="session")
def kafka(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Broker | GivenBroker]:
    """A broker for all tests of the run; each uses topics, groups and ids of its own."""
    match getattr(pytestconfig, "workerinput", {}):
        case {"kafka": address}:
            yield GivenBroker(address)
        case {"kafka_is_missing": remedy}:
            raise programs.Missing(remedy)
        case _:
            with running_kafka(tmp_path_factory.mktemp("kafka")) as broker:
                yield broker


@pytest.fixture(scope="module")
def own_kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    """A broker that a test may pause, kill and start again; at the end of the test it must run."""
    with running_own_kafka(tmp_path_factory.mktemp("own-kafka")) as broker:
        yield broker


@pytest.fixture(scope="session")
def java() -> None:
    """For tests that run Kafka's tools, or a broker with settings of its own."""
    kafka_jars.java()
    kafka_jars.jars()


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[str]:
    """The DSN of a server on which databases may be made."""
    with running_postgres() as dsn:
        yield dsn


@pytest.fixture(scope="session")
def own_postgres():
    """For tests that start an embedded server. `with own_postgres() as folder` gives it a folder."""
    return server_folder


@pytest.fixture
def installed_schemas() -> list[str]:
    """The schemas with which `postgres_dsn` begins. A file or a folder may name "log" and "tables"."""
    return []


@pytest.fixture
async def template_dsn(postgres_server: str, installed_schemas: list[str]) -> str | None:
    """The database that `postgres_dsn` copies. A folder of tests may name another one."""
    return await template_with(postgres_server, *installed_schemas) if installed_schemas else None


@pytest.fixture
async def postgres_dsn(postgres_server: str, template_dsn: str | None) -> AsyncIterator[str]:
    """The DSN of a new database, dropped after the test."""
    dsn = await create_database(postgres_server, template_dsn)
    yield dsn
    await drop_database(postgres_server, dsn)


@pytest.fixture(params=["postgres", "kafka"])
def log_address(request: pytest.FixtureRequest, postgres_dsn: str) -> str:
    """Runs a test with each kind of log."""
    return f"kafka://{request.getfixturevalue('kafka').address}" if request.param == "kafka" else postgres_dsn


@pytest.fixture(scope="session")
def pgbouncer(postgres_server: str) -> Iterator[str]:
    """The address of a PgBouncer in transaction mode before the server."""
    with running_pgbouncer(postgres_server) as address:
        yield address


@pytest.fixture(scope="module")
def mysqld() -> Iterator[str]:
    """The socket of a MySQL server, on which `root` needs no password."""
    with running_mysql() as socket:
        yield socket


@pytest.fixture(scope="session")
def chromium() -> str:
    return programs.chromium()


@pytest.fixture(scope="session")
def docker_compose() -> list[str]:
    return programs.docker_compose()


@pytest.fixture(scope="session")
def kubectl() -> str:
    return programs.program("kubectl")


@pytest.fixture(scope="session")
def nginx() -> str:
    return programs.program("nginx")


@pytest.fixture(scope="session")
def promtool() -> str:
    return programs.program("promtool")


@pytest.fixture(scope="session")
def actionlint() -> str:
    return programs.program("actionlint")


@pytest.fixture(scope="session")
def unshare() -> list[str]:
    return programs.unshare()


@pytest.fixture
def free_port() -> int:
    return free_ports(1)[0]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """A broker that was killed may come back broken. Only its own log tells that from a fault of ours."""
    report = yield
    if report.failed and isinstance(broker := getattr(item, "funcargs", {}).get("own_kafka"), JavaBroker):
        report.sections.append(("The broker's log", broker.log_file.read_text()[-20_000:]))
    return report
