"""A cancel by a database role that lacks a grant is refused, and changes no job."""

from contextlib import closing

import pytest
from tests.providers.roles import reader_of

from tidelog import App, Settings, Workflow
from tidelog_postgres.errors import ProjectionRefused


def connect(log, postgres):
    return closing(App(Settings(log=log, postgres=postgres)).sync_client())


def test_a_cancel_is_refused_until_the_role_has_its_grants(installation, postgres_dsn):
    needed = {"jobs", "job_tags", "job_dependencies", "projection_position"}
    workflow = Workflow("import")
    workflow.add("first", "later", queue="idle")
    workflow.add("second", "later", queue="idle", after="first")
    cancels = {
        "list": lambda client: client.jobs(queue="idle").cancel(),
        "workflow": lambda client: client.cancel_workflow(workflow.id),
    }
    refusals = [
        ("list", "projection_position"),
        ("list", "job_dependencies"),
        ("workflow", "job_dependencies"),
        ("workflow", "job_tags"),
    ]
    with installation.start("up", "shop:app") as up, connect(postgres_dsn, postgres_dsn) as owner:
        up.expect("Tidelog is up")
        assert owner.workflow(owner.start_workflow(workflow))
        for cancel, missing in refusals:
            with (
                reader_of(postgres_dsn, ", ".join(needed - {missing})) as dsn,
                connect(postgres_dsn, dsn) as client,
                pytest.raises(ProjectionRefused, match=f"table {missing}. Grant the role"),
            ):
                cancels[cancel](client)
        with reader_of(postgres_dsn, ", ".join(needed)) as dsn, connect(postgres_dsn, dsn) as client:
            assert cancels["list"](client).done == 2
