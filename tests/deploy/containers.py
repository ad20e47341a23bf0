"""Runs the containers of Compose and Kubernetes as processes, with their own commands, variables and probes.

Only addresses, ports and the paths of volumes are replaced. The working directory is read-only. Under root,
the processes have the image's user: it may read all files, since Python may be in root's home, but it can
write only to its volumes.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import asyncpg
import httpx
from ruamel.yaml import YAML
from tests.cli.running import Installation
from tests.packaging.tools import ROOT
from tests.providers.ports import free_ports
from tests.providers.programs import docker_compose, program
from tests.providers.waiting import wait_until

DEPLOY = ROOT / "deploy"
KAFKA = (ROOT / "docker-compose.yml",)
POSTGRES_ONLY = (*KAFKA, DEPLOY / "docker-compose.postgres.yml")
SECONDS = 120.0
"""The limit of every wait. Up to ten processes start at once."""

_USER = 10_001
_AS_USER = (
    f"setpriv --reuid {_USER} --regid {_USER} --clear-groups --no-new-privs"
    " --inh-caps +dac_read_search --ambient-caps +dac_read_search"
    " --securebits +no_setuid_fixup"  # or `os.access` would ignore that right
)
_PORTS = ("9464", "8377", "6066")
_TMP = "/tmp"  # noqa: S108  in a container


def _output(*command, **variables: str) -> str:
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=SECONDS, check=False, env=os.environ | variables
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@cache
def compose(*files: Path, **variables: str):
    """The project as `docker compose config` has validated and merged it."""
    command = docker_compose()
    options = [f"--file={file}" for file in files]
    return json.loads(_output(*command, *options, "--profile=tools", "config", "--format=json", **variables))


@cache
def kustomize(folder: Path = DEPLOY):
    """The resources that `kubectl kustomize` renders."""
    kubectl = program("kubectl")
    return list(YAML(typ="safe", pure=True).load_all(_output(kubectl, "kustomize", folder)))


@dataclass(frozen=True)
class Container:
    """What a file says about a container.

    Attributes:
        volumes: names by path. `{replica}` in a name makes it one for each replica.
        app: the folder with the application.
        probes: commands, or the URLs that Kubernetes gets.
        programs: the folder with `tidelog` and `python`, which stands for the image.
    """

    name: str
    command: list[str]
    variables: dict[str, str]
    volumes: dict[str, str]
    app: Path | None = None
    probes: list[list[str] | str] = field(default_factory=list)
    replicas: int = 1
    read_only: frozenset[str] = frozenset()
    programs: Path = Path(sys.executable).parent


def from_compose(*files: Path) -> dict[str, Container]:
    """The services that run Tidelog's image."""
    found = {}
    for name, service in compose(*files)["services"].items():
        if service.get("image", "").startswith("tidelog"):
            mounts = {each["target"]: each["source"] for each in service.get("volumes", ())}
            app = mounts.pop("/app", None)
            found[name] = Container(
                name,
                [*(service.get("entrypoint") or ["tidelog"]), *service["command"]],
                service["environment"],
                {_TMP: "tmp-{replica}", **mounts},
                app and Path(app),
                [service["healthcheck"]["test"][1:]] if "healthcheck" in service else [],
                service.get("deploy", {}).get("replicas", 1),
            )
    return found


def moving(init: Container) -> Container:
    """The service `init` with the command by which the manual moves a log."""
    manual = (ROOT / "docs/runbooks/upgrading.md").read_text(encoding="utf-8")
    (arguments,) = re.findall(r"^docker compose run --rm --build init (.*)", manual, re.MULTILINE)
    return replace(init, command=["tidelog", *arguments.split()])


@dataclass
class Running:
    container: Container
    popen: subprocess.Popen[bytes]
    folder: Path
    replaced: dict[str, str]

    @property
    def said(self) -> str:
        return (self.folder / "stderr").read_text(encoding="utf-8")

    def end(self) -> int:
        return self.popen.wait(SECONDS)


