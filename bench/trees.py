"""Runs a program with the packages of this tree or of a commit, and with the same Python and libraries."""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import typer

ROOT = Path(__file__).parent.parent


@contextmanager
def tree_of(commit: str) -> Iterator[Path]:
    """A temporary folder with the files of a commit."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)  # noqa: S603, S607
    if archive.returncode:
        raise typer.BadParameter(archive.stderr.decode().strip())
    with TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)  # noqa: S607
        yield Path(folder)


def packages_of(tree: Path) -> str:
    """The `PYTHONPATH` with which a process runs the product of a tree."""
    return os.pathsep.join(str(tree / each) for each in ("services", "events", "projections"))


def run_in(tree: Path, source: str, wrapper: Sequence[str] = ()) -> str:
    """Run a program with the packages of a tree. Returns its standard error."""
    path = os.pathsep.join((str(tree), packages_of(tree)))
    variables = os.environ | {"PYTHONPATH": path, "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": ""}
    command = [*wrapper, sys.executable, "-c", source]
    done = subprocess.run(command, cwd=tree, env=variables, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        sys.exit(f"The program failed in {tree}:\n{done.stderr}")
    return done.stderr
