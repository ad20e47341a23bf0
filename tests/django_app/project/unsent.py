"""The two halves of `test_unsent_tasks.py`: `python unsent.py enqueue`, and later `check`."""

# ruff: noqa: E402, PT027

import json
import os
import signal
import sqlite3
import sys
import time
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from unittest import TestCase, mock

import django

django.setup()

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.test.utils import CaptureQueriesContext
from orders import tasks
from orders.api import exceptions
from orders.jobs import app
from orders.models import Order

from tidelog.client.building import ids

IDS = Path("ids.json")
LARGE = "large" * 20_000
ORDER = ["plain", "outer", "inner", "archive", "skipped", "later", "outage", LARGE, "outage-plain", "crash"]
case = TestCase()


def rows(alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT command FROM tidelog_unsent_task ORDER BY id")
        return [bytes(command) for (command,) in cursor.fetchall()]


def an_hour_ago():
    return mock.patch.object(ids, "wall_clock", return_value=time.time_ns() // 1_000 - 3_600_000_000)


@contextmanager
def rolled_back(alias="default"):
    with suppress(KeyError), transaction.atomic(alias):
        yield
        raise KeyError


@contextmanager
def outage():
    app.sync_client().close()
    name = psycopg.conninfo.conninfo_to_dict(app.settings.log)["dbname"]
    with psycopg.connect(os.environ["SERVER"], autocommit=True) as server:
        server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        yield
        server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")


def enqueue_after_a_read_while_another_process_writes():
    with closing(sqlite3.connect(connection.settings_dict["NAME"])) as other:
        other.execute("BEGIN IMMEDIATE")
        with case.assertRaises(OperationalError) as refused, transaction.atomic():
            Order.objects.exists()
            tasks.echo.enqueue("locked")
    assert '"transaction_mode": "IMMEDIATE"' in refused.exception.__notes__[0]


def enqueue():
    """Nothing of Tidelog runs yet."""
    with case.assertRaisesRegex(ImproperlyConfigured, "manage.py migrate --database default"):
        tasks.echo.enqueue("refused")
    for alias in ("default", "archive", "default"):
        call_command("migrate", database=alias, run_syncdb=True, verbosity=0)

    assert app.sync_client().client_id  # it connects, for which a busy machine may need too long
    tasks.echo.enqueue("plain")
    with CaptureQueriesContext(connection) as logged, transaction.atomic():
        tasks.echo.enqueue("outer")
        with rolled_back(), an_hour_ago():
            gone = tasks.echo.enqueue("savepoint")
        with transaction.atomic():
            tasks.echo.enqueue("inner")
        assert len(rows()) == 2
    assert "INSERT" not in str(logged.captured_queries)
    with rolled_back("archive"):
        tasks.echo.enqueue("rolled back")
    with transaction.atomic("archive"):
        tasks.echo.enqueue("archive")
        assert (len(rows()), len(rows("archive"))) == (0, 1)
    transaction.set_autocommit(False)
    tasks.echo.enqueue("manual")
    transaction.rollback()
    transaction.set_autocommit(True)
    if connection.vendor == "sqlite":
        enqueue_after_a_read_while_another_process_writes()
    assert rows() == rows("archive") == []

    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        tasks.echo.enqueue("skipped")
    assert len(rows()) == 1
    with an_hour_ago():
        in_log = tasks.echo.enqueue("later")  # it must not overtake the other one
    assert rows() == []
    in_log.refresh()  # no engine has read it

    with outage(), case.assertLogs("tidelog.django") as logs:
        with transaction.atomic():
            Order.objects.create(item="tea")
            tasks.echo.enqueue("outage")
            tasks.echo.enqueue("unreadable")
            tasks.echo.enqueue(LARGE)
        tasks.echo.enqueue("outage-plain")
    assert len(logs.output) == 1
    assert [b"$encrypted" in row and b"outage" not in row for row in rows()] == [True] * 4
    with connection.cursor() as cursor:
        cursor.execute("UPDATE tidelog_unsent_task SET command = %s WHERE command = %s", [b"?", rows()[1]])

    with an_hour_ago(), transaction.atomic():
        waiting = tasks.echo.using(queue_name="mail").enqueue("waiting")
    key = waiting.id.split("-")[1]
    with connection.cursor() as cursor:  # workers leave the rows of another installation alone
        cursor.execute("UPDATE tidelog_unsent_task SET prefix = 'other' WHERE job_key = %s", [key])
    IDS.write_text(json.dumps([gone.id, waiting.id]))

    with transaction.atomic():
        transaction.on_commit(partial(os.kill, os.getpid(), signal.SIGKILL))
        tasks.echo.enqueue("crash")


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def check():
    """Two workers run."""
    gone, waiting = json.loads(IDS.read_text())
    client = app.sync_client()
    until(lambda: len(rows()) == 2)
    until(lambda: len(list(client.jobs(queue="default", states=["Succeeded"]))) >= len(ORDER))
    jobs = sorted((client.get(each.job_id) for each in client.jobs()), key=lambda job: job.enqueue_sequence)
    assert [(*job.output_value[0], job.attempt) for job in jobs] == [(each, 1) for each in ORDER]
    assert rows()[0] == b"?"

    case.assertRaises(exceptions.TaskResultDoesNotExist, tasks.echo.get_result, gone)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE tidelog_unsent_task SET prefix = 'tidelog'")

    def has_run():
        status = tasks.echo.get_result(waiting).status  # it must not be missing on any part of its way
        return status == "SUCCESSFUL"

    until(has_run)


{"enqueue": enqueue, "check": check}[sys.argv[1]]()
