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


def run(client, wire_name):
    job = client.wait(client.enqueue(wire_name, {}))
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
    wait_until(lambda: database.execute(f"SELECT count(*) {OPEN}").fetchone() == (0,))  # CONN_MAX_AGE is 0


def test_async_handlers_that_overlap_share_a_connection_until_it_breaks(shop, client, database):
    staying = client.enqueue("stay", {})
    wait_until((shop.folder / "staying").exists)
    reading = client.enqueue("read-slowly", {})
    wait_until((shop.folder / "reading").exists)
    backend = run(client, "async").output_value
    (shop.folder / "continue").touch()
    assert client.wait(reading).output_value == 42

    assert drop_connections(database) >= 1
    assert run(client, "async").output_value != backend
    client.cancel(staying)
    client.wait(staying)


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
