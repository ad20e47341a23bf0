"""Builds and runs images: with Docker if its engine runs, and otherwise with Buildah and Bubblewrap.

Containers have the host's network, no capabilities, a read-only root and an empty /tmp.
"""

import json
import os
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import pytest
from tests.packaging.tools import ROOT
from tests.providers import packages

TMP = "/tmp"  # noqa: S108  in a container
_BASE = "python:3.14-slim"
_BASE_PACKAGES = "python3,python3-venv,python-is-python3,ca-certificates,passwd,netbase,libstdc++6"
_AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"


def _output(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1_200, check=False)
    assert done.returncode == 0, done.stdout[-2_000:] + done.stderr[-2_000:]
    return done.stdout.strip()


class Docker(ExitStack):
    """Its end removes the containers."""

    def build(self, *arguments: str) -> None:
        _output("docker", "build", *arguments)

    def command(self, image: str, user: str | None, variables: dict[str, str], mounts: dict[Path, str]):
        """The command that runs the image's entry point. Without `user`, it has the image's own."""
        name = f"tidelog-test-{uuid4().hex}"
        self.callback(_output, "docker", "rm", "--force", name)
        options = [f"--name={name}", "--network=host", "--read-only", f"--tmpfs={TMP}", "--cap-drop=ALL"]
        options += [f"--env={key}={value}" for key, value in variables.items()]
        options += [f"--volume={source}:{target}" for source, target in mounts.items()]
        return ["docker", "run", *options, *([f"--user={user}"] if user else []), image]

    def send(self, container: subprocess.Popen, number: signal.Signals) -> None:
        """Signal process 1."""
        _output("docker", "kill", f"--signal={number.name}", container.args[2].removeprefix("--name="))


class Buildah(ExitStack):
    """The same without a registry of images. Debian 14 with its own Python stands in for the base image."""

    def __init__(self) -> None:
        super().__init__()
        if not packages.can_install():
            pytest.fail("This test needs a Docker engine, or root on Debian.")
        packages.install("buildah", "mmdebstrap", "bubblewrap")
        if f"localhost/{_BASE}" not in self._buildah("images", "--format={{.Name}}:{{.Tag}}"):
            base = self._buildah("from", "scratch")
            root = self._buildah("mount", base)
            _output("mmdebstrap", "--variant=apt", f"--include={_BASE_PACKAGES}", "forky", root)
            self._buildah("copy", base, _AUTHORITIES, _AUTHORITIES)  # pip trusts what the host trusts
            path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
            self._buildah("config", "--env", path, "--env", f"PIP_CERT={_AUTHORITIES}", base)
            self._buildah("commit", "--rm", "--format=docker", base, _BASE)
        self.callback(self._buildah, "rmi", "--prune")

    def _buildah(self, *arguments: str) -> str:
        folder = packages.CACHE / "images"
        storage = (f"--root={folder}/root", f"--runroot={folder}/run", "--storage-driver=vfs")
        return _output("buildah", *storage, *arguments)

    def build(self, *arguments: str) -> None:
        self._buildah("build", "--isolation=chroot", "--pull-never", "--format=docker", *arguments)

    def command(self, image: str, user: str | None, variables: dict[str, str], mounts: dict[Path, str]):
        config = json.loads(self._buildah("inspect", "--type=image", image))["Docker"]["config"]
        container = self._buildah("from", "--pull-never", image)
        self.callback(self._buildah, "rm", container)
        command = ["bwrap", "--ro-bind", self._buildah("mount", container), "/"]
        command += f"--proc /proc --dev /dev --perms 1777 --tmpfs {TMP} --unshare-pid --as-pid-1".split()
        command += ["--cap-add", "ALL", "--clearenv", "--chdir", config["WorkingDir"]]
        for key, value in (dict(each.split("=", 1) for each in config["Env"]) | variables).items():
            command += ["--setenv", key, value]
        for source, target in mounts.items():
            command += ["--bind", str(source), target]
        command += ["setpriv", f"--reuid={user or config['User']}", "--regid=10001", "--clear-groups"]
        return [*command, "--no-new-privs", "--inh-caps=-all", "--bounding-set=-all", *config["Entrypoint"]]

    def send(self, container: subprocess.Popen, number: signal.Signals) -> None:
        for pid in Path(f"/proc/{container.pid}/task/{container.pid}/children").read_bytes().split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), number)
