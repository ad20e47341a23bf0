"""Reads the files of `--env-file` (docs/command-line.md#environment-files).

python-dotenv parses the lines and expands their references, from top to bottom. It never raises, so this
module refuses what would give a setting a value that its author did not mean. Messages quote no part of a
value, not even the name in a reference, because that may be a piece of a password.
"""

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import StringIO
from os.path import expanduser
from pathlib import Path
from typing import Final

import typer
from dotenv.parser import parse_stream
from dotenv.variables import Atom, Variable, parse_variables

from tidelog.cli.console import print_message
from tidelog_events.spellings import NotUtf8, decode_text

_NAME: Final = re.compile(r"[\w.-]+")
_SETTING: Final = re.compile(r"(?i:TIDELOG_)|PG[A-Z]++\Z|DJANGO_SETTINGS_MODULE\Z")
_SHELL_SYNTAX: Final = re.compile(r"\$[A-Za-z_{(]")
"""The start of something that a shell would expand."""

_UNSET: Final = "refers to a variable that is not set. Set it further up, or write ${NAME:-} for no value"
_SET_LATER: Final = "refers to a variable that a later line sets. Move it below that line"
_EMPTY: Final = (
    "has a default for a variable that is set but empty, so the default does not apply. Unset that variable, "
    "or give it a value"
)
_QUOTED: Final = (
    "has ${…} in single quotes, which python-dotenv expands and a shell does not. Put a reference in double "
    "quotes. If the ${ belongs to the value, write it as ${:-$}{"
)
_UNEXPANDED: Final = (
    "has a $ that is not expanded. Write a variable as ${NAME} or ${NAME:-default}. If the $ belongs to the "
    "value, as in a password or the name of an existing folder, put the value in single quotes"
)


@dataclass(frozen=True, slots=True)
class _Line:
    """An assignment. `atoms` are the literal pieces and the references of its value.

    They are None for a name without `=`, which leaves the variable unset.
    """

    place: str
    name: str
    atoms: list[Atom] | None
    is_single_quoted: bool


def read_env_files(paths: Sequence[Path], environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that the files add to an environment. The last definition wins.

    Raises:
        typer.BadParameter: a file cannot be read, a line is broken, or a setting would get a wrong value.
    """
    lines = [line for path in paths for line in _parse(path) if not environment.get(line.name)]
    final: dict[str, str | None] = dict(environment)
    for line in lines:
        final[line.name] = _expand(line, final)

    known: dict[str, str | None] = dict(environment)
    mistakes: dict[str, list[tuple[_Line, str]]] = {}  # also those of the variables that each one uses
    for line in lines:
        found = [(line, mistake) for mistake in _mistakes(line, known, final)]
        used = [atom.name for atom in line.atoms or () if isinstance(atom, Variable)]
        mistakes[line.name] = found + [each for name in used for each in mistakes.get(name, ())]
        known[line.name] = _expand(line, known)

    _report(mistakes)
    return {line.name: value for line in lines if (value := final[line.name]) is not None}


def _parse(path: Path) -> Iterator[_Line]:
    try:
        text = decode_text(Path(expanduser(path)).read_bytes())
    except OSError as error:
        raise typer.BadParameter(f"cannot read {path}: {error.strerror}") from None
    except NotUtf8 as error:
        raise typer.BadParameter(f"{path} is {error}.") from None
    for name, value, (original, first), is_broken in parse_stream(StringIO(text, newline=None)):
        blank_lines = original.count("\n") - original.lstrip().count("\n")
        place = f"{path}, line {first + blank_lines}"
        if is_broken or (name is not None and not _NAME.fullmatch(name)):
            raise typer.BadParameter(f"{place} is not NAME=value. Check its quotes, or remove it.")
        if name is not None:
            is_single_quoted = original.partition("=")[2].lstrip().startswith("'")
            atoms = None if value is None else list(parse_variables(value))
            if is_single_quoted and any(isinstance(atom, Variable) and atom.name for atom in atoms or ()):
                raise typer.BadParameter(f"{place} {_QUOTED}.")
            yield _Line(place, name, atoms, is_single_quoted)


def _expand(line: _Line, variables: Mapping[str, str | None]) -> str | None:
    return None if line.atoms is None else "".join(atom.resolve(variables) for atom in line.atoms)


def _mistakes(line: _Line, known: Mapping[str, str | None], final: Mapping[str, str | None]) -> Iterator[str]:
    """What is wrong with a line, given the variables above it and those after the last line."""
    for atom in line.atoms or ():
        # Without any variables, an atom resolves to its literal text or its default.
        if _SHELL_SYNTAX.search(atom.resolve({})) and not line.is_single_quoted:
            yield _UNEXPANDED
        if not isinstance(atom, Variable):
            continue
        if atom.name != line.name and atom.resolve(known) != atom.resolve(final):
            yield _SET_LATER
        elif known.get(atom.name) is None and atom.default is None:
            yield _UNSET
        elif atom.default and not atom.resolve(known):
            yield _EMPTY


def _report(mistakes: Mapping[str, list[tuple[_Line, str]]]) -> None:
    """Raise for a mistake that reaches a setting. Only the application can judge its own variables."""
    for name, found in mistakes.items():
        if found and _SETTING.match(name):
            line, mistake = found[0]
            raise typer.BadParameter(f"{name} cannot be used: {line.place} {mistake}.")
    warnings = [
        f"tidelog: {line.place} {mistake}."
        for found in mistakes.values()
        for line, mistake in found
        if mistake != _UNEXPANDED  # usually a part of a secret
    ]
    for warning in dict.fromkeys(warnings):
        print_message(warning, level=logging.WARNING)
