"""A start waits while Postgres has no free connection, as in a rolling deploy."""

from contextlib import ExitStack, closing, suppress

import psycopg
import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.postgres_pair import running_server
from tests.providers.waiting import until

from tidelog import App, Settings, health, running
from tidelog.log.port import LogUnavailable

LIMIT = 30


@pytest.fixture
def dsn(own_postgres, tmp_path):  # noqa: ARG001
    with running_server() as server:
        server.sql(f"ALTER SYSTEM SET max_connections = {LIMIT}")
        server.stop()
        server.start()
        assert (
            Installation.at(tmp_path).having(log=server.dsn, postgres=server.dsn).run("init").exit_code == 0
        )
        yield server.dsn


@pytest.fixture
def taken(dsn):
    """All connections of the server."""
    with ExitStack() as stack:
        connections = []
        while len(connections) < LIMIT:  # those of `init` may still be closing
            with suppress(psycopg.OperationalError):
                connections.append(stack.enter_context(closing(psycopg.connect(dsn))))
        yield connections


def free(connections):
    for connection in connections:
        connection.close()


@pytest.mark.parametrize("left", [0, 4])
def test_up_waits_for_connections(dsn, taken, tmp_path, left):
    site = Installation.at(tmp_path).having(log=dsn, postgres=dsn)
    free(taken[:left])
    with site.start("up", "shop:app", "--no-monitor") as up:
        assert "password" not in up.expect("has no free connection")
        free(taken)
        up.expect("Tidelog is up")
        site.enqueue("greet", "greetings/a", {"name": "x"})
        assert site.ended("greetings/a")["state"] == "Succeeded"
        up.stop()


@pytest.mark.usefixtures("taken")
def test_a_short_command_names_the_limit(dsn, tmp_path):
    done = Installation.at(tmp_path).having(log=dsn, postgres=dsn).run("jobs")
    assert done.exit_code
    assert "has no free connection" in " ".join(done.output.split())


async def test_a_web_process_starts_and_connects_later(dsn, taken, tmp_path):
    app = App(Settings(log=dsn, postgres=dsn, partitions=3, store=str(tmp_path / "store")))
    work = app.job("work")(lambda: "done")
    async with app.client() as client, running(app):
        with pytest.raises(LogUnavailable, match="has no free connection"):
            await client.enqueue(work.job(), timeout=0.1)
        assert not health(app).runs_jobs
        free(taken)
        await until(lambda: health(app).runs_jobs)
        assert await client.call(work.job(), timeout=SECONDS) == "done"


async def test_a_wrong_database_still_ends_a_start(dsn):
    with pytest.raises(LogUnavailable, match="does not exist"):
        async with App(Settings(postgres=f"{dsn}-missing")).client():
            pass
