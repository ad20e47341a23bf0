"""The reference of commands and options, from the command line's own definitions."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import typer.main
from scripts.docs_site.shared import Entry, in_code_font, shared_entries
from typer.core import TyperCommand, TyperGroup

from tidelog.cli.commands import app

_INTRODUCTION: Final = """\
# Commands and options

The output of `tidelog COMMAND --help`, except that the [shared options](#shared-options) are described once.
[The command line](../command-line.md) describes exit codes, JSON output, signals and the checks of `doctor`.
This page is generated.
"""
_SHARED: Final = """\
## Shared options

A command has those of these options that its section names.
"""


@dataclass(frozen=True, slots=True)
class _Help:
    """What `--help` shows for a command."""

    words: tuple[str, ...]
    description: str
    usage: str
    arguments: list[Entry]
    options: list[Entry]
    epilog: str


def commands_page() -> str:
    """Return usage, arguments and options of each command, and then the options that they share."""
    commands = list(_helps(typer.main.get_command(app), ("tidelog",)))
    shared = shared_entries(option for command in commands for option in command.options)
    sections = [part for command in commands for part in _section(command, shared)]
    return "\n".join([_INTRODUCTION, *sections, _SHARED, _list(shared)])


def _helps(command: object, words: tuple[str, ...]) -> Iterator[_Help]:
    """Yield the help of a command and of all commands below it, unless they are hidden."""
    if not isinstance(command, TyperCommand | TyperGroup):
        raise TypeError(f"`{' '.join(words)}` is not a command of Typer")
    if command.hidden:
        return
    context = typer.Context(command)
    entries: dict[str, list[Entry]] = {"argument": [], "option": []}
    for parameter in command.params:
        if (record := parameter.get_help_record(context)) is not None:
            label, text = record
            entry = Entry(parameter.opts[0], f"`{label}`: {text}" if text else f"`{label}`")
            entries[parameter.param_type_name].append(entry)
    yield _Help(
        words,
        description=command.help or "",
        usage=" ".join([*words, *command.collect_usage_pieces(context)]),
        arguments=entries["argument"],
        options=entries["option"],
        epilog=command.epilog or "",
    )
    if isinstance(command, TyperGroup):
        for name in command.list_commands(context):
            yield from _helps(command.get_command(context, name), (*words, name))


def _section(command: _Help, shared: Collection[Entry]) -> Iterator[str]:
    level = max(2, len(command.words))
    yield f"{'#' * level} `{' '.join(command.words)}`\n"
    yield f"{command.description}\n"
    yield f"```console\n$ {command.usage}\n```\n"
    if command.arguments:
        yield f"**Arguments**:\n\n{_list(command.arguments)}"
    if own := [option for option in command.options if option not in shared]:
        yield f"**Options**:\n\n{_list(own)}"
    if names := [option.name for option in command.options if option in shared]:
        yield f"[**Shared options**](#shared-options): {in_code_font(names)}.\n"
    if command.epilog:
        yield f"{command.epilog}\n"


def _list(entries: Sequence[Entry]) -> str:
    return "".join(f"* {entry.text}\n" for entry in entries)