class Host(ExitStack):
    """A machine with volumes, a database, and its own topics on a broker. Its end kills all processes."""

    def __init__(self, folder: Path, postgres: str, broker: str) -> None:
        super().__init__()
        self.folder, self.postgres, self.kafka = folder, postgres, f"kafka://{broker}"
        self.settings = {"TIDELOG_PREFIX": f"deploy-{uuid4().hex}", "TIDELOG_PARTITIONS": "3"}
        self.running: list[Running] = []
        self.started: list[Running] = []
        self.installation = Installation(folder)
        """For commands in this process, with the settings of the container that started last."""
        if os.geteuid() == 0:
            # The tests' embedded server admits only its own account. Its folder stays private.
            for name in parse_qs(urlsplit(postgres).query).get("host", ()):
                for socket in Path(name).glob(".s.PGSQL.*[0-9]"):
                    socket.chmod(0o777)

    def volume(self, name: str) -> Path:
        path = self.folder / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        if os.geteuid() == 0:
            os.chown(path, _USER, _USER)
        return path

    def start(self, container: Container, replica: int = 0) -> Running:
        folder = self.folder / f"{container.name}-{uuid4().hex[:8]}"
        (folder / "app").mkdir(parents=True)
        for file in container.app.glob("*.py") if container.app else ():
            shutil.copy(file, folder / "app")
        replaced = dict(zip(_PORTS, map(str, free_ports(len(_PORTS))), strict=True))
        for path, name in container.volumes.items():
            volume = self.volume(name.format(replica=f"{container.name}-{replica}"))
            replaced[path] = str(volume)
            if path in container.read_only:
                volume.chmod(0o555)
            if path.startswith("/app/"):
                (folder / path[1:]).symlink_to(volume)
        (folder / "app").chmod(0o555)
        with (folder / "stdout").open("w") as out, (folder / "stderr").open("w") as errors:
            popen = self._popen(container, container.command, folder, replaced, stdout=out, stderr=errors)
        self.enter_context(popen)
        self.callback(popen.kill)
        self.started.append(Running(container, popen, folder, replaced))
        return self.started[-1]

    def _popen(self, container, command, folder, replaced, **streams) -> subprocess.Popen[bytes]:
        def local(text: str) -> str:
            if text.startswith(("kafka://", "postgresql://")):
                return self.kafka if text.startswith("kafka") else self.postgres
            return _replace(text, replaced)

        variables = self.settings | {name: local(value) for name, value in container.variables.items()}
        self.installation = Installation(self.folder, variables)
        image = {"PATH": f"{container.programs}:{os.defpath}", "HOME": str(folder / "app")}
        image |= {"PYTHONUNBUFFERED": "1", "TMPDIR": replaced[_TMP]}
        user = _AS_USER.split() if os.geteuid() == 0 else []
        return subprocess.Popen(
            [*user, *map(local, command)],
            cwd=folder / "app",
            env=image | variables,
            stdin=subprocess.DEVNULL,
            **streams,
        )

    def run(self, container: Container, *arguments: str) -> str:
        """Run a container to its end, with other arguments if there are any. Returns its output."""
        started = self.start(replace(container, command=["tidelog", *arguments]) if arguments else container)
        assert started.end() == 0, started.said
        return (started.folder / "stdout").read_text(encoding="utf-8")

    def is_healthy(self, running: Running) -> bool:
        assert running.popen.poll() is None, running.said
        return all(self._passes(running, probe) for probe in running.container.probes)

    def _passes(self, running: Running, probe: list[str] | str) -> bool:
        if isinstance(probe, str):
            try:  # the kubelet names the pod by its address
                url = _replace(probe, running.replaced)
                return httpx.get(url, headers={"Host": "10.1.2.3"}, trust_env=False).status_code == 200
            except httpx.TransportError:
                return False
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        return self._popen(running.container, probe, running.folder, running.replaced, **quiet).wait() == 0

    def start_roles(self, containers: dict[str, Container]) -> None:
        for container in containers.values():
            if container.probes:
                self.running += [self.start(container, replica) for replica in range(container.replicas)]

    def wait_until_healthy(self) -> None:
        for running in self.running:
            wait_until(lambda running=running: self.is_healthy(running), SECONDS)

    def up(self, containers: dict[str, Container]) -> None:
        """Do what `docker compose up --wait` does."""
        self.run(containers["init"])
        self.start_roles(containers)
        self.wait_until_healthy()

    def down(self) -> None:
        """Stop the roles. None may have failed, or complained of its files or variables."""
        stopped, self.running = self.running, []
        for running in stopped:
            running.popen.terminate()
        for running in stopped:
            assert running.end() == 0, running.said
            # A worker logs the failure of a job as an error.
            complaint = r"ERROR(?! tidelog.worker: Job )|^Traceback|Permission denied|not a setting"
            assert not re.search(complaint, running.said, re.MULTILINE), running.said

    def get(self, name: str, port: int, path: str, token: str | None = None):
        """The JSON of a page of a running container."""
        running = next(each for each in self.running if each.container.name == name)
        url = _replace(f"http://127.0.0.1:{port}", running.replaced) + path
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return httpx.get(url, headers=headers, timeout=SECONDS, trust_env=False).raise_for_status().json()

    def ended(self, job_id: str):
        wait_until(
            lambda: self.query(
                "SELECT 1 FROM tidelog.jobs WHERE job_id = $1 AND terminal_at IS NOT NULL", job_id
            ),
            SECONDS,
        )
        return self.installation.job(job_id)

    def query(self, text: str, *arguments: object) -> list[tuple[object, ...]]:
        async def fetch():
            connection = await asyncpg.connect(self.postgres)
            try:
                return [tuple(row) for row in await connection.fetch(text, *arguments)]
            finally:
                await connection.close()

        return asyncio.run(fetch())


def _replace(text: str, replaced: dict[str, str]) -> str:
    """Replace ports, and a volume's path at the start."""
    names = "|".join(f"^{name}" if name.startswith("/") else rf"\b{name}\b" for name in replaced)
    return re.sub(names, lambda found: replaced[found[0]], text)
