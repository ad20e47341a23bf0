"""`running` starts while Django's database is away, and a module queries it when it is imported."""

import sys

import pytest
from tests.django_app.projects import Project, database

SETTINGS = """
    SECRET_KEY = "only for tests"
    INSTALLED_APPS = ["orders", "tidelog.django"]
    ROOT_URLCONF = "urls"
    DATABASES = dict(default={database})
    TASKS = {tasks}
    TIDELOG = dict(PARTITIONS=1, **{tidelog})
"""
TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}
QUERY = """
    from django.db import connection
    connection.cursor().execute("SELECT 1")
"""
TASK = """
    from django.tasks import task

    @task
    def welcome():
        return "welcome"
"""
JOB = """
    from tidelog.django import app

    app.job("orders.tasks.welcome")(lambda: "welcome")
"""
SERVER = """
    import asyncio, logging, os, sys, django, psycopg
    from django.conf import settings

    django.setup()
    logging.basicConfig(stream=sys.stderr)
    from tidelog import health, running
    from tidelog.django import app

    def allow_connections(allowed):
        name = settings.DATABASES["default"]["NAME"]
        with psycopg.connect(os.environ["SERVER"], autocommit=True) as admin:
            admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS {allowed}')

    async def until(condition):
        async with asyncio.timeout(60):
            while not await condition():
                await asyncio.sleep(0.05)

    async def is_healthy():
        return health(app).runs_jobs
"""
AFTER_ONE_OUTAGE = """
    async def main():
        allow_connections(False)
        async with running(app, require_log=False) as client:
            assert not await is_healthy()
            allow_connections(True)
            task = await client.enqueue("orders.tasks.welcome", timeout=60)
            print("output:", (await client.wait(task, timeout=60)).output_value)
            await until(is_healthy)

    asyncio.run(main())
"""
BESIDE_OWN_JOBS = """
    own = app.job("own")(lambda: "done")

    async def main():
        allow_connections(False)
        async with running(app, quarantine_after=0) as client:
            task = await client.enqueue("orders.tasks.welcome", timeout=60)
            assert await client.call(own.job(), timeout=60) == "done"

            async def was_released():
                return (await client.get(task)).returned

            await until(was_released)
            assert "not currently accepting connections" in health(app).problems["worker"]
            allow_connections(True)
            print("output:", (await client.wait(task, timeout=60)).output_value)
            await until(is_healthy)

    asyncio.run(main())
"""
WITH_A_BROKEN_MODULE = """
    own = app.job("own")(lambda: "done")

    async def main():
        async with running(app) as client:
            assert await client.call(own.job(), timeout=60) == "done"
            print("problem:", health(app).problems.get("worker"))

    asyncio.run(main())
"""
UNTIL_BROKEN = """
    app.job("own")(lambda: "done")

    async def is_broken():
        return "cannot load" in health(app).problems.get("worker", "")

    async def main():
        allow_connections(False)
        async with running(app):
            allow_connections(True)
            await until(is_broken)

    asyncio.run(main())
"""


@pytest.fixture
def site(tmp_path, postgres_server, postgres_dsn):
    """Makes a project of some files. Its log is in Django's database, or in another one."""

    def write(files, *, log=None, tasks=TASKS):
        variables = {"DJANGO_SETTINGS_MODULE": "settings", "SERVER": postgres_server}
        project = Project(tmp_path, sys.executable, variables)
        tidelog = {"POSTGRES": log, "DATABASES": []} if log else {}
        settings = SETTINGS.format(database=database(postgres_dsn), tasks=tasks, tidelog=tidelog)
        for path, source in ({"settings.py": settings, "urls.py": "urlpatterns = []"} | files).items():
            project.write(path, source)
        return project

    return write


def test_the_tasks_are_loaded_when_the_log_answers(site):
    """A module that declares a job before its query can be imported only once."""
    tasks = JOB.replace("orders.tasks.welcome", "own") + QUERY + TASK
    files = {"orders/tasks.py": tasks, "server.py": SERVER + AFTER_ONE_OUTAGE}
    assert "output: welcome" in site(files).run("python server.py")


@pytest.mark.parametrize("server", [AFTER_ONE_OUTAGE, BESIDE_OWN_JOBS], ids=["only tasks", "own jobs"])
def test_the_tasks_are_loaded_when_only_djangos_database_was_away(site, other_database, server):
    files = {"orders/tasks.py": QUERY + TASK, "server.py": SERVER + server}
    printed = site(files, log=other_database).run("python server.py")
    assert "output: welcome" in printed
    assert "declares no jobs" not in printed


def test_so_are_the_jobs_that_only_views_import(site, other_database):
    urls = f"{QUERY}{JOB}\n    urlpatterns = []"
    files = {"orders/__init__.py": "", "urls.py": urls, "server.py": SERVER + BESIDE_OWN_JOBS}
    assert "output: welcome" in site(files, log=other_database, tasks={}).run("python server.py")


@pytest.mark.parametrize(("tasks", "problem"), [(TASKS, "Tidelog cannot load"), ({}, "None")])
def test_a_broken_module_fails_the_health_only_of_a_project_with_tasks(site, tasks, problem):
    files = {"orders/tasks.py": "import nosuch", "orders/jobs.py": JOB}
    project = site(files | {"server.py": SERVER + WITH_A_BROKEN_MODULE}, tasks=tasks)
    assert f"problem: {problem}" in project.run("python server.py")


def test_an_error_behind_the_query_ends_the_imports_and_is_logged(site, other_database):
    files = {"orders/tasks.py": f"{QUERY}\n    raise KeyError('a bug')", "server.py": SERVER + UNTIL_BROKEN}
    assert "KeyError: 'a bug'" in site(files, log=other_database).run("python server.py")
