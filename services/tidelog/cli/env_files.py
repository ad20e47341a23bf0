"""Reads the files of `--env-file`.

python-dotenv parses them. References are resolved here, because it resolves them for each file alone, lets
the file win over the environment, and treats an unknown name as an empty string. Messages never quote a
line, which may have a secret.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from typing import Final

import typer
from dotenv.parser import parse_stream
from dotenv.variables import Atom, Variable, parse_variables

from tidelog.cli.console import print_message
from tidelog.util.shell import expand_home
from tidelog_events.spellings import decode_text

_ASSIGNED: Final = re.compile(
    r"""(?m)^[ \t]*+(?:(?:(?i:export|set|env)|[a-z-]++)[ \t]++(?![=:]))*['"]?(\w[\w.-]*+)"""
)
"""The name that each line was meant to set, also after words such as `export`, `declare -x` or `-`."""
_SETTING: Final = re.compile(r"(?i:TIDELOG_)|PG[A-Z]++\Z|DJANGO_SETTINGS_MODULE\Z")
_OPTIONAL: Final = re.compile(r"(?i)TIDELOG_(?!(?:POSTGRES|LOG|OUTBOX|PREFIX)\Z)")
"""Matches the settings that may end up empty because they refer to an unset variable.

The four exceptions must not, because their defaults would select another installation.
"""
_USUAL_NAME: Final = re.compile(r"[A-Z_][A-Z0-9_]*")
"""Anything else between `${` and `}` may be a part of a password."""


@dataclass(frozen=True, slots=True)
class _Definition:
    number: int
    place: str
    name: str
    atoms: tuple[Atom, ...] | None
    """None for a name without `=`, which leaves the variable unset."""


def read_env_files(paths: Sequence[Path], environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that the files add to an environment. The last definition wins.

    Raises:
        typer.BadParameter: a file cannot be read, or a mistake in it would change a setting of Tidelog.
    """
    broken: dict[str, str] = {}
    lines = [line for path in paths for line in _parse(path, broken)]
    definitions = [_Definition(number, *line) for number, line in enumerate(lines)]
    resolver = _Resolver([each for each in definitions if not environment.get(each.name)], environment)
    _report_broken_lines(broken, resolver, environment)
    variables: dict[str, str] = {}
    for name, (*_, last) in resolver.by_name.items():
        value, unknown = resolver.resolve(last)
        if value is None:
            continue
        if unknown is not None:
            _report_unknown_reference(name, value, unknown)
        variables[name] = value
    return variables


def _report_broken_lines(
    broken: Mapping[str, str], resolver: _Resolver, environment: Mapping[str, str]
) -> None:
    """Raise if a line was meant to set a setting, or a variable that a setting uses. Otherwise warn."""
    settings = [name for name in resolver.by_name if _SETTING.match(name)]
    for place, text in broken.items():
        for name in _ASSIGNED.findall(text):  # an open quote may have swallowed the next lines
            is_ours = _SETTING.match(name) or any(resolver.depends(each, on=name) for each in settings)
            if is_ours and not environment.get(name):
                raise typer.BadParameter(f"{place} is not NAME=value. Check its quotes.")
        print_message(f"tidelog: {place} is not NAME=value, and is ignored.", level=logging.WARNING)


def _report_unknown_reference(name: str, value: str, message: str) -> None:
    """Raise if a reference to an unset variable would give a setting a wrong value. Otherwise warn."""
    if _SETTING.match(name) and (value or not _OPTIONAL.match(name)):
        raise typer.BadParameter(message)
    # This is only a warning, because the application may expect the variable to be unset.
    print_message(f"tidelog: {message}", level=logging.WARNING)


def _parse(path: Path, broken: dict[str, str]) -> Iterator[tuple[str, str, tuple[Atom, ...] | None]]:
    """The place, name and value of each definition. Adds what cannot be parsed to `broken`, by its place."""
    try:
        text = decode_text(expand_home(path).read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise typer.BadParameter(f"cannot read {path}: {reason}") from None
    if "\0" in text:
        raise typer.BadParameter(f"cannot read {path}: it is not UTF-8")
    for name, value, (original, first), is_wrong in parse_stream(StringIO(text, newline=None)):
        line = original.lstrip()
        blank_lines = original.count("\n") - line.count("\n")
        place = f"{path}, line {first + blank_lines}"
        if is_wrong or (name is not None and ("=" in name or (value is None and ":" in name))):
            broken[place] = line
        elif name is not None:
            yield place, name, None if value is None else tuple(parse_variables(value))


class _Resolver:
    """Resolves each `${NAME}` to the final value of that variable in the process.

    A circular reference, as in `A=${A}:more`, gets the value that the earlier lines have set.
    """

    def __init__(self, definitions: list[_Definition], environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._resolved: dict[int, tuple[str | None, str | None]] = {}
        self._uses: defaultdict[str, set[str]] = defaultdict(set)
        self.by_name: dict[str, list[_Definition]] = {}
        for each in definitions:
            self.by_name.setdefault(each.name, []).append(each)
            self._uses[each.name] |= {atom.name for atom in each.atoms or () if isinstance(atom, Variable)}

    def resolve(self, definition: _Definition) -> tuple[str | None, str | None]:
        """The value of a definition, and a message if it refers to a variable that is not set."""
        if definition.atoms is None:
            return None, None
        if definition.number not in self._resolved:
            parts = [self._part(atom, definition) for atom in definition.atoms]
            unknown = next((message for _, message in parts if message is not None), None)
            self._resolved[definition.number] = "".join(text for text, _ in parts), unknown
        return self._resolved[definition.number]

    def _part(self, atom: Atom, within: _Definition) -> tuple[str, str | None]:
        if not isinstance(atom, Variable):
            return atom.resolve({}), None
        candidates = self.by_name.get(atom.name, [])
        if self.depends(atom.name, on=within.name):
            candidates = [each for each in candidates if each.number < within.number]
        value, unknown = self.resolve(candidates[-1]) if candidates else (None, None)
        if value is None:
            value = self._environment.get(atom.name)
        if not value and atom.default is not None:  # as in a shell, `:-` also replaces an empty value
            return atom.default, None
        if value is None and atom.name != within.name:
            name = atom.name if _USUAL_NAME.fullmatch(atom.name) else "…"
            unknown = f"{within.place}: ${{{name}}} is not set. Set it, or write ${{{name}:-}} for no value."
        return value or "", unknown

    def depends(self, name: str, *, on: str) -> bool:
        """Whether the variable `name` refers to `on`, directly or indirectly, or is `on` itself."""
        reached, new = set[str](), {name}
        while new:
            reached |= new
            new = {used for each in new for used in self._uses[each]} - reached
        return on in reached
