"""Installs a release from the git history, in a virtualenv of its own under `.cache/releases`."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
_EXTRAS = {"django", "embedded", "encryption", "faust", "fsspec", "jwt", "kafka", "mcp", "otel", "webhook"}


def extract(commit: str, folder: Path, *, without: tuple[str, ...] = ()) -> None:
    """Write the files of a commit into a new folder. Ends the program if the history lacks the commit."""
    command = ["git", "archive", commit, ".", *(f":(exclude){path}" for path in without)]
    if shutil.which("git") is None:
        raise SystemExit(
            "Releases are read from the git history. "
            "Install git, and in a shallow clone run `git fetch --unshallow`."
        )
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise SystemExit(
            f"The release at commit {commit} cannot be read from the git history. In a shallow clone, run "
            "`git fetch --unshallow`. A copy without `.git` has no history, so use a clone. "
            f"Git said: {archive.stderr.decode().strip()}"
        )
    folder.mkdir(parents=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)


def install(commit: str) -> Path:
    """Return a folder with the `source` of a commit and its `venv`. Installs them the first time."""
    folder = ROOT / ".cache" / "releases" / commit
    source, venv, ready = folder / "source", folder / "venv", folder / "ready"
    if ready.exists():
        return folder
    shutil.rmtree(folder, ignore_errors=True)
    extract(commit, source)
    project = tomllib.loads((source / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = ",".join(sorted(_EXTRAS.intersection(project["optional-dependencies"])))
    pins = source / "requirements-dev.txt"
    if not pins.exists():  # 0.1.0, which bounds aiokafka itself
        pins.write_text(re.sub(r"(?m)^aiokafka==.*", "", (ROOT / pins.name).read_text()))
    uv = [sys.executable, "-m", "uv", "--quiet"]
    subprocess.run([*uv, "venv", "--python", sys.executable, venv], check=True)
    packages = [
        f"{source}[{extras}]",
        "hypothesis",
        "jsonschema",
        "pytest",
        "pytest-asyncio",
        "pytest-timeout",
    ]
    subprocess.run([*uv, "pip", "install", "--python", venv, "--constraint", pins, *packages], check=True)
    ready.touch()
    return folder
