"""On a database without an outbox, a committed task survives a crash and an outage of the log."""

import json
import signal
import sqlite3
from contextlib import closing

import pymysql
import pytest
from tests.django_app.projects import Project, database
from tests.providers.waiting import wait_until

UP = "python manage.py tidelog up --no-monitor --metrics off"


def lose_no_task(folder, server, log, **settings):
    tidelog = {"POSTGRES": log, "PARTITIONS": 1, "DATABASES": [], "LARGE_VALUES": "postgres"}
    project = Project.shop(folder, **settings, TIDELOG=tidelog)
    project.variables |= {"SHOP_ENCRYPTS": "yes", "SERVER": server}
    with project.start("python unsent.py enqueue") as web:
        assert web.end() == -signal.SIGKILL, "".join(web.said)
    with project.start(UP) as up, project.start("python manage.py tidelog worker") as worker:
        project.run("python unsent.py check")
        assert "cannot be sent" in "".join(up.said + worker.said)
        worker.stop()
        up.stop()


def test_sqlite(tmp_path, postgres_server, postgres_dsn):
    lose_no_task(tmp_path, postgres_server, postgres_dsn)


@pytest.mark.long
def test_mysql(tmp_path, postgres_server, postgres_dsn, mysqld):
    with pymysql.connect(unix_socket=mysqld, user="root") as server:
        server.query("CREATE DATABASE shop")
    entry = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "HOST": mysqld, "USER": "root"}
    lose_no_task(tmp_path, postgres_server, postgres_dsn, DATABASE=entry)


@pytest.mark.long
def test_a_postgres_that_the_settings_do_not_list(tmp_path, postgres_server, postgres_dsn, other_database):
    lose_no_task(tmp_path, postgres_server, postgres_dsn, DATABASE=database(other_database))


@pytest.mark.long
def test_a_locked_sqlite_fails_no_commit_and_only_delays_the_delete(tmp_path, postgres_dsn):
    """A replica shows the same rows, which only the database that has got them may delete."""
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": {"timeout": 0.1}}
    replica = entry | {"NAME": "file:db?mode=ro"}
    databases = {"default": entry, "replica": replica}
    project = Project.shop(tmp_path, DATABASES=databases, TIDELOG={"POSTGRES": postgres_dsn, "PARTITIONS": 1})
    project.write(
        "locked.py",
        """
        import sqlite3
        from django.core.management import call_command
        from django.db import transaction
        from orders.tasks import echo

        call_command("migrate", run_syncdb=True)
        other = sqlite3.connect("db")
        with transaction.atomic():
            transaction.on_commit(lambda: other.execute("BEGIN IMMEDIATE"))
            echo.enqueue()
        """,
    )
    assert "database is locked" in project.run("python manage.py shell -c 'import locked'")
    with closing(sqlite3.connect(project.folder / "db", timeout=60)) as other, project.start(UP) as up:
        other.execute("BEGIN IMMEDIATE")
        up.expect("database is locked")
        other.rollback()
        wait_until(lambda: not other.execute("SELECT * FROM tidelog_unsent_task").fetchall())
        [job] = json.loads(project.run("python manage.py tidelog jobs --json"))["jobs"]
        up.stop()
    assert (job["state"], job["attempt"], "replica" in "".join(up.said)) == ("Succeeded", 1, False)
