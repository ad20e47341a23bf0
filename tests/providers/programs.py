"""Finds the programs that some tests need. Only `make programs` installs them."""

import os
import shutil
from contextlib import suppress
from functools import cache

from tests.providers.packages import CACHE, CommandFailed, run

BIN = CACHE / "bin"
"""For programs that `make programs` puts into the checkout."""

# The providers stop their containers. Ryuk would need a second image, and a socket that stays open.
os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")


class Missing(Exception):
    """This machine lacks something. The message says what to install.

    A test that raises this is skipped, except in CI.
    """


def find_program(*names: str) -> str | None:
    """The path of a program with one of these names."""
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", str(BIN)])
    return next(filter(None, (shutil.which(name, path=path) for name in names)), None)


def program(*names: str) -> str:
    """The same, but raises `Missing`."""
    if found := find_program(*names):
        return found
    raise Missing(f"Install {names[0]}. As root on Debian, `make programs` does that.")


def chromium() -> str:
    """The browser in `TIDELOG_TEST_BROWSER`, or a Chromium. Raises `Missing`.

    The headless shell renders the same pages without a browser's windows, in half of the CPU time.
    """
    preferred = os.environ.get("TIDELOG_TEST_BROWSER") or find_program("chromium-headless-shell")
    return preferred or program("chromium", "chromium-browser", "google-chrome")


def docker_compose() -> list[str]:
    """The command of Docker Compose, which needs no engine to read files. Raises `Missing`."""
    return ["docker", "compose"] if _succeeds("docker", "compose", "version") else [program("docker-compose")]


def unshare() -> list[str]:
    """The command that runs another one as process 1, as a container does. Raises `Missing`."""
    command = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]), "--pid", "--fork"]
    if not _succeeds(*command, "true"):
        raise Missing(f"Allow this user to create namespaces, so that `{' '.join(command)} true` works.")
    return command


@cache
def has_docker() -> bool:
    """Whether this user can reach a Docker engine."""
    return _succeeds("docker", "info")


def _succeeds(*command: str) -> bool:
    with suppress(OSError, CommandFailed):
        run(list(command), 60)
        return True
    return False
