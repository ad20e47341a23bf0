"""Which programs are available, and installing packages (as root on Debian or Ubuntu)."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

CACHE = Path(__file__).parents[2] / ".cache"
APT_LOCKS = ("/var/lib/dpkg/lock-frontend", "/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock")
_APT_SECONDS = 600
_APT_ATTEMPTS = 3


class CommandFailed(Exception):
    """A program failed or timed out. The message has the end of its output."""


def has_docker() -> bool:
    """Whether Docker is available."""
    if shutil.which("docker") is None:
        return False
    return subprocess.run(["docker", "info"], capture_output=True, timeout=10, check=False).returncode == 0


def can_install() -> bool:
    """Whether `install` can be used."""
    return os.geteuid() == 0 and shutil.which("apt-get") is not None


@contextmanager
def alone(subject: str) -> Iterator[None]:
    """Wait until no other process of the tests installs the same."""
    with (Path(tempfile.gettempdir()) / f"tidelog-{subject}-{os.geteuid()}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _is_locked(path: str) -> bool:
    try:
        with Path(path).open("r+") as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False


def _wait_for_apt() -> None:
    """Wait while another program uses apt. Its own option for that covers only the first of its locks."""
    deadline = time.monotonic() + _APT_SECONDS
    if held := [path for path in APT_LOCKS if _is_locked(path)]:
        sys.stderr.write(f"Waiting for another program that uses apt: it has locked {held[0]}.\n")
    while held := [path for path in APT_LOCKS if _is_locked(path)]:
        if time.monotonic() > deadline:
            raise CommandFailed(f"Another program has locked {held[0]} for {_APT_SECONDS} s.")
        time.sleep(0.1)


def _apt(*arguments: str, folder: Path | None = None) -> None:
    """Update the lists and run apt-get. Retries, since another program may take a lock after the wait."""
    with alone("apt"):
        for attempt in range(1, _APT_ATTEMPTS + 1):
            _wait_for_apt()
            try:
                run(["apt-get", "update", "-qq"], _APT_SECONDS)
                _wait_for_apt()
                run(["apt-get", *arguments], _APT_SECONDS, folder)
                break
            except CommandFailed:
                if attempt == _APT_ATTEMPTS:
                    raise


def install(*packages: str) -> None:
    """Install packages with apt. Raises `CommandFailed`."""
    _apt("install", *packages, "-y", "-qq", "--no-install-recommends")


def find_program(name: str) -> str | None:
    """The path of a program, whose Debian package has the same name and is installed if possible.

    None if it is missing. Raises `CommandFailed` if the installation failed.
    """
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin"])
    found = shutil.which(name, path=path)
    if found is None and can_install():
        install(name)
        found = shutil.which(name, path=path)
    return found


def find_chromium() -> str | None:
    """The same for a Chromium by any of its names, or the browser in `TIDELOG_TEST_BROWSER`."""
    found = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    return os.environ.get("TIDELOG_TEST_BROWSER") or found or find_program("chromium")


def find_promtool() -> str | None:
    """The same for promtool. It is taken out of the package of Prometheus, which would start a service."""
    found = shutil.which("promtool") or shutil.which("promtool", path=CACHE)
    if found is None and can_install():
        CACHE.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as name:
            folder = Path(name)
            _apt("download", "prometheus", "-qq", folder=folder)
            run(
                ["sh", "-c", "dpkg-deb --fsys-tarfile *.deb | tar -x ./usr/bin/promtool"],
                _APT_SECONDS,
                folder,
            )
            found = str((folder / "usr/bin/promtool").rename(CACHE / "promtool"))
    return found


def find_compose() -> list[str] | None:
    """The command of Docker Compose, which needs no engine to read files. Debian's is too old for ours."""
    plugin = ["docker", "compose"]
    with suppress(OSError, CommandFailed):
        run([*plugin, "version"], 60)
        return plugin
    found = _from_conda_forge("docker-compose", "docker-compose")
    return None if found is None else [found]


def find_kubectl() -> str | None:
    """The path of kubectl, with Kustomize in it. Debian's is too old for our base."""
    return shutil.which("kubectl") or _from_conda_forge("kubectl", "kubernetes-client")


def _from_conda_forge(program: str, package: str) -> str | None:
    folder = CACHE / package
    with alone(package):
        if not shutil.which(program, path=folder / "bin") and shutil.which("micromamba"):
            run(["micromamba", "create", "-y", "-p", str(folder), "-c", "conda-forge", package], _APT_SECONDS)
    return shutil.which(program, path=folder / "bin")


def run(command: list[str], seconds: float, folder: Path | None = None) -> None:
    """Run a program to its end. Raises `CommandFailed`."""
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    try:
        subprocess.run(
            command,
            check=True,
            timeout=seconds,
            env=environment,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
        )
    except subprocess.TimeoutExpired as error:
        raise CommandFailed(f"{command[0]} did not end within {seconds:.0f} s.") from error
    except subprocess.CalledProcessError as error:
        output = (error.stderr or error.stdout).decode(errors="replace").strip()[-2_000:]
        raise CommandFailed(f"{' '.join(command[:3])} failed: {output}") from error
