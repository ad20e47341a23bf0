"""A Django project has the safe rules, with or without the `"EDITION": 2` of the manual of 0.11.0."""

import pytest
from tests.django_app.projects import Project

SETTINGS = """
INSTALLED_APPS = ["orders", "tidelog.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}
"""
TASKS = """
from django.tasks import task
from tidelog import JobContext
from tidelog.django import app

@task
def echo(text):
    return text

@app.job("stepless")
def stepless(ctx: JobContext, text=""):
    ctx.step_blocking("a", str)
"""
SCRIPT = """
import django, logging
django.setup()
logging.disable()
from unittest.mock import Mock
from orders.tasks import echo, stepless
from tidelog import StoreUnavailable, outbox
from tidelog.django import harness

with harness() as h:
    echo.enqueue("a")
    [task] = h.jobs()
    print(task.retry.max_attempts, task.retry.max_expiries or 0, h.wait(h.enqueue(stepless.job())).state)
try:
    outbox.enqueue(Mock(["execute"]), stepless.job("x" * 100_000))
except StoreUnavailable:
    print("refused")
"""


def project_with(folder, **settings):
    project = Project(folder, variables={"DJANGO_SETTINGS_MODULE": "settings"})
    (mount := folder / "mount").mkdir()
    project.write("settings.py", f"{SETTINGS}TIDELOG = {settings | {'LARGE_VALUES': str(mount)}}")
    project.write("orders/__init__.py", "")
    project.write("orders/tasks.py", TASKS)
    project.write("script.py", SCRIPT)
    return project


@pytest.mark.parametrize("settings", [{}, {"EDITION": 2}], ids=["plain", "edition 2"])
def test_tasks_handlers_and_the_outbox_have_the_safe_rules(tmp_path, settings):
    printed = project_with(tmp_path, **settings).run("python script.py")
    assert printed.split() == ["1", "3", "DeadLettered", "refused"]


BY_NAME = """
import django, sys
django.setup()
from unittest.mock import Mock
from tidelog import NewJob, outbox

assert "orders.jobs" not in sys.modules
connection, job = Mock(["execute"]), ("ship", {"address": "Elm Street"})
arguments = [NewJob(*job, queue="shipping")] if sys.argv[1:] else job
print(outbox.enqueue(connection, *arguments).partition("/")[0])
connection.execute.return_value.one.return_value = ["default/a"]  # the database knows no such job type
outbox.enqueue(connection, "foreign", {"address": "Elm Street"}, key="a")
print(["Elm Street" in str(call.args[1]) for call in connection.execute.call_args_list])
"""
JOBS = """
import tidelog.django.project  # it has an App too
from tidelog import App
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"1": bytes(32)})))

@app.job("ship", queue="shipping")
def ship(address: str): ...
"""


@pytest.mark.parametrize(
    ("module", "settings", "argument"),
    [("jobs", {}, "new-job"), ("background", {"APP": "orders.background:app"}, "")],
)
def test_a_name_finds_its_declaration_and_encryption_in_a_module_that_is_not_imported_yet(
    tmp_path, module, settings, argument
):
    project = project_with(tmp_path, **settings)
    project.write("orders/tasks.py", "")
    project.write(f"orders/{module}.py", JOBS)
    project.write("script.py", BY_NAME)
    assert project.run(f"python script.py {argument}").splitlines() == ["shipping", "[False, False]"]


UNNAMED = """
import django
django.setup()
from unittest.mock import Mock
from tidelog import InvalidCommand, outbox
from orders.background import app

connection = Mock(["execute"])
try:
    outbox.enqueue(connection, "ship", {"address": "Elm Street"})
except InvalidCommand as error:
    print(error)
outbox.enqueue(connection, "ship", {"address": "Elm Street"}, app=app)
print(["Elm Street" in str(call.args[1]) for call in connection.execute.call_args_list])
"""


@pytest.mark.parametrize(
    "tasks",
    [
        "",
        "from tidelog import App\nfrom orders.background import app\nother = App()",
        "from tidelog.django import app",
    ],
    ids=["none in the project", "several in the project", "another in the project"],
)
def test_the_outbox_refuses_to_guess_the_application_of_a_project(tmp_path, tasks):
    project = project_with(tmp_path)
    project.write("orders/tasks.py", tasks)
    project.write("orders/jobs.py", "")
    project.write("orders/background.py", JOBS)
    project.write("script.py", UNNAMED)
    refusal, written = project.run("python script.py").splitlines()
    assert "Pass app=" in refusal
    assert written == "[False]"


@pytest.mark.parametrize(
    "edition", [1, *(pytest.param(each, marks=pytest.mark.long) for each in (3, "2", True))]
)
def test_another_edition_fails_the_system_check(tmp_path, edition):
    printed = project_with(tmp_path, EDITION=edition).refuses("python -m django check")
    assert f'TIDELOG["EDITION"] is {edition!r}, but' in printed
    assert "Remove it, and follow the steps for 0.12.0" in printed
    assert "Traceback" not in printed
