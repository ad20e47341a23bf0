"""`tidelog doctor` names the sessions of Postgres that are in Tidelog's way, and its advice ends them."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from tests.providers.postgres import packaged_postgres
from tests.providers.postgres_pair import running_pair
from tests.providers.waiting import wait_until

from tidelog.admin.doctor import sessions

pytestmark = pytest.mark.usefixtures("own_postgres")

AGE = "DO $$ BEGIN FOR i IN 1 .. 100000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"


@pytest.fixture(scope="module")
def server():
    """A server of its own, because a transaction in any database holds back vacuum."""
    with packaged_postgres("max_prepared_transactions = 1") as dsn:
        with connect(dsn) as admin:
            admin.execute("CREATE ROLE shop LOGIN; GRANT CREATE ON DATABASE postgres TO shop")
        yield dsn


@pytest.fixture
def doctor(installation, server):
    """Runs as a role that may not see the queries of others."""
    site = installation.having(postgres=server.replace("postgres@", "shop@"))
    assert site.run("init").exit_code == 0

    def run():
        result = site.run("doctor", "--only", "postgres")
        assert result.exit_code == 0, result.output
        return "".join(line for line in result.output.splitlines() if line.startswith("warning"))

    return run


def connect(dsn, name="test"):
    return closing(psycopg.connect(dsn, autocommit=True, application_name=name))


def follow(advice, admin):
    admin.execute(re.search("`(.*)`", advice)[1])


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT", "the session {} (report, role postgres)"),
        ("BEGIN; SELECT pg_current_xact_id()", "the session {} (report, role postgres)"),
        ("BEGIN; PREPARE TRANSACTION 'it''s'", "the prepared transaction 'it''s'"),
    ],
    ids=["reader", "writer", "prepared"],
)
def test_it_names_an_old_snapshot(doctor, server, statement, name):
    with connect(server, "report") as holder, connect(server) as admin:
        holder.execute(statement)
        assert not doctor()
        admin.execute(AGE)
        warning = doctor()
        assert f"{name.format(holder.info.backend_pid)} holds an old snapshot" in warning
        follow(warning, admin)
        assert not doctor()


def test_it_names_the_holder_at_the_end_of_a_chain_of_locks(doctor, server, monkeypatch):
    monkeypatch.setattr(sessions, "_WAIT_SECONDS", 0)
    with (
        connect(server) as admin,
        connect(server, "migration") as migration,
        connect(server, "tidelog") as ours,
        ThreadPoolExecutor() as pool,
        connect(server, "pg_dump") as backup,
    ):
        backup.execute("BEGIN; SELECT FROM tidelog.large_values")
        assert not doctor()
        waiting = []
        for session, statement in ((migration, "TRUNCATE"), (ours, "TABLE")):
            waiting.append(pool.submit(session.execute, f"{statement} tidelog.large_values"))
            while admin.execute("SELECT FROM pg_locks WHERE waitstart IS NOT NULL").rowcount < len(waiting):
                pass
        warning = doctor()
        assert f"a lock of the session {backup.info.backend_pid} (pg_dump" in warning
        assert "migration" not in warning
        assert "-> End it" in warning  # a frozen process never finishes
        follow(warning, admin)
        assert all(each.result(30) for each in waiting)


@pytest.mark.long
def test_it_does_not_advise_to_cut_off_a_running_standby(installation):
    with running_pair() as pair:
        site = installation.having(postgres=pair.primary.dsn)
        assert site.run("init").exit_code == 0
        pair.primary.sql("SELECT pg_create_physical_replication_slot('reports')")
        for setting in ("primary_slot_name = reports", "hot_standby_feedback = on"):
            pair.standby.sql(f"ALTER SYSTEM SET {setting}")
        with connect(pair.standby.dsn) as report:
            report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_reload_conf()")
            wait_until(lambda: pair.primary.sql("SELECT 1 FROM pg_replication_slots WHERE age(xmin) >= 0"))
            pair.primary.sql(AGE)
            output = site.run("doctor", "--only", "postgres").output
    assert re.search("the replication slot reports holds an old snapshot.* -> It serves a standby", output)
