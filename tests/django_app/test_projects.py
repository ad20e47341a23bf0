"""Real Django projects. Most assertions are in `project/`, because each process can have only one."""

import json
import re
import signal

import httpx
import pytest
from tests.django_app.projects import PAGE, Project, database, follow_page
from tests.providers.postgres import create_database, drop_database
from tests.providers.waiting import wait_until


def test_the_page_on_postgres(postgres_dsn, tmp_path):
    follow_page(Project(tmp_path), settings=f"DATABASES = {{'default': {database(postgres_dsn)}}}\n")
    assert not (tmp_path / ".tidelog" / "postgres").exists()


@pytest.mark.long
async def test_a_project_whose_jobs_are_encrypted_and_in_another_database(
    postgres_server, postgres_dsn, tmp_path
):
    jobs = await create_database(postgres_server)
    project = Project.shop(
        tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"POSTGRES": jobs, "PARTITIONS": 1}, DEBUG=True
    )
    project.variables["SHOP_ENCRYPTS"] = "yes"
    assert "schemas are up to date" in project.run("python manage.py migrate --run-syncdb")
    project.run("python manage.py migrate --database archive")
    with project.start("tidelog up orders.jobs:app --no-monitor --metrics off --grace-seconds 0") as up:
        up.expect("Tidelog is up")
        project.run("python -m unittest live")
        project.run("python manage.py shell -c 'from orders.tasks import waits; waits.enqueue()'")
        up.expect("waits state=RUNNING")
        up.signal(signal.SIGTERM)
        assert "state=READY" in up.expect("waits state=")  # once, and although it has only one attempt
    await drop_database(postgres_server, jobs)


@pytest.mark.long
def test_the_processes_of_a_worker_answer_probes(postgres_dsn, tmp_path, free_port):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"PARTITIONS": 1})
    address = f"http://127.0.0.1:{free_port}"
    with project.start(f"python manage.py tidelog worker --processes 2 --metrics {free_port}") as worker:
        worker.expect("Waiting for")
        assert [httpx.get(address + path).status_code for path in ("/healthz", "/readyz")] == [200, 503]
        project.run("python manage.py migrate --run-syncdb")
        wait_until(lambda: httpx.get(f"{address}/readyz").status_code == 200)


@pytest.mark.long
def test_the_asyncapi_document_has_the_jobs_and_tasks_of_the_project(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"PREFIX": "shop"})
    commands = json.loads(project.run("python manage.py tidelog asyncapi"))["channels"]["commands"]
    assert commands["address"] == "shop.commands"
    assert {"enqueue.ship", "enqueue.orders.tasks.waits"} <= commands["messages"].keys()


def test_running_inside_a_project_leaves_its_logging_alone(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn))
    project.write(
        "inside.py",
        """
        import asyncio, logging
        from orders.jobs import app
        from tidelog import running

        def filters():
            return [list(handler.filters) for handler in logging.getLogger("django").handlers]

        async def main():
            before = filters()
            async with running(app):
                print("unchanged" if filters() == before else filters())

        asyncio.run(main())
        """,
    )
    assert "unchanged" in project.run("python manage.py shell -c 'import inside'")


def test_djangos_runner_in_parallel_with_psycopg_2(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"PARTITIONS": 1})
    project.variables["SHOP_DRIVER"] = "psycopg2"
    printed = project.run("python manage.py test orders --parallel 2 --noinput")
    assert "Found 60 test(s)" in printed
    assert "Destroying test database for alias 'default'" in printed


@pytest.mark.long
def test_the_test_database_is_dropped_after_a_data_key(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"PARTITIONS": 1})
    project.variables["SHOP_ENCRYPTS"] = "yes"
    project.write(
        "with_key.py",
        """
        from django.db import connection
        from django.test import TestCase
        from orders.jobs import ship
        from tidelog import outbox

        class Tests(TestCase):
            def test_enqueue(self):
                outbox.enqueue(connection, ship.job(1), data_key="user-1")
        """,
    )
    assert "Found 1 test" in project.run("python manage.py test with_key --noinput")


