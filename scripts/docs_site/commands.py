"""The reference of commands and options, from the command line's own definitions."""

from __future__ import annotations

import re

import typer.main
from typer.cli import get_docs_for_click

from tidelog.cli.commands import app

_HELP_OPTION = re.compile(r"^\* `(?:-h, )?--help`: .*\n", re.MULTILINE)
_SHORT_LIST = re.compile(r"^\*\*Commands\*\*:\n\n(?:\* .*\n)+\n?", re.MULTILINE)
_EMPTY_OPTIONS = re.compile(r"^\*\*Options\*\*:\n\n(?=\n|#|\Z)", re.MULTILINE)

_INTRODUCTION = """\
# Commands and options

The output of `tidelog COMMAND --help`. [The command line](../command-line.md) describes exit codes, JSON
output, signals and the checks of `doctor`. This page is generated.

"""


def commands_page() -> str:
    """Return usage, arguments and options of each command."""
    group = typer.main.get_command(app)
    commands = getattr(group, "commands", {})
    for name in [name for name, command in commands.items() if command.hidden]:
        del commands[name]
    text = get_docs_for_click(obj=group, ctx=typer.Context(group), name="tidelog")
    for pattern in (_HELP_OPTION, _SHORT_LIST, _EMPTY_OPTIONS):
        text = pattern.sub("", text)
    return _INTRODUCTION + text.replace("# `tidelog`\n", "## `tidelog`\n", 1)
