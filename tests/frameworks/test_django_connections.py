"""Django's database connections in handlers and observers."""

import os
import subprocess
import sys

import psycopg
import pytest
from tests.cli.running import SECONDS
from tests.providers.waiting import wait_until

from tidelog import App, Settings

OPEN = "FROM pg_stat_activity WHERE application_name = 'shop' AND datname = current_database()"

TEST_CASE = """\
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, connections
from django.test import TestCase
from django.test.runner import DiscoverRunner

import shop
from tidelog.testing import Harness
from django.conf import settings

del settings.DATABASES["unused"]  # the runner of tests loads every backend


@shop.app.job("share")
def share():
    connections["default"] = shared  # as LiveServerTestCase does
    return shop.backend()


class Tests(TestCase):
    def test_the_transaction_survives_handlers(self):
        global shared
        shared = connections["default"]
        shared.inc_thread_sharing()
        before = shop.backend()
        connection.cursor().execute("CREATE TABLE orders AS SELECT 1")

        async def run():
            async with Harness(shop.app, raise_failures=True) as h:
                for job in (shop.plain, shop.on_loop, share):
                    job_id = await h.enqueue(job.job())
                    await h.run_due()
                    assert h.job(job_id).state == "Succeeded"

        async_to_sync(run)()
        connection.cursor().execute("SELECT * FROM orders")
        assert shop.backend() == before


raise SystemExit(DiscoverRunner(interactive=False).run_tests(["__main__"]))
"""


@pytest.fixture
def client(shop):
    dsn = shop.variables["SHOP_DATABASE"]
    client = App(Settings(log=dsn, postgres=dsn)).sync_client()
    yield client
    client.close()


@pytest.fixture
def database(shop):
    with psycopg.connect(shop.variables["SHOP_DATABASE"], autocommit=True) as connection:
        yield connection


@pytest.fixture
def receipts(database):
    database.execute("CREATE TABLE receipts (name text)")
    database.execute("CREATE SCHEMA acme CREATE TABLE receipts (name text)")
    yield lambda: sorted(name for (name,) in database.execute("SELECT name FROM public.receipts"))
    database.execute("DROP TABLE receipts")
    database.execute("DROP SCHEMA acme CASCADE")


def run(client, wire_name, **arguments):
    job = client.wait(client.enqueue(wire_name, arguments))
    assert job.state == "Succeeded", job.terminal_cause
    return job


def drop_connections(database):
    return database.execute(f"SELECT count(pg_terminate_backend(pid, 10000)) {OPEN}").fetchone()[0]


def test_handlers_and_observers_get_over_dropped_connections(shop, client, database):
    for _ in range(2):
        run(client, "async")
        key = run(client, "plain").job_id.partition("/")[2]
        for observer in ("plain", "async"):
            wait_until((shop.folder / f"{observer}-{key}").exists)
        drop_connections(database)
    run(client, "async")
    run(client, "plain")
    wait_until(lambda: database.execute(f"SELECT count(*) {OPEN}").fetchone() == (0,))


@pytest.mark.parametrize(
    ("wire_name", "cause"),
    [
        ("raise-in-generator", "the partner does not answer"),
        ("return-in-atomic", "returned inside Django's `atomic`"),
        ("return-in-atomic-async", "returned inside Django's `atomic`"),
        ("return-in-atomic-step", "'save'"),
    ],
)
def test_an_attempt_that_ends_inside_atomic_fails_and_later_ones_save(client, receipts, wire_name, cause):
    job = client.wait(client.enqueue(wire_name, {}))
    assert job.state == "DeadLettered"
    assert cause in job.terminal_cause
    assert "save" not in [step.name for step in client.steps(job.job_id)]

    for name in "abc":
        run(client, "save", name=name)
        run(client, "save-async", name=name)
    assert receipts() == list("aabbcc")


def test_the_rollback_of_an_async_handler_spares_another_one(shop, client, receipts):
    charging = client.enqueue("charge", {})
    wait_until((shop.folder / "charging").exists)
    run(client, "save-async", name="kept")
    assert receipts() == ["kept"]
    client.cancel(charging)
    client.wait(charging)
    assert receipts() == ["kept"]


def test_a_tenant_does_not_pass_to_the_next_attempt(client, receipts):
    run(client, "enter-tenant")
    run(client, "enter-tenant-async")
    for name in "abc":
        assert run(client, "tenant").output_value is None
        run(client, "save", name=name)
        run(client, "save-async", name=name)
    assert receipts() == list("aabbcc")


def test_a_tenant_does_not_pass_on_through_the_event_loop_of_a_plain_handler(client):
    run(client, "enter-tenant-in-own-loop")
    assert run(client, "tenant-in-own-loop").output_value is None


@pytest.mark.parametrize("patience", [None, 0.1])
def test_a_timeout_ends_the_query_of_an_async_handler_and_its_connection(client, database, patience):
    job = client.wait(client.enqueue("stuck", {"patience": patience}))
    assert job.terminal_cause == "TimedOut: the attempt took longer than 0.5 s."
    sleeping = "SELECT FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(3600)'"
    wait_until(lambda: not database.execute(sleeping).fetchall())


def test_an_async_handler_has_a_thread_only_while_it_needs_one(client):
    before = run(client, "count-threads").output_value
    for _ in range(5):
        run(client, "async")
    wait_until(lambda: run(client, "count-threads").output_value <= before)


def test_the_harness_leaves_the_transaction_of_a_test_case_alone(shop):
    done = subprocess.run(
        [sys.executable, "-c", TEST_CASE],
        cwd=shop.folder,
        env={**os.environ, **shop.variables},
        capture_output=True,
        text=True,
        timeout=2 * SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr  # which includes dropping the database of the tests
    assert "Ran 1 test" in done.stderr
