"""Points the imports of internal names in a release's tests to where this tree has them.

Imports of public names are never changed. An internal name has moved if exactly one module of this tree
defines it. Any other missing name becomes a `Gone`, and the tests that use it are left out.
"""

from __future__ import annotations

import ast
import warnings
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.releases.checkout import ROOT
from tests.releases.own_tests.plugin.moved_modules import with_current_paths

PACKAGES = ("events", "projections", "services")

_RENAMED = {"LEGAL_STEPS": "LEGAL_TRANSITIONS"}
"""Internal names that have changed, and that many tests of the public interface need."""
_GONE = "__import__('release_plugin').Gone()"


@cache
def _definitions() -> dict[str, list[str]]:
    """The modules of this tree that define each name."""
    modules = defaultdict(list, LEGAL_TRANSITIONS=["tests.fold"])  # each release gets a copy of that file
    for package in PACKAGES:
        for file in sorted((ROOT / package).rglob("*.py")):
            module = ".".join(file.relative_to(ROOT / package).with_suffix("").parts)
            for node in ast.parse(file.read_bytes()).body:
                targets = getattr(node, "targets", None) or [getattr(node, "target", node)]
                for target in targets:
                    if name := getattr(target, "name", None) or getattr(target, "id", None):
                        modules[name].append(module.removesuffix(".__init__"))
    return modules


@cache
def _exists(module: str, name: str) -> bool:
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            return hasattr(__import__(module, fromlist=[name]), name)
    except ImportError:
        return False


def _import(module: str, alias: ast.alias, public: set[str]) -> str:
    """A statement that binds one name of an import."""
    name, bound = alias.name, alias.asname or alias.name
    if f"{module}.{name}" not in public and not _exists(module, name):
        name = _RENAMED.get(name, name)
        homes = _definitions().get(name, [])
        if len(homes) != 1:
            return f"{bound} = {_GONE}"
        (module,) = homes
    return f"from {module} import {name} as {bound}"


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but several times as fast, because it leaves out expressions."""
    yield node
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, field, ()):
            yield from _statements(child)


def follow_moves(file: Path, public: set[str]) -> None:
    """Rewrite a file in place. Its lines keep their numbers."""
    text = with_current_paths(file.read_text(encoding="utf-8"))
    lines = text.split("\n")
    for node in _statements(ast.parse(text)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tidelog"):
            line = " " * node.col_offset + "; ".join(
                _import(node.module, each, public) for each in node.names
            )
            lines[node.lineno - 1 : node.end_lineno] = [line, *[""] * (node.end_lineno - node.lineno)]
    file.write_text("\n".join(lines), encoding="utf-8")
