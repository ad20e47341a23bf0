"""With its default integrations, Sentry records the application's statements, and none of Tidelog's."""

import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from tests.cli.running import PROCESS_SECONDS, Installation
from tests.handler.sentry_file import Received
from tests.values.large_values.test_processes import S3_SERVER


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def site(tmp_path, postgres_dsn):
    site = Installation(tmp_path).having(postgres=postgres_dsn, large_values="postgres", partitions="1")
    assert site.run("init").exit_code == 0
    return site


@pytest.fixture
def run(site, postgres_dsn):
    """Runs a program of `recorded_site.py` in a process of its own, since Sentry patches libraries."""

    def run(program):
        paths = [str(Path(__file__).parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])]
        subprocess.run(
            [sys.executable, "-m", "tests.handler.recorded_site", program, postgres_dsn],
            cwd=site.folder,
            env=os.environ | site.variables | {"PYTHONPATH": os.pathsep.join(paths)},
            timeout=PROCESS_SECONDS,
            check=True,
        )
        received = Received(site.folder)
        assert received.events
        assert "classified" not in received.text
        return received

    return run


def test_a_process_that_only_enqueues(site, run):
    with site.start("engine"):
        received = run("only_enqueue")
    assert (received.breadcrumbs, received.span_names) == ([], {"request"})


def test_the_outbox_with_each_driver(run):
    received = run("use_outbox")
    for recorded in (received.queries, received.span_names):
        assert "COMMIT;" in recorded
        assert [statement for statement in recorded if "tidelog" in statement] == []


def test_the_statements_of_the_application_on_the_same_connection_are_recorded(run):
    received = run("share_connections")
    for recorded in (received.queries, received.span_names):
        assert recorded >= {"SELECT 'meanwhile'", "SELECT 'afterwards'", "SELECT 'in Django'"}
        assert any(statement.startswith("INSERT INTO orders") for statement in recorded)


def test_the_table_of_django_tasks_in_sqlite(run):
    received = run("use_task_table")
    assert (received.breadcrumbs, received.span_names) == ([], set())


def test_each_kind_of_statement_on_a_connection_that_is_older_than_sentry(run):
    received = run("initialize_late")
    assert (received.queries, received.span_names) == (set(), {"request"})
    from_listener, from_driver = received.events
    assert from_listener["logentry"]["message"] == "from a listener"
    assert from_driver["exception"]["values"][0]["type"] == "DivisionByZeroError"


def test_all_roles_with_a_webhook_and_the_monitor_in_a_web_process(run):
    received = run("run_everything")
    assert received.queries == {"connect", "SELECT 'in a handler'"}
    requests = {name for name in received.span_names if "/jobs" in name}
    assert requests
    assert received.span_names - requests == {"SELECT 'in a handler'"}


@pytest.mark.long
def test_large_values_in_s3(site, run):
    with subprocess.Popen(
        [sys.executable, "-c", S3_SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as s3:
        print("start", file=s3.stdin, flush=True)
        endpoint = f"http://127.0.0.1:{int(s3.stdout.readline())}"
        assert httpx.put(f"{endpoint}/shop", timeout=60).is_success  # the mock loads its code only now
        site.variables.update(
            {
                "TIDELOG_LARGE_VALUES": "s3://shop/jobs",
                "AWS_ENDPOINT_URL": endpoint,
                "AWS_ACCESS_KEY_ID": "test",
                "AWS_SECRET_ACCESS_KEY": "test",
                "AWS_EC2_METADATA_DISABLED": "true",
            }
        )
        with site.start("init") as init:
            assert init.end() == 0
        with site.start("engine"):
            received = run("only_enqueue")
    assert (received.breadcrumbs, received.span_names) == ([], {"request"})