@pytest.mark.long
def test_an_app_whose_tasks_cannot_be_imported_stops_only_workers(postgres_dsn, tmp_path):
    apps = ["django.contrib.auth", "django.contrib.contenttypes", "vendor", "orders", "tidelog.django"]
    settings = {"DATABASE": database(postgres_dsn), "INSTALLED_APPS": apps, "TIDELOG": {"PARTITIONS": 1}}
    project = Project.shop(tmp_path, **settings)
    project.variables["SHOP_ENCRYPTS"] = "yes"
    packages = project.folder / "site-packages"
    packages.mkdir()
    project.variables["PYTHONPATH"] = str(packages)
    project.write("site-packages/vendor/tasks.py", "from absent_celery import shared_task")
    enqueue = "python manage.py shell -c 'from orders.tasks import echo; echo.enqueue(4711).refresh()'"
    advice = '{"EXCLUDE_APPS": ["vendor"]}'
    assert advice in project.run("python manage.py migrate --run-syncdb")
    project.run(enqueue)
    refusal = project.refuses("python manage.py tidelog worker").splitlines()[-1]
    assert ("vendor/tasks.py, line 1" in refusal, advice in refusal) == (True, True)

    project.write(
        "mounted.py",
        """
        from orders.jobs import app
        from starlette.testclient import TestClient
        from tidelog.monitor.app import Access, monitor_app

        monitor = monitor_app(application=app, authorize=lambda _: Access.of("ann", "view"))
        with TestClient(monitor, "http://127.0.0.1") as client:
            answer = client.get("/api/v1/check")
        assert (answer.status_code, "vendor.tasks" in answer.text) == (409, True), answer.text
        """,
    )
    project.run("python manage.py shell -c 'import mounted'")

    # The module with the App is no longer found, and its encryption must not get lost.
    jobs = (project.folder / "orders/jobs.py").read_text()
    project.write("orders/jobs.py", f"import absent_vault\n{jobs}")
    assert "may have the project's App" in project.refuses(enqueue)
    (project.folder / "orders/jobs.py").unlink()
    project.run(enqueue)  # with the shared App

    settings["TIDELOG"]["EXCLUDE_APPS"] = ["vendor"]
    project.variables["SHOP_SETTINGS"] = json.dumps(settings)
    assert "vendor" not in project.run("python manage.py tidelog check")


@pytest.mark.long
@pytest.mark.parametrize(
    ("folder", "first_line"), [(".", "import absent_vault"), ("site-packages", "")], ids=["own", "installed"]
)
def test_no_task_is_enqueued_without_the_app_that_a_factory_makes(tmp_path, folder, first_line):
    project = Project.shop(tmp_path, INSTALLED_APPS=["secure", "orders", "tidelog.django"])
    (project.folder / "orders/jobs.py").unlink()
    (project.folder / folder).mkdir(exist_ok=True)
    project.variables["PYTHONPATH"] = str(project.folder / folder)
    project.write(f"{folder}/secure/jobs.py", f"{first_line}\nfrom .factory import make\nbackground = make()")
    project.write(
        f"{folder}/secure/factory.py",
        """
        import os
        from tidelog import App
        from tidelog.encryption import Encryption, Keys

        def make():
            return App(encryption=Encryption(Keys({"1": bytes.fromhex(os.environ["SHOP_KEY"])})))
        """,
    )
    enqueue = "python manage.py shell -c 'from orders.tasks import echo; echo.enqueue(4711)'"
    assert "may have the project's App" in project.refuses(enqueue)


@pytest.mark.long
def test_the_error_of_an_app_that_cannot_be_imported_has_no_secret(tmp_path):
    project = Project.shop(tmp_path, TIDELOG={"APP": "vault:app"})
    project.write("vault.py", "raise ValueError('no answer from https://shop:hunter' + '2@vault')")
    refusal = project.refuses("python manage.py migrate")
    assert ("no answer from" in refusal, "hunter2" in refusal) == (True, False)


@pytest.mark.long
def test_the_engine_is_asked_for_each_connection(postgres_dsn, tmp_path):
    """Its credentials are a role that changes, because the server of the tests may ask for no password."""
    entry = database(postgres_dsn)
    owner, entry["USER"] = entry["USER"], "nobody"
    entry["OPTIONS"]["region"] = "north"
    project = Project.shop(tmp_path, DATABASE=entry | {"ENGINE": "vault"}, TIDELOG={"PARTITIONS": 1})
    backend = f"""
        from django.db.backends.postgresql import base

        users = [{owner!r}]

        class DatabaseWrapper(base.DatabaseWrapper):
            def get_connection_params(self):
                parameters = super().get_connection_params()
                del parameters["region"]
                return parameters | {{"user": users[-1]}}
        """
    project.write("vault/base.py", backend)
    project.run("python manage.py migrate --run-syncdb")
    project.write(
        "rotate.py",
        f"""
        from django.db import connection
        from orders.jobs import app
        from vault.base import users

        ours = "FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'tidelog'"
        client, sql, role = app.sync_client(), connection.cursor(), "next_{entry["NAME"]}"
        client.get("mail/none")
        sql.execute(f"CREATE ROLE {{role}} LOGIN IN ROLE {owner} PASSWORD {entry.get("PASSWORD", "x")!r}")
        users.append(role)
        sql.execute(f"SELECT pg_terminate_backend(pid, 10000) {{ours}}")
        client.get("mail/none")
        sql.execute(f"SELECT DISTINCT usename {{ours}}")
        assert sql.fetchall() == [(role,)]
        client.close()
        sql.execute(f"DROP ROLE {{role}}")
        """,
    )
    project.run("python manage.py shell -c 'import rotate'")

    hidden = backend.replace("def get_connection_params(self)", "def get_new_connection(self, parameters)")
    hidden = hidden.replace("parameters = super().get_connection_params()", "pass")
    project.write("vault/base.py", re.sub("return (.*)", r"return super().get_new_connection(\1)", hidden))
    refusal = project.refuses("python manage.py migrate")
    assert ("ENGINE vault" in refusal, 'set TIDELOG["POSTGRES"]' in refusal) == (True, True)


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


