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
BESIDE_SENTRY = """\
import threading
from concurrent.futures import ThreadPoolExecutor
import django, sentry_sdk
from django.conf import settings
from django.db import connections
from tidelog.handler.django_connections import own_connections

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()
sentry_sdk.init()
used = []

def connect():
    connections["default"].ensure_connection()
    used.append(connections["default"])

with own_connections():
    thread = threading.Thread(target=connect)
    thread.start()
    thread.join()
    ThreadPoolExecutor().submit(connect).result()
assert [each.connection for each in used] == [None, None]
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


def assert_pool_has_its_connection(client):
    run(client, "session", alias="pooled", user="task")


@pytest.mark.parametrize("wire_name", ["start", "start-async"])
@pytest.mark.parametrize(
    "how",
    ["thread", "own executor", "shared executor", "thread and executor", "to_thread", "not thread-sensitive"],
)
def test_a_thread_that_a_handler_uses_returns_its_connection(shop, client, wire_name, how):
    marker = f"{wire_name} {how}"
    run(client, wire_name, how=how, marker=marker)
    wait_until((shop.folder / marker).exists)
    assert_pool_has_its_connection(client)


@pytest.mark.parametrize("place", ["", "-in-step", "-in-chunk", "-in-observer"])
def test_a_task_that_outlives_its_attempt_has_one_session_and_returns_it(shop, client, place):
    wire_name = f"leave-task{place}"
    run(client, wire_name, marker=wire_name)
    (shop.folder / f"{wire_name}-go").touch()
    wait_until((shop.folder / wire_name).exists)
    assert_pool_has_its_connection(client)


@pytest.mark.slow
def test_sentry_may_wrap_the_same_methods_of_threads(tmp_path):
    subprocess.run([sys.executable, "-c", BESIDE_SENTRY], cwd=tmp_path, timeout=2 * SECONDS, check=True)


def test_the_connection_of_an_executors_initializer_stays_open(client):
    assert run(client, "use-initializer").output_value == ["acme", "acme"]


@pytest.mark.parametrize(("alias", "role"), [("pooled", "none"), ("prepared", "pg_monitor")])
@pytest.mark.parametrize(("first", "second"), [("task", "task"), ("task", "request"), ("request", "task")])
def test_a_pool_passes_on_the_projects_settings_and_no_other_state(client, alias, role, first, second):
    process, *new = run(client, "session", alias=alias, user="task").output_value
    assert new == [role, "Asia/Tokyo", "1min", '"$user", public', "off", None, 0, 0, 0, 0]
    run(client, "session", alias=alias, user=first, changes=True)
    assert run(client, "session", alias=alias, user=second).output_value == [process, *new]


def test_an_idle_connection_of_a_pool_holds_no_lock_of_a_task(client, database):
    run(client, "leave-transaction")
    assert database.execute("SELECT pg_try_advisory_lock(1)").fetchone() == (True,)


def test_a_pool_replaces_a_connection_that_cannot_be_reset(client, database):
    process = run(client, "session", alias="pooled", user="request").output_value[0]
    database.execute("SELECT pg_terminate_backend(%s, 10000)", [process])
    assert run(client, "session", alias="pooled", user="task").output_value[0] != process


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
