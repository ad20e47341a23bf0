"""`tidelog outbox`, and the jobs of an application whose database is not Tidelog's."""

from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database
from tests.providers.waiting import wait_until


@pytest.fixture
async def shop_dsn(postgres_server: str) -> AsyncIterator[str]:
    """The application's own database."""
    dsn = await create_database(postgres_server)
    yield dsn
    await drop_database(postgres_server, dsn)


def test_jobs_of_another_database_are_forwarded(installation: Installation, shop_dsn: str) -> None:
    assert "there is no outbox" in installation.run("outbox").output.lower()
    site = installation.having(outbox=shop_dsn)
    missing = site.run("doctor", "--only", "outbox")
    assert missing.exit_code == 1
    assert "Create it: `tidelog outbox init DSN`" in missing.output
    assert site.run("outbox", "init", shop_dsn).exit_code == 0
    with psycopg.connect(shop_dsn) as connection:
        connection.execute("""SELECT tidelog.enqueue('greet', '{"name": "ann"}', 'greetings', 'ann')""")
    (waiting,) = site.json("outbox")["outboxes"]
    assert (waiting["jobs"], waiting["error"]) == (1, None)
    assert "1 job to forward" in site.run("doctor", "--only", "outbox").output
    with site.start("up", "shop:app") as process:
        process.expect("Tidelog is up")
        wait_until(lambda: site.run("job", "greetings/ann").exit_code == 0)
        assert site.ended("greetings/ann")["output"] == "hello ann"
        wait_until(lambda: site.json("outbox")["outboxes"][0]["jobs"] == 0)
        process.stop()


def test_doctor_reports_jobs_that_wait_under_another_prefix(
    installation: Installation, shop_dsn: str
) -> None:
    site = installation.having(outbox=shop_dsn)
    for prefix in ("tidelog", "earlier"):
        assert site.having(prefix=prefix).run("outbox", "init", shop_dsn).exit_code == 0
    with psycopg.connect(shop_dsn, autocommit=True) as connection:
        connection.execute("SELECT tidelog.enqueue('greet', prefix => 'earlier')")
        assert "earlier" not in site.run("doctor", "--only", "outbox").output  # its projector may forward it
        connection.execute("UPDATE tidelog_log.records SET appended_at = appended_at - 60000")
        found = site.run("doctor", "--only", "outbox")
        assert (found.exit_code, "the prefix earlier has 1 job to forward" in found.output) == (0, True)

        manual = Path(__file__).parents[2] / "docs/runbooks/kafka-was-lost.md"
        section = manual.read_text(encoding="utf-8").partition("## An outbox of another prefix")[2]
        connection.execute(section.split("```")[1].removeprefix("text"))
        connection.execute("SELECT tidelog.enqueue('greet')")
    assert "earlier" not in site.run("doctor", "--only", "outbox").output
    assert site.json("outbox")["outboxes"][0]["jobs"] == 2