@pytest.mark.slow
def test_pytest_django_on_sqlite_needs_no_server(tmp_path):
    project = Project.shop(tmp_path)
    project.variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the others take seconds to import
    printed = project.run("python -m pytest -q -p pytest_django.plugin with_fixtures.py orders/tests.py")
    assert " passed" in printed
    assert not (project.folder / ".tidelog").exists()


@pytest.mark.long
def test_a_task_survives_its_worker_with_the_settings_of_the_page(postgres_dsn, tmp_path):
    apps = ["mail", "tidelog.django"]
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), INSTALLED_APPS=apps, ROOT_URLCONF=None)
    [shown] = re.findall(r"^TASKS = .*", PAGE.read_text(), re.MULTILINE)
    with (project.folder / "shop/settings.py").open("a") as settings:
        settings.write(f"{shown}\nTIDELOG = {{'PARTITIONS': 1}}\nfrom tidelog import Retry\n")
        settings.write("TASKS['once'] = TASKS['default'] | {'OPTIONS': {'RETRY': Retry(1)}}\n")
    project.write(
        "mail/tasks.py",
        """
        import os, signal, threading
        from orders.api import task
        from tidelog import current_job
        from tidelog.django import app

        app.on_enqueue(lambda: {"thread": threading.current_thread().name})
        both = threading.Barrier(2)

        @task(takes_context=True)
        def send(context):
            if context.attempt == 1:
                both.wait()
                os.kill(os.getpid(), signal.SIGKILL)
            return current_job().follow_up("next", queue="elsewhere")
        """,
    )
    project.write(
        "crash.py",
        """
        from django.core.management import call_command
        from django.db import transaction
        from mail.tasks import app, send

        with transaction.atomic():
            results = send.enqueue(), send.using(backend="once").enqueue()
        client = app.sync_client()
        kept, lost = (client.wait("default/" + each.id.split("-")[1], timeout=200) for each in results)
        assert (kept.state, lost.state) == ("Succeeded", "DeadLettered")
        direct = client.get(client.enqueue("next", queue="elsewhere"))
        assert [*kept.tags] == [*direct.tags] == [("thread", "MainThread")]
        assert client.get(kept.output_value).tags
        call_command("tidelog", "job", lost.job_id)
        call_command("tidelog", "why", lost.job_id)
        """,
    )
    project.run("python manage.py migrate")
    with (
        project.start("python manage.py tidelog up --no-monitor --metrics off --queues none") as up,
        project.start("python manage.py tidelog worker --supervise --lease-seconds 5") as worker,
    ):
        up.expect("Tidelog is up")
        printed = project.run("python manage.py shell -c 'import crash'")
        assert "max_expiries" in worker.expect("Restarting it")
        worker.stop()
    assert printed.count("Retry(1, max_expiries=3)") == 2


def test_a_job_that_only_urls_import_is_found_without_tasks(tmp_path):
    project = Project.shop(tmp_path, TASKS={}, INSTALLED_APPS=["tidelog.django"])
    project.write(
        "check.py",
        """
        from django.test import override_settings
        from tidelog.django import harness

        with override_settings(ROOT_URLCONF="only_on_web_servers"):
            harness()
        with harness(eager=True) as h:
            h.assert_output(h.enqueue("delete"), 1)
        """,
    )
    project.write(
        "shop/urls.py", "from tidelog.django import app\napp.job('delete')(lambda: 1)\nurlpatterns = []"
    )
    assert "ROOT_URLCONF failed: ModuleNotFoundError" in project.run(
        "python manage.py shell -c 'import check'"
    )


def test_an_old_django_tasks_is_refused_by_its_version(tmp_path):
    project = Project.shop(tmp_path, INSTALLED_APPS=["django_tasks", "tidelog.django"])
    project.write("django_tasks/__init__.py", "__version__ = '0.9.0'")
    assert "needs django-tasks 0.12 or later" in project.refuses("python manage.py check")
