"""`make image`: builds both Dockerfiles, and runs the images. It takes minutes, so CI leaves it out."""

import re
import signal
import subprocess
from pathlib import Path
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
from tests.deploy.containers import SECONDS, Host
from tests.deploy.engines import TMP, Buildah, Docker
from tests.packaging.tools import ROOT
from tests.providers.programs import has_docker
from tests.providers.waiting import wait_until

MANUAL = (ROOT / "docs/deploying.md").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def engine():
    with Docker() if has_docker() else Buildah() as engine:
        for arguments in re.findall(r"^docker build (.*)", MANUAL, re.MULTILINE):
            engine.build(*arguments.split())
        yield engine


@pytest.fixture
def start(engine):
    started = []

    def start(command, *arguments):
        started.append(subprocess.Popen([*command, *arguments], stdin=subprocess.DEVNULL))
        return started[-1]

    yield start
    for container in started:
        if container.poll() is None:
            engine.send(container, signal.SIGKILL)
        container.wait(SECONDS)


@pytest.mark.parametrize("user", [None, "1000680000"], ids=["its own user", "a user without an account"])
def test_a_job_runs_through_both_images(engine, start, host: Host, user) -> None:
    postgres, mounts = host.postgres, {}
    query = parse_qs(urlsplit(postgres).query)
    for folder in query.get("host", ()):
        mounts = {socket: f"{TMP}/{socket.name}" for socket in Path(folder).glob(".s.PGSQL.*[0-9]")}
        postgres = f"{postgres.partition('?')[0]}?{urlencode(query | {'host': TMP}, doseq=True)}"
    variables = {"TIDELOG_LOG": host.kafka, "TIDELOG_POSTGRES": postgres, "TIDELOG_STORE": f"{TMP}/store"}

    def run(image, *arguments):
        return start(engine.command(f"{image}:local", user, host.settings | variables, mounts), *arguments)

    assert run("tidelog", "init").wait(SECONDS) == 0
    roles = [run("shop", "worker", "shop:app"), run("tidelog", "engine"), run("tidelog", "projector")]
    job = ("send-invoice", "--queue=billing", '--payload={"order_id": "42"}')
    assert run("tidelog", "enqueue", *job).wait(SECONDS) == 0

    def ended():
        assert [role.poll() for role in roles] == [None] * len(roles)
        return host.query("SELECT state, attempt FROM tidelog.jobs WHERE terminal_at IS NOT NULL")

    assert wait_until(ended, SECONDS) == [("Succeeded", 1)]
    for role in roles:
        engine.send(role, signal.SIGTERM)
        assert role.wait(SECONDS) == 0


def test_sigterm_ends_a_container_while_python_starts(engine, start, tmp_path) -> None:
    tmp_path.chmod(0o777)
    code = f"import time; open('{TMP}/slow/began', 'w').close(); time.sleep(3600)"
    (tmp_path / "sitecustomize.py").write_text(code, encoding="utf-8")
    command = engine.command("tidelog:local", None, {"PYTHONPATH": f"{TMP}/slow"}, {tmp_path: f"{TMP}/slow"})
    container = start(command, "engine")
    wait_until((tmp_path / "began").exists, SECONDS)
    engine.send(container, signal.SIGTERM)
    assert container.wait(30) == 128 + signal.SIGTERM
