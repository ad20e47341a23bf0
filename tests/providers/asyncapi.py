"""AsyncAPI's own parser and JSON Schema, from npm."""

from __future__ import annotations

from pathlib import Path

from tests.providers.packages import CACHE, alone, find_program, run

PACKAGES = ("@asyncapi/parser@3.6.6", "@asyncapi/specs@6.11.1")


def find_asyncapi() -> Path | None:
    """The folder that has their `node_modules`. None without npm. Raises `CommandFailed`."""
    folder = CACHE / "asyncapi"
    npm = find_program("npm")
    if npm is None:
        return None
    with alone("asyncapi"):
        stamp = folder / "installed"
        if not stamp.exists() or stamp.read_text() != str(PACKAGES):
            folder.mkdir(parents=True, exist_ok=True)
            run([npm, "install", "--prefix", str(folder), "--ignore-scripts", "--no-audit", *PACKAGES], 300)
            stamp.write_text(str(PACKAGES))
    return folder
