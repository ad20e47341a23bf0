"""Runs mypy and pyright on a folder of programs as their user would, without this project's configuration."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Complaint:
    """An error that a checker reports. `file` is relative to the folder, and `line` counts from 1."""

    file: Path
    line: int
    rule: str
    message: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.message} [{self.rule}]"


def mypy(folder: Path, *, strict: bool) -> list[Complaint]:
    """In strict mode, a `# type: ignore` without its error is an error."""
    mode = "--strict" if strict else "--check-untyped-defs"
    printed = _run(folder, "mypy", "--config-file=", "--output=json", mode, ".")
    return [
        Complaint(Path(each["file"]), each["line"], each["code"], each["message"])
        for each in map(json.loads, printed.strip().splitlines())
        if each["severity"] == "error"
    ]


def pyright(folder: Path, *, strict: bool) -> list[Complaint]:
    """In strict mode, a `# type: ignore` without its error is an error."""
    configuration = {"typeCheckingMode": "standard"}
    if strict:
        configuration = {"typeCheckingMode": "strict", "reportUnnecessaryTypeIgnoreComment": "error"}
    (folder / "pyrightconfig.json").write_text(json.dumps(configuration), encoding="utf-8")
    # Without `--outputjson`, the package asks PyPI for its latest version.
    report = json.loads(_run(folder, "pyright", "--outputjson", "--pythonpath", sys.executable))
    assert report["summary"]["filesAnalyzed"] == len(list(folder.rglob("*.py")))
    return [
        Complaint(
            Path(each["file"]).relative_to(folder),
            each["range"]["start"]["line"] + 1,
            each.get("rule", "syntax"),
            each["message"],
        )
        for each in report["generalDiagnostics"]
        if each["severity"] == "error"
    ]


Checker: TypeAlias = Callable[..., list[Complaint]]


def _run(folder: Path, *command: str) -> str:
    # These variables would make the package download another pyright or Node.js than the installed ones.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYRIGHT_PYTHON_")}
    done = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=folder,
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )
    has_reported = done.returncode == 1 and done.stdout.strip()
    assert done.returncode == 0 or has_reported, done.stdout + done.stderr
    return done.stdout
