"""Runs installers, among them apt (as root on Debian)."""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CACHE = Path(__file__).parents[2] / ".cache"
APT_LOCKS = ("/var/lib/dpkg/lock-frontend", "/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock")
INSTALL_SECONDS = 600
_APT_ATTEMPTS = 3


class CommandFailed(Exception):
    """A program failed or timed out. The message has the end of its output."""


def can_install() -> bool:
    """Whether `install` can be used."""
    return os.geteuid() == 0 and shutil.which("apt-get") is not None


@contextmanager
def alone(subject: str) -> Iterator[None]:
    """Wait until no other process of the tests installs the same."""
    CACHE.mkdir(exist_ok=True)
    with (CACHE / f"{subject}.lock").open("w") as lock:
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
    deadline = time.monotonic() + INSTALL_SECONDS
    if held := [path for path in APT_LOCKS if _is_locked(path)]:
        sys.stderr.write(f"Waiting for another program that uses apt: it has locked {held[0]}.\n")
    while held := [path for path in APT_LOCKS if _is_locked(path)]:
        if time.monotonic() > deadline:
            raise CommandFailed(f"Another program has locked {held[0]} for {INSTALL_SECONDS} s.")
        time.sleep(0.1)


def apt(*arguments: str, folder: Path | None = None) -> None:
    """Update the lists and run apt-get. Retries, since another program may take a lock after the wait."""
    if not can_install():
        raise CommandFailed("Install it yourself, or run this as root on Debian.")
    with alone("apt"):
        for attempt in range(1, _APT_ATTEMPTS + 1):
            _wait_for_apt()
            try:
                run(["apt-get", "update", "-qq"], INSTALL_SECONDS)
                _wait_for_apt()
                run(["apt-get", *arguments], INSTALL_SECONDS, folder)
                break
            except CommandFailed:
                if attempt == _APT_ATTEMPTS:
                    raise


def install(*packages: str) -> None:
    """Install packages with apt. Raises `CommandFailed`."""
    apt("install", *packages, "-y", "-qq", "--no-install-recommends")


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
        streams = (re.sub(rb"\x1b\[[\d;]*m", b"", each).strip() for each in (error.stderr, error.stdout))
        output = next(filter(None, streams), b"").decode(errors="replace")[-2_000:]
        raise CommandFailed(f"{' '.join(command[:3])} failed: {output}") from error
