"""Runs the commands of a Django project, and the how-to page, with any Python."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import dedent

import httpx
from psycopg.conninfo import conninfo_to_dict
from tests.cli.running import SECONDS, Process
from tests.docs.blocks import MANUAL, blocks_of
from tests.docs.page import assert_shown
from tests.providers.waiting import wait_until

PAGE = MANUAL / "docs" / "how-to" / "django.md"
PYTHON = os.environ.get("TIDELOG_TEST_DJANGO_PYTHON", sys.executable)
"""`make django` names one with Django 5.2."""
_CHECK = """if True:
    import asyncio, shop.asgi, orders.jobs, django.core.management
    django.core.management.call_command("check")
    sent = asyncio.Queue()
    headers = [(b"host", b"localhost"), (b"accept", b"text/html")]
    scope = {"type": "http", "method": "GET", "path": "/jobs/", "headers": headers}
    asyncio.run(shop.asgi.application(scope, None, sent.put))
    assert (b"location", b"/admin/login/?next=/jobs/") in sent.get_nowait()["headers"]
    from django.contrib.auth.models import User
    from django.test import Client
    for is_superuser in (True, False):
        browser = Client(headers={"host": "localhost"})
        user = User.objects.create(username=is_superuser, is_staff=True, is_superuser=is_superuser)
        browser.force_login(user)
        assert ("href=\\"/jobs/\\"" in browser.get("/admin/").text) == is_superuser
"""
"""Tries what the page adds after its last command."""
_WELCOME = """if True:
    import time
    from orders.tasks import welcome
    result = welcome.enqueue("bob")
    while not result.is_finished:
        time.sleep(0.1)
        result.refresh()
    print(result.return_value)
"""


def database(dsn):
    """An entry of `DATABASES`."""
    found = conninfo_to_dict(dsn)
    names = {"dbname": "NAME", "host": "HOST", "port": "PORT", "user": "USER", "password": "PASSWORD"}
    entry = {key: found.pop(name) for name, key in names.items() if name in found}
    return {"ENGINE": "django.db.backends.postgresql", "OPTIONS": found, **entry}


@dataclass
class Project:
    folder: Path
    python: str = PYTHON
    variables: dict = field(default_factory=dict)

    @classmethod
    def shop(cls, folder, **settings):
        """A copy of the project in `project/`, with further settings."""
        shutil.copytree(Path(__file__).with_name("project"), folder / "site")
        variables = {"DJANGO_SETTINGS_MODULE": "shop.settings", "SHOP_SETTINGS": json.dumps(settings)}
        return cls(folder / "site", variables=variables)

    def run(self, line):
        """The output of a command, which must succeed."""
        done = subprocess.run(**self._options(line), stderr=subprocess.STDOUT, timeout=250, check=False)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def refuses(self, line):
        """The output of a command, which must fail."""
        done = subprocess.run(**self._options(line), stderr=subprocess.STDOUT, timeout=250, check=False)
        assert done.returncode != 0, done.stdout
        return done.stdout

    def write(self, path, source):
        (self.folder / path).parent.mkdir(exist_ok=True)
        (self.folder / path).write_text(dedent(source))

    def start(self, line, folder=None):
        return Process(**self._options(line, folder))

    def _options(self, line, folder=None):
        program, *arguments = shlex.split(line)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TIDELOG_")}
        return {
            "args": [Path(self.python).with_name(program), *arguments],
            "cwd": folder or self.folder,
            "env": inherited | self.variables,
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "text": True,
        }


def follow_page(project, *, install=None, settings=""):
    """Do what the page says, in an empty folder.

    Args:
        install: what pip installs, instead of the checkout. None: it is installed.
        settings: further lines for `settings.py`.
    """
    with ExitStack() as running:
        for block in blocks_of(PAGE):
            if block.language == "python":
                save_block(project, block, settings)
            elif block.language == "bash":
                program, verb, _ = shlex.split(block.source)
                if install is not None:
                    project.run(f"{program} {verb} {shlex.quote(install)}")
            else:
                assert (block.language, block.source[:2]) == ("console", "$ "), f"nothing checks {block}"
                for command in f"\n{block.source}".split("\n$ ")[1:]:
                    line, _, shown = command.partition("\n")
                    _type(project, line, shown, running)
        project.run(f"python -c '{_CHECK}'")
    with project.start("python -m uvicorn shop.service:application --port 0") as server:
        address = server.expect("Uvicorn running").split()[4]
        assert httpx.get(f"{address}/admin/login/", timeout=SECONDS).status_code == 200
        wait_until(lambda: httpx.get(f"{address}/health/tasks", timeout=SECONDS).status_code == 200)
        assert "bob is one of 2 users" in project.run(f"python manage.py shell -c '{_WELCOME}'")


def save_block(project, block, settings):
    source = block.source
    if not list(Path(project.python).parents[1].glob("lib/*/site-packages/django/tasks")):
        source = source.replace("django.tasks", "django_tasks")
    is_settings = block.title.endswith("settings.py")
    with (project.folder / block.title).open("a", encoding="utf-8") as file:
        file.write((settings if is_settings else "") + source)


def _type(project, line, shown, running):
    if line.endswith("tidelog up"):
        process = running.enter_context(project.start(f"{line} --port 0"))
        process.expect("Tidelog is up")
        running.callback(process.stop)
        return
    printed, deadline = project.run(line), time.monotonic() + SECONDS
    while "Succeeded" in shown and "Succeeded" not in printed and time.monotonic() < deadline:
        printed = project.run(line)  # a reader types more slowly
    if shown.strip():
        assert_shown(shown, printed, line)
