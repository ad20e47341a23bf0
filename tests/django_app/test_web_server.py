"""The recipe for tasks in the web server, as the guide has it, through a bad month."""

import asyncio
import os
import re
import resource
import signal
import sys
from collections import Counter
from contextlib import suppress

import httpx
import pytest
from tests.cli.running import SECONDS
from tests.django_app.projects import PAGE, Project, database, save_block
from tests.docs.blocks import blocks_of
from tests.providers.postgres_pair import running_server
from tests.providers.waiting import wait_until

from tidelog import App, Settings

TASKS = """
    import time
    from django.contrib.auth.models import User
    from django.tasks import task

    @task
    def welcome(name):
        User.objects.count()
        time.sleep(0.2)
"""
POOLED = """
    import asyncio, django.conf, django.db, tidelog

    database = dict(ENGINE="django.db.backends.postgresql", OPTIONS=dict(pool={pool}))
    django.conf.settings.configure(DATABASES=dict(default=database))
    app = tidelog.App()
    work = app.job("work")(lambda: None)

    async def main():
        async with tidelog.running(app, concurrency={slots}) as client:
            await client.call(work.job(), timeout=60)

    if __name__ == "__main__":
        asyncio.run(main())
"""
SLOW_PAGE = """
    import time
    from django.contrib.auth.models import User
    from django.http import HttpResponse
    from django.urls import path
    from orders.tasks import welcome

    def page(request):
        User.objects.count()
        welcome.enqueue("ann")
        time.sleep(1)
        return HttpResponse()

    urlpatterns = [path("", page)]
"""
LEADER = """
    SELECT member FROM tidelog_log.groups g, tidelog_log.living_members(g.id)
    WHERE g.name LIKE '%engine%'
"""


def site_of_the_guide(folder, dsn):
    project = Project(folder, sys.executable, {"HOME": str(folder)})
    project.run("django-admin startproject shop .")
    project.run("python manage.py startapp orders")
    for block in blocks_of(PAGE):
        is_setting = "INSTALLED_APPS" in block.source or '"pool"' in block.source
        if block.title in {"shop/service.py", "gunicorn.conf.py"} or is_setting:
            save_block(project, block, f"DATABASES = {{'default': {database(dsn)!r}}}\n")
    project.write("orders/tasks.py", TASKS)
    project.run("python manage.py migrate")
    return project


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
@pytest.mark.timeout(600)
def test_the_site_and_its_tasks_outlast_a_burst_an_outage_a_kill_and_a_broken_leader(tmp_path, free_port):
    def get(path):
        with suppress(httpx.TransportError):
            return httpx.get(f"http://127.0.0.1:{free_port}{path}", timeout=5, trust_env=False).status_code

    def states():
        return dict(postgres.sql("SELECT state::text, count(*) FROM tidelog.jobs GROUP BY 1"))

    def run_tasks(count, meanwhile=lambda: None):
        wanted = {"Succeeded": sum(states().values()) + count}
        client = App(Settings(postgres=postgres.dsn)).sync_client()
        try:
            for number in range(count):
                client.enqueue("orders.tasks.welcome", {"args": [number]}, timeout=SECONDS)
        finally:
            client.close()
        wait_until(lambda: meanwhile() or states() == wanted or "DeadLettered" in states(), 2 * SECONDS)
        assert states() == wanted

    def leader(killed):
        """The only engine, once no recycling is under way."""
        wait_until(
            lambda: (
                count("Application startup complete") - count("Waiting for application shutdown")
                == 3 + killed
            )
        )
        seen = []
        wait_until(lambda: seen.append(postgres.sql(LEADER)) or len(seen[-1]) == 1, 2 * SECONDS)
        return int(re.search(r"-(\d+)-[0-9a-f]+$", seen[-1][0][0])[1])

    def count(text):
        return sum(text in line for line in server.said)

    with running_server() as postgres:
        postgres.sql("ALTER SYSTEM SET max_connections = 40")
        postgres.stop()
        postgres.start()
        project = site_of_the_guide(tmp_path, postgres.dsn)
        with project.start(
            f"gunicorn --bind 127.0.0.1:{free_port} --max-requests 40 --max-requests-jitter 10"
        ) as server:
            wait_until(lambda: count("Application startup complete") == 3, 2 * SECONDS)

            pages = Counter()
            run_tasks(200, lambda: pages.update([get("/admin/login/")]))
            assert {200} <= pages.keys() <= {200, None}  # recycling may drop a connection

            postgres.stop()
            started = count("Application startup complete")
            wait_until(
                lambda: get("/health/tasks") and count("Application startup complete") > started + 2,
                3 * SECONDS,
            )
            wait_until(lambda: get("/health/tasks") == 503)
            postgres.start()
            run_tasks(10)
            wait_until(lambda: get("/health/tasks") == 200)

            started = count("Application startup complete")
            os.kill(leader(killed=0), signal.SIGKILL)
            wait_until(lambda: count("Application startup complete") > started)
            run_tasks(10)

            deputies = count("runs its roles too")
            resource.prlimit(leader(killed=1), resource.RLIMIT_NOFILE, (3, 3))
            postgres.sql(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
            )
            run_tasks(10)
            assert count("runs its roles too") > deputies

            assert server.popen.poll() is None
            assert not [
                line for line in server.said if re.search("TIMEOUT|failed to boot|too many clients", line)
            ]


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_a_burst_of_pages_fails_no_page_and_no_task(tmp_path, free_port):
    async def burst():
        limits = httpx.Limits(max_connections=None)
        async with httpx.AsyncClient(limits=limits, timeout=SECONDS, trust_env=False) as browser:
            pages = await asyncio.gather(*(browser.get(f"http://127.0.0.1:{free_port}") for _ in range(150)))
        return Counter(page.status_code for page in pages)

    with running_server() as postgres:
        project = site_of_the_guide(tmp_path, postgres.dsn)
        project.write("shop/urls.py", SLOW_PAGE)
        with project.start(f"gunicorn --bind 127.0.0.1:{free_port}") as server:
            for _ in range(3):
                server.expect("Application startup complete")
            assert asyncio.run(burst()) == {200: 150}
            ended = "SELECT state::text, count(*) FROM tidelog.jobs WHERE terminal_at IS NOT NULL GROUP BY 1"
            wait_until(lambda: sum(count for _, count in postgres.sql(ended)) == 150)
            assert postgres.sql(ended) == [("Succeeded", 150)]
        assert "too many clients" not in (postgres.data / "log").read_text()


@pytest.mark.parametrize(
    ("pool", "slots", "front", "warning"),
    [
        (
            True,
            4,
            "running",
            "4 slots can use up the 4 connections of Django's pool for the database 'default'",
        ),
        (True, 3, "running", None),
        ({"min_size": 1, "max_size": 2}, 2, "up", None),
        ({"min_size": 2}, 3, "up", "3 slots can use up the 2 connections"),
    ],
)
def test_the_start_warns_if_the_slots_can_use_up_djangos_pool(
    tmp_path, postgres_dsn, pool, slots, front, warning
):
    project = Project(tmp_path, sys.executable, {"TIDELOG_POSTGRES": postgres_dsn, "TIDELOG_PARTITIONS": "1"})
    project.write("pooled.py", POOLED.format(pool=pool, slots=slots))
    up = f"tidelog up pooled:app --no-monitor --until-empty --concurrency {slots}"
    said = project.run("python pooled.py" if front == "running" else up)
    assert warning in said if warning else "Django's pool" not in said
