"""Runs the development tools that are installed beside this Python."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
BUILD_FILES = ("pyproject.toml", "README.md", "LICENSE", "docs/schemas", "events", "projections", "services")
"""All that a build of the wheel needs. The image is built from these."""


def run(tool: str, *arguments: str, folder: Path = ROOT) -> None:
    """Run a tool, which must succeed."""
    command = [str(Path(sys.executable).with_name(tool)), *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def build(target: str, source: Path, into: Path) -> Path:
    """Build a distribution with what is installed, without a network."""
    run("python", "-m", "hatchling", "build", "-t", target, "-d", str(into), folder=source)
    (built,) = into.iterdir()
    return built
