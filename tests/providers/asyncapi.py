"""AsyncAPI's own parser and JSON Schema, from npm."""

from pathlib import Path

from tests.providers.packages import CACHE, alone, run
from tests.providers.programs import program

PACKAGES = ("@asyncapi/parser@3.6.6", "@asyncapi/specs@6.11.1")


def find_asyncapi() -> Path:
    """The folder that has their `node_modules`. Raises `Missing` and `CommandFailed`."""
    folder = CACHE / "asyncapi"
    npm = program("npm")
    with alone("asyncapi"):
        stamp = folder / "installed"
        if not stamp.exists() or stamp.read_text() != str(PACKAGES):
            folder.mkdir(parents=True, exist_ok=True)
            places = ["--prefix", str(folder), "--cache", str(CACHE / "npm")]
            run([npm, "install", *places, "--ignore-scripts", "--no-audit", *PACKAGES], 300)
            stamp.write_text(str(PACKAGES))
    return folder
