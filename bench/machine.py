"""Describes the machine and the software, so that results can be compared."""

import os
import platform
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

_ROOT = Path(__file__).parents[1]
_PACKAGES = ("tidelog", "msgspec", "orjson", "pydantic", "aiokafka")


@dataclass(frozen=True, slots=True)
class Machine:
    """The machine and the software.

    Attributes:
        cores: those that this process may use.
        load: the load averages before the first measure.
        revision: the git commit, with `+changes` if files have changed since. None outside a checkout.
    """

    cpu: str
    cores: int
    memory_mib: int | None
    kernel: str
    python: str
    packages: Mapping[str, str]
    load: tuple[float, float, float]
    revision: str | None


def this_machine() -> Machine:
    """Describe the machine."""
    memory = _read_proc("/proc/meminfo", "MemTotal")
    return Machine(
        cpu=_read_proc("/proc/cpuinfo", "model name") or platform.machine(),
        cores=len(os.sched_getaffinity(0)),
        memory_mib=None if memory is None else int(memory.split()[0]) // 1024,
        kernel=f"{platform.system()} {platform.release()}",
        python=f"{platform.python_implementation()} {platform.python_version()}",
        packages=_versions(),
        load=os.getloadavg(),
        revision=_revision(),
    )


def _read_proc(path: str, name: str) -> str | None:
    """Read a value from a file of `name: value` lines."""
    try:
        lines = Path(path).read_text().splitlines()
    except OSError:
        return None
    pairs = (line.partition(":") for line in lines)
    return next((value.strip() for key, _, value in pairs if key.strip() == name), None)


def _versions() -> dict[str, str]:
    found: dict[str, str] = {}
    for package in _PACKAGES:
        try:
            found[package] = version(package)
        except PackageNotFoundError:
            continue
    return found


def _revision() -> str | None:
    commit = _git("rev-parse", "--short=12", "HEAD")
    return f"{commit}+changes" if commit and _git("status", "--porcelain") else commit


def _git(*arguments: str) -> str | None:
    try:
        result = subprocess.run(  # noqa: S603  the arguments are those above
            ["git", *arguments],  # noqa: S607
            cwd=_ROOT,
            capture_output=True,
            text=True,
            timeout=10,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return None
    return result.stdout.strip()
