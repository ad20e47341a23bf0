"""Cancels by a database role that may read only the tables that 0.8.0 needed."""

from __future__ import annotations

from contextlib import closing

from tests.providers.roles import reader_of

from tidelog import App, Settings, Workflow


def connect(log, postgres):
    return closing(App(Settings(log=log, postgres=postgres)).sync_client())


def test_a_list_is_cancelled_without_the_right_to_read_positions(installation, postgres_dsn, caplog):
    with installation.start("up", "shop:app") as up, reader_of(postgres_dsn, "jobs, job_tags") as dsn:
        up.expect("Tidelog is up")
        with connect(postgres_dsn, postgres_dsn) as owner, connect(postgres_dsn, dsn) as client:
            for _ in range(3):
                owner.get(owner.enqueue("later", queue="idle"))
            first = client.jobs(queue="idle").cancel(limit=1)
            assert (first.done, client.jobs(queue="idle").cancel(after=first.after).done) == (1, 2)
    assert "may miss jobs" in caplog.text


def test_a_workflow_is_cancelled_without_the_right_to_list_jobs(installation, postgres_dsn, caplog):
    workflow, tables = Workflow("import"), "jobs, job_dependencies, projection_position"
    workflow.add("only", "later", queue="idle")
    with installation.start("up", "shop:app") as up, reader_of(postgres_dsn, tables) as dsn:
        up.expect("Tidelog is up")
        with connect(postgres_dsn, dsn) as client:
            assert len(client.cancel_workflow(client.start_workflow(workflow))) == 1
    assert "may start jobs" in caplog.text
