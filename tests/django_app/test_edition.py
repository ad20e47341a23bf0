"""`TIDELOG["EDITION"]` and `App(edition=…)` agree in a Django project, whatever is imported first."""

import pytest
from tests.django_app.projects import Project

SETTINGS = """
from tidelog import App

early = App()
INSTALLED_APPS = ["orders", "tidelog.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}
"""
TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task
from tidelog import App, JobContext

@task
def echo(text):
    return text

{app}

@app.job("lenient")
def lenient(ctx: JobContext, text=""):
    ctx.step_blocking("a", str)
"""
SCRIPT = """
import django, logging
django.setup()
logging.disable()
from unittest.mock import Mock
from orders.tasks import echo, lenient
from tidelog import StoreUnavailable, outbox
from tidelog.django import harness

with harness() as h:
    echo.enqueue("a")
    [task] = h.jobs()
    print(task.retry.max_attempts, task.retry.max_expiries or 0, h.wait(h.enqueue(lenient.job())).state)
try:
    outbox.enqueue(Mock(["execute"]), lenient.job("x" * 100_000))
except StoreUnavailable:
    print("refused")
"""


def project_with(folder, app, edition):
    project = Project(folder, variables={"DJANGO_SETTINGS_MODULE": "settings"})
    (mount := folder / "mount").mkdir()
    project.write(
        "settings.py", f"{SETTINGS}TIDELOG = { ({'EDITION': edition, 'LARGE_VALUES': str(mount)}) }"
    )
    project.write("orders/__init__.py", "")
    project.write("orders/tasks.py", TASKS.format(app=app))
    project.write("script.py", SCRIPT)
    return project


@pytest.mark.parametrize(
    ("app", "edition", "printed"),
    [
        pytest.param("from tidelog.django import app", None, "1 0 Succeeded", marks=pytest.mark.long),
        ("from tidelog.django import app", 2, "1 3 DeadLettered refused"),
        pytest.param(
            "from settings import early as app", 2, "1 3 DeadLettered refused", marks=pytest.mark.long
        ),
        pytest.param("app = App(edition=2)", None, "1 3 DeadLettered refused", marks=pytest.mark.long),
    ],
)
def test_tasks_handlers_and_the_outbox_have_the_same_edition(tmp_path, app, edition, printed):
    assert project_with(tmp_path, app, edition).run("python script.py").split() == printed.split()


@pytest.mark.long
def test_an_unknown_edition_fails_the_system_check(tmp_path):
    printed = project_with(tmp_path, "app = App()", 3).refuses("python -m django check")
    assert 'TIDELOG["EDITION"] is 3, but' in printed
    assert "Traceback" not in printed
