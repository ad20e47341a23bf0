"""Draws mutants: small changes inside functions, made by the operators of mutmut."""

import difflib
import random
from dataclasses import dataclass
from pathlib import Path

import libcst
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators


@dataclass(frozen=True)
class Mutant:
    path: Path
    function: str
    """The qualified name of the outermost function."""
    lines: range
    """From the start of the statement to the end of the change: Python does not trace every line."""
    source: str
    """The whole file after the change."""

    def diff(self) -> str:
        before, after = self.path.read_text().splitlines(), self.source.splitlines()
        _, _, position, *changes = difflib.unified_diff(before, after, n=0)
        line = position.split()[1].lstrip("-").split(",")[0]
        return "\n    ".join([f"{self.path}:{line}", *changes])


def draw(sources: list[Path], seed: int, count: int) -> tuple[list[Mutant], int]:
    """A uniform sample of the mutants of these files, and how many there are."""
    changes = []
    for path in sources:
        module = libcst.parse_module(path.read_text())
        changes += [(path, module, *change) for change in _changes(module)]
    mutants = []
    chosen = random.Random(seed).sample(changes, min(count, len(changes)))  # noqa: S311
    positions = {}
    for path, module, name, statement, old, new in chosen:
        if path not in positions:
            positions[path] = MetadataWrapper(module, unsafe_skip_copy=True).resolve(PositionProvider)
        lines = range(positions[path][statement].start.line, positions[path][old].end.line + 1)
        mutants.append(Mutant(path, name, lines, module.deep_replace(old, new).code))
    return mutants, len(changes)


def _changes(node, prefix=""):
    for child in node.body:
        if isinstance(child, libcst.ClassDef):
            yield from _changes(child.body, f"{prefix}{child.name.value}.")
        elif isinstance(child, libcst.FunctionDef):
            for change in _changes_below(child.body, child):
                yield prefix + child.name.value, *change


def _changes_below(node, statement):
    # Like mutmut, leave out annotations and the arguments of two calls, which only give type errors.
    if isinstance(node, libcst.Annotation | libcst.BaseParenthesizableWhitespace):
        return
    if isinstance(node, libcst.Call) and getattr(node.func, "value", None) in ("len", "isinstance"):
        return
    if isinstance(node, libcst.BaseStatement | libcst.MatchCase | libcst.ExceptHandler):
        statement = node
    for kind, _, operator in mutation_operators:
        if isinstance(node, kind):
            for new in operator(node):
                yield statement, node, new
    for child in node.children:
        yield from _changes_below(child, statement)
