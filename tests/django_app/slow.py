"""What only `make django` runs: installations from nothing, and Django's servers and options."""

import subprocess
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from tests.django_app.projects import PYTHON, Project, database, follow_page
from tests.packaging.tools import ROOT, build
from tests.providers.postgres import create_database, drop_database, server_folder
from tests.providers.waiting import wait_until


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_page_as_it_is_printed(source, tmp_path):
    """With pip, SQLite and the embedded Postgres. Git has only what is committed."""
    repository = ROOT.as_uri().replace("file://", "git+file://localhost")  # old versions of pip need a host
    url = build("wheel", ROOT, tmp_path / "dist").as_uri() if source == "wheel" else repository
    with server_folder() as folder:
        subprocess.run([PYTHON, "-m", "venv", folder / "venv"], check=True)
        (folder / "site").mkdir()
        project = Project(folder / "site", str(folder / "venv" / "bin" / "python"))
        follow_page(project, install=f"tidelog[django,embedded] @ {url}")


async def test_runserver_and_workers_with_two_databases(postgres_server, postgres_dsn, free_port, tmp_path):
    entry, jobs = database(postgres_dsn), await create_database(postgres_server)
    entry["OPTIONS"] |= {"options": "-c search_path=public", "assume_role": entry["USER"]}
    databases = {"default": entry | {"ATOMIC_REQUESTS": True}, "archive": database(jobs)}
    project = Project.shop(tmp_path, DATABASES=databases, TIDELOG={"DATABASES": ["archive", "default"]})
    del project.variables["DJANGO_SETTINGS_MODULE"]
    project.run("python manage.py migrate --run-syncdb")
    assert database(jobs)["NAME"] in project.run("python manage.py migrate --database archive")

    def get(path):
        try:
            with urlopen(f"http://127.0.0.1:{free_port}/{path}", timeout=30) as response:
                return response.read().decode()
        except URLError as error:
            if not isinstance(error.reason, ConnectionError):
                raise
            return ""

    manage = f"python {project.folder}/manage.py"
    with project.start(f"{manage} runserver --noreload 127.0.0.1:{free_port}"):
        placed = []
        wait_until(lambda: placed.append(get("place/tea")) or placed[-1])
        assert get(f"status/{placed[-1]}") == "READY"  # although nothing of Tidelog runs
        project.run("python manage.py tidelog demo orders")  # it must leave the job in the outbox
        with (
            project.start(f"{manage} tidelog engine", tmp_path),
            project.start(f"{manage} tidelog projector --settings shop.settings", tmp_path),
            project.start(f"{manage} tidelog worker --processes 2 --reload", tmp_path) as worker,
        ):
            worker.expect(" serves ", 100)
            wait_until(lambda: get(f"status/{placed[-1]}") == "SUCCESSFUL")
            project.run("python manage.py tidelog doctor")
    await drop_database(postgres_server, jobs)


def test_another_spelling_of_the_database_is_no_outbox(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"POSTGRES": postgres_dsn})
    project.run("python manage.py migrate --run-syncdb")
    assert "There is no outbox" in project.run("tidelog outbox")


def test_a_kept_test_database_and_an_installation_elsewhere(postgres_dsn, tmp_path):
    project = Project.shop(tmp_path, DATABASE=database(postgres_dsn), TIDELOG={"POSTGRES": "embedded:jobs"})
    project.run("python manage.py test orders --keepdb")
    assert "Using existing test database" in project.run("python manage.py test orders --keepdb")
    project.run("python manage.py test orders --noinput")  # drops it
    assert not (project.folder / "jobs").exists()
