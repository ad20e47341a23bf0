"""Real Django projects. Most assertions are in `project/`, because each process can have only one."""

import json

from tests.django_app.projects import Project, database, follow_page
from tests.providers.postgres import create_database, drop_database


def test_the_page_on_postgres(postgres_dsn, tmp_path):
    follow_page(Project(tmp_path), settings=f"DATABASES = {{'default': {database(postgres_dsn)}}}\n")
    assert not (tmp_path / ".tidelog" / "postgres").exists()


async def test_a_project_whose_jobs_are_encrypted_and_in_another_database(
    postgres_server, postgres_dsn, tmp_path
):
    jobs = await create_database(postgres_server)
    project = Project.shop(
        tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"POSTGRES": jobs, "PARTITIONS": 1}
    )
    project.variables["SHOP_ENCRYPTS"] = "yes"
    assert "schemas are up to date" in project.run("python manage.py migrate --run-syncdb")
    with project.start("tidelog up orders.jobs:app --no-monitor --metrics off") as up:
        up.expect("Tidelog is up")
        project.run("python -m unittest live")
    await drop_database(postgres_server, jobs)


def test_djangos_runner_in_parallel_with_psycopg_2(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"PARTITIONS": 1})
    project.variables["SHOP_DRIVER"] = "psycopg2"
    printed = project.run("python manage.py test orders --parallel 2 --noinput")
    assert "Found 32 test(s)" in printed
    assert "Destroying test database for alias 'default'" in printed


def test_check_compares_the_arguments_of_tasks_with_their_parameters(tmp_path):
    project = Project.shop(tmp_path)
    payloads = [
        ("item_of", {"args": ["integer"]}),
        ("item_of", {"kwargs": {"*0": "integer"}}),
        ("item_of", {"args": []}),
        ("flaky", {"args": []}),
        ("echo", {"args": ["string"], "kwargs": {"*0": None}}),
        ("fail", {"args": ["string"]}),
    ]
    jobs = [
        {"source": "waiting", "queue": "default", "wire_name": f"orders.tasks.{name}", "payload": payload}
        for name, payload in payloads
    ]
    shapes = {"tidelog_shapes": 1, "saved_at": "", "is_complete": True, "not_checked": [], "jobs": jobs}
    (project.folder / "shapes.json").write_text(json.dumps(shapes))
    with project.start("python manage.py tidelog check --against shapes.json") as check:
        printed = check.popen.stdout.read()
    assert "item_of in default: 1 waiting job would fail: `order_id` is missing." in printed
    assert "fail in default: 1 waiting job would fail: the task does not take" in printed
    assert "2 findings in 6 waiting jobs" in printed


def test_pytest_django_on_sqlite_needs_no_server(tmp_path):
    project = Project.shop(tmp_path)
    project.variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the others take seconds to import
    printed = project.run("python -m pytest -q -p pytest_django.plugin with_fixtures.py orders/tests.py")
    assert " passed" in printed
    assert not (project.folder / ".tidelog").exists()
