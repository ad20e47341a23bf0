"""Generates the synchronous client, `tidelog/client/sync.py`, from the methods of `Client`.

If a method returns an object that has async methods itself, a protocol describes its synchronous form.
"""

from __future__ import annotations

import ast
import builtins
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TypeAlias

CLIENT: Final = Path(__file__).parents[1] / "services" / "tidelog" / "client"
FILE: Final = CLIENT / "sync.py"
_HEADER: Final = '''"""Generated from `Client`. After a change of its methods, run `make schemas`."""
# mypy: disable-error-code="no-any-return"
from __future__ import annotations
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Protocol
from tidelog.client.blocking import BlockingClient
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT
'''
_SYNC_CLIENT: Final = '''class SyncClient(BlockingClient):
    """A client for code without an event loop. It has the methods of `Client`, without `await`.

    Any number of threads or greenlets can share it. It connects at the first call, and closes when the
    process ends. Processes that are forked open their own connections. Callbacks run on another thread.
    Each call may also raise `ClientBlocked`.
    """
'''
_SYNC: Final = {
    "AsyncIterable": "Iterable",
    "AsyncIterator": "Iterator",
    "AbstractAsyncContextManager": "AbstractContextManager",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
}
_Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef


class _Module:
    """The classes of a module, and where its names come from."""

    def __init__(self, file: Path) -> None:
        tree = ast.parse(file.read_text(encoding="utf-8"))
        self.classes = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}
        self._own = ".".join(file.relative_to(CLIENT.parents[1]).with_suffix("").parts)
        self._imported = {
            alias.name: node.module
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }

    def import_of(self, name: str) -> str:
        return f"from {self._imported.get(name, self._own)} import {name}"


class _ToSync(ast.NodeTransformer):
    """Replaces async types in annotations, and collects the names that it meets."""

    def __init__(self, async_classes: set[str]) -> None:
        self._async_classes = async_classes
        self.names: dict[str, None] = {}

    def visit_Name(self, node: ast.Name) -> ast.Name:
        self.names[node.id] = None
        sync = f"Sync{node.id}" if node.id in self._async_classes else _SYNC.get(node.id, node.id)
        return ast.Name(sync, node.ctx)


def generate() -> str:
    """The text of the module."""
    modules = [_Module(file) for file in sorted(CLIENT.rglob("*.py")) if file != FILE]
    homes = {name: module for module in modules for name in module.classes}

    def lineage(name: str) -> list[str]:
        """A class and its bases, in the order of their methods."""
        bases = [ast.unparse(base) for base in homes[name].classes[name].bases]
        return [name, *(each for base in bases if base in homes for each in lineage(base))]

    async_classes = {
        name
        for name in homes
        for each in lineage(name)
        if any(isinstance(method, ast.AsyncFunctionDef) for method in _methods(homes[each].classes[each]))
    }
    imports: set[str] = set()
    classes = ""
    found = ["Client"]
    for name in found:  # it grows
        members: list[str] = []
        for each in dict.fromkeys(lineage(name)):
            cls, to_sync = homes[each].classes[each], _ToSync(async_classes)
            methods = [_signature(method, to_sync) for method in _methods(cls)]
            if name == "Client":
                members += [ast.unparse(_implemented(method)) for method in methods]
            else:
                members += [*_attributes(cls, to_sync), *map(ast.unparse, methods)]
            found += [used for used in to_sync.names if used in async_classes and used not in found]
            others = to_sync.names.keys() - async_classes - _SYNC.keys() - vars(builtins).keys()
            imports |= {homes[each].import_of(used) for used in others}
        protocol = f'class Sync{name}(Protocol):\n    """`{name}` without `await`."""\n'
        body = "\n".join(members).replace("\n", "\n    ")
        classes += f"{_SYNC_CLIENT if name == 'Client' else protocol}    {body}\n"
    return _formatted(_HEADER + "\n".join(sorted(imports)) + "\n" + classes)


def _methods(cls: ast.ClassDef) -> Iterator[_Function]:
    """The public methods and properties that an instance has."""
    for node in cls.body:
        if not isinstance(node, _Function) or "classmethod" in _decorators(node):
            continue
        if node.name in _SYNC or not node.name.startswith("_"):
            yield node


def _attributes(cls: ast.ClassDef, to_sync: _ToSync) -> list[str]:
    """The public attributes that `__init__` sets to one of its arguments."""
    found: list[str] = []
    for node in cls.body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            hints = {
                argument.arg: argument.annotation for argument in [*node.args.args, *node.args.kwonlyargs]
            }
            for statement in node.body:
                match statement:
                    case ast.Assign([ast.Attribute(ast.Name("self"), name)], ast.Name(argument)):
                        hint = hints.get(argument)
                        if hint is not None and not name.startswith("_"):
                            found.append(f"{name}: {ast.unparse(to_sync.visit(hint))}")
    return found


def _decorators(method: _Function) -> set[str]:
    return {ast.unparse(decorator) for decorator in method.decorator_list}


def _signature(method: _Function, to_sync: _ToSync) -> ast.FunctionDef:
    """The synchronous signature of a method, with its docstring."""
    returns = method.returns
    if "asynccontextmanager" in _decorators(method) and isinstance(returns, ast.Subscript):
        returns = ast.Subscript(ast.Name("AbstractContextManager"), returns.slice)
    docstring = ast.get_docstring(method)
    return ast.FunctionDef(
        name=_SYNC.get(method.name, method.name),
        args=to_sync.visit(method.args),
        body=[ast.Expr(ast.Constant(docstring or ...))],
        decorator_list=[ast.Name("property")] if "property" in _decorators(method) else [],
        returns=None if returns is None else to_sync.visit(returns),
        lineno=0,
    )


def _implemented(method: ast.FunctionDef) -> ast.FunctionDef:
    """Add the call of the async client. Arguments are passed by name, so that `timeout` can be found."""
    given = method.args
    if "property" in _decorators(method):
        call = f"self._client(DEFAULT_TIMEOUT).{method.name}"
    else:
        named = [*given.args, *given.kwonlyargs]
        positional = [*given.posonlyargs, *(given.args if given.vararg else ())]
        arguments = [each.arg for each in positional if each.arg != "self"]
        arguments += [f"*{given.vararg.arg}"] if given.vararg else []
        arguments += [
            f"{each.arg}={each.arg}" for each in named if each not in positional and each.arg != "self"
        ]
        arguments += [f"**{given.kwarg.arg}"] if given.kwarg else []
        call = f"self._call({', '.join([f'Client.{method.name}', *arguments])})"
    has_result = method.returns is None or ast.unparse(method.returns) != "None"
    method.body += ast.parse(f"return {call}" if has_result else call).body
    return method


def _formatted(source: str) -> str:
    for arguments in (["check", "--quiet", "--fix-only", "--select", "F401,I,PYI016"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--stdin-filename", str(FILE), "-"]
        done = subprocess.run(command, input=source, capture_output=True, text=True, check=True)  # noqa: S603
        source = done.stdout
    return source


if __name__ == "__main__":
    FILE.write_text(generate(), encoding="utf-8")
