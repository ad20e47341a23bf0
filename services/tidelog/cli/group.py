"""What all commands share: `--env-file`, and the look of flags and arguments in the help."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import typer
from typer.core import TyperArgument, TyperGroup

_ENV_FILE: Final = "--env-file"


def _load_env_files(paths: list[Path] | None) -> None:
    """Add the files' variables to the environment, where the application and child processes see them too."""
    if not paths:
        return
    from tidelog.cli.env_files import read_env_files

    os.environ.update(read_env_files(paths, os.environ))


EnvFileOption: TypeAlias = Annotated[
    list[Path] | None,
    typer.Option(
        _ENV_FILE,
        metavar="FILE",
        callback=_load_env_files,
        help="Read environment variables from this file, such as .env. Variables that are set already win. "
        "Can be repeated, and may also follow the command.",
    ),
]


class RootGroup(TyperGroup):
    """The command `tidelog`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, with `--env-file` taken from wherever it is."""
        _hide_types_of_flags(self, ctx)
        own: list[str] = []
        others: list[str] = []
        rest = iter(args)
        for argument in rest:
            if argument == "--":
                others += [argument, *rest]
            elif argument == _ENV_FILE:
                path = next(rest, None)
                if path is None:
                    raise typer.BadParameter("it needs a file, such as .env", param_hint=_ENV_FILE)
                own += [argument, path]
            else:
                (own if argument.startswith(f"{_ENV_FILE}=") else others).append(argument)
        return super().parse_args(ctx, own + others)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """The command with this name, or None."""
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            for each in (command, *getattr(command, "commands", {}).values()):
                _hide_types_of_flags(each, ctx)
            defaults = (ctx.default_map or {}).get(cmd_name, ())  # `manage.py tidelog` supplies defaults
            for parameter in command.params:
                if isinstance(parameter, TyperArgument) and parameter.name in defaults:
                    parameter.required = parameter.show_default = False
        return command


def _hide_types_of_flags(command: Any, ctx: Any) -> None:
    """Typer shows a flag as `--json <bool>`, as if it took a value."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
