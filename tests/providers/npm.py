"""Packages from npm: AsyncAPI's own parser and JSON Schema, and what a program in TypeScript needs."""

from pathlib import Path

from tests.providers.packages import CACHE, alone, run
from tests.providers.programs import program

PACKAGES = {
    "asyncapi": ("@asyncapi/parser@3.6.6", "@asyncapi/specs@6.11.1"),
    "typescript": (
        "@types/node@26.6.13",
        "json-schema-to-typescript@18.2.0",
        "kafkajs@2.2.4",
        "quicktype@26.0.0",
        "typescript@7.1.2",
    ),
}


def find_packages(name: str) -> Path:
    """The folder with the `node_modules` of an entry of `PACKAGES`. Raises `Missing` and `CommandFailed`."""
    folder, packages = CACHE / name, PACKAGES[name]
    npm = program("npm")
    with alone(name):
        stamp = folder / "installed"
        if not stamp.exists() or stamp.read_text() != str(packages):
            folder.mkdir(parents=True, exist_ok=True)
            places = ["--prefix", str(folder), "--cache", str(CACHE / "npm")]
            run([npm, "install", *places, "--ignore-scripts", "--no-audit", *packages], 300)
            stamp.write_text(str(packages))
    return folder
