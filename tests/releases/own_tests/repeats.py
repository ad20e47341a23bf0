"""Recognizes the tests that several releases have in common, so that each runs only once.

A test's fingerprint covers its source text, and that of each helper, constant, fixture and import that it
names, directly or through others. It also covers whatever their modules do when they are imported. A test
that may read other files of its release has no fingerprint, and always runs. The exception is a conformance
case, which is recognized by its JSON.

The top `tests/conftest.py` does not count, because it only provides servers and keeps tests apart. Neither
do the helpers in `_PROVIDES`.
"""

from __future__ import annotations

import ast
import hashlib
import json
import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import NamedTuple

_READS_FILES = re.compile(
    r"__file__|rootpath|rootdir|\b(tests|bench|scripts)(\.\w|/| import)|[\"'](docs|deploy)[/\"']"
)
_REGISTERS_NOTHING = re.compile(r"(pytest\.fixture|dataclass|(async)?contextmanager|cache)\b(?!.*autouse)")
_PROVIDES = re.compile(
    r"tests/(providers/.*|cli/running\.py:(Process|wait_until|\w*SECONDS)|monitor/conftest\.py:[Ss]ite"
    r"|client/core_engine\.py:until)"
)
"""The helpers that only start servers and processes, or wait for them."""
_SLOW = "@pytest.mark.slow"
"""It only decides which stage of `.ci/run` runs a test."""
_ON_IMPORT, _EVERYTHING = "<on import>", "*"
_CASE = "tests/core/test_cases.py::test_case[{id}: {title}]"


class _Statement(NamedTuple):
    text: str
    words: tuple[str, ...] = ()
    imported: tuple[tuple[Path, str], ...] = ()
    reads_files: bool = False


def _imported(folder: Path, node: ast.Import | ast.ImportFrom, alias: ast.alias) -> _Statement:
    """The module of a helper is not part of the text, so that the helper may move."""
    path = [*(getattr(node, "module", None) or "").split("."), *alias.name.split(".")]
    bound = alias.asname or alias.name
    candidates = [(path, _EVERYTHING), (path[:-1], alias.name)]
    if not folder.joinpath(*path).is_dir():  # a whole package would bring its modules along
        candidates.append(([*path[:-1], "__init__"], alias.name))
    for module, name in candidates:
        if (file := Path(f"{folder.joinpath(*module)}.py")).exists():
            return _Statement(f"{alias.name} as {bound}", imported=((file, name), (file, _ON_IMPORT)))
    is_unresolved = bool(getattr(node, "level", 0)) or (folder / (path[0] or path[1])).exists()
    return _Statement(f"{'.'.join(path)} as {bound}", reads_files=is_unresolved)


def _defined_name(node: ast.stmt) -> str:
    """The name that a statement defines, or `_ON_IMPORT` if it can affect tests that do not name it."""
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            decorators = map(ast.unparse, node.decorator_list)
            is_inert = name.startswith("test_") or all(
                _REGISTERS_NOTHING.match(each) and "name=" not in each for each in decorators
            )
        case ast.Assign(targets=[ast.Name(id=name)]):
            called = [each.func for each in ast.walk(node) if isinstance(each, ast.Call)]
            # A constant only computes its value, unless it applies a decorator such as `app.job(…)`.
            is_inert = not called or (
                name.isupper() and not any(isinstance(each, ast.Call) for each in called)
            )
        case _:
            return _ON_IMPORT
    return name if is_inert and not name.startswith(("pytest", "setup_", "teardown_")) else _ON_IMPORT


@cache
def _statements(folder: Path, file: Path) -> dict[str, list[_Statement]]:
    """The top-level statements of a module, by the name that they define."""
    source = file.read_text(encoding="utf-8")
    lines, found = source.split("\n"), defaultdict(list)
    for node in ast.parse(source).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                statement = _imported(folder, node, alias)
                name = (alias.asname or alias.name).partition(".")[0]
                # An imported helper may be an automatic fixture.
                effects = tuple(each for each in statement.imported if each[1] == _ON_IMPORT)
                found[_ON_IMPORT].append(_Statement("", imported=effects))
                found[_ON_IMPORT if name in ("*", "annotations", "pytestmark") else name].append(statement)
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
            text = "\n".join(line for line in lines[first - 1 : node.end_lineno] if line != _SLOW)
            words = tuple(dict.fromkeys(re.findall(r"\w+", text)))
            found[_defined_name(node)].append(_Statement(text, words, (), bool(_READS_FILES.search(text))))
    return {**found, _EVERYTHING: [statement for each in found.values() for statement in each]}


def _fingerprint(folder: Path, scopes: list[Path], test: str) -> str | None:
    """`scopes` are the test's file and its `conftest.py` files, where any word may name a fixture."""
    definitions, seen = set(), set()
    pending = [*((scope, _ON_IMPORT) for scope in scopes), (scopes[0], test)]
    while pending:
        file, name = pending.pop()
        if (file, name) in seen or _PROVIDES.fullmatch(f"{file.relative_to(folder)}:{name}"):
            continue
        seen.add((file, name))
        statements = _statements(folder, file).get(name, ())
        definitions.add(tuple(statement.text for statement in statements if statement.text))
        for statement in statements:
            if statement.reads_files:
                return None
            pending += statement.imported
            for scope in dict.fromkeys((file, *scopes)) if statement.words else ():
                defined = _statements(folder, scope)
                pending += ((scope, word) for word in statement.words if word in defined)
    return hashlib.sha256(repr(sorted(filter(None, definitions))).encode()).hexdigest()


def fingerprints(folder: Path, files: list[str]) -> dict[str, str]:
    """The fingerprints of the test functions in some files of a release, by id without parameters."""
    found = {}
    for file in files:
        conftests = (folder / parent / "conftest.py" for parent in Path(file).parents[:-2])
        scopes = [folder / file, *filter(Path.exists, conftests)]
        for name in _statements(folder, folder / file):
            if name.startswith("test_") and (fingerprint := _fingerprint(folder, scopes, name)):
                found[f"{file}::{name}"] = fingerprint
    return found


def conformance_cases(folder: Path) -> dict[str, str]:
    """The fingerprints of a release's conformance cases, by the whole id of their tests."""
    cases = (case for file in folder.glob("tests/cases/*.json") for case in json.loads(file.read_bytes()))
    return {_CASE.format(**case).encode("unicode_escape").decode(): json.dumps(case) for case in cases}


class PassedTests:
    """The tests that have passed so far. `functions` has the fingerprints of a release."""

    def __init__(self) -> None:
        self._parameters: dict[str, set[str]] = defaultdict(set)

    def add(self, functions: dict[str, str], outcomes: dict[str, str]) -> None:
        for test, outcome in outcomes.items():
            function = test if test in functions else test.partition("[")[0]
            if outcome == "passed" and function in functions:
                self._parameters[functions[function]].add(test.removeprefix(function))

    def among(self, functions: dict[str, str]) -> list[str]:
        """The ids that the passed tests have in another release."""
        return [
            name + each for name, fingerprint in functions.items() for each in self._parameters[fingerprint]
        ]
