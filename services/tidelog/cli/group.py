"""What all commands share: `--env-file`, repeated options, and the look of the help."""

import os
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

_ENV_FILE: Final = "--env-file"
_WITH_COMMAS: Final = ("--queues", "--weights", "--delays", "--only")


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

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """The name, the command and its arguments. Refuses a command that would lose an option."""
        if args[0] == "retry":  # its name in other job systems, from which Typer cannot guess ours
            ctx.fail(
                "No such command 'retry'. Use 'requeue' for a failed job, or 'rerun' for a copy of a job."
            )
        name, command, arguments = super().resolve_command(ctx, args)
        if command is not None:
            _check_repeats(command, arguments)
        return name, command, arguments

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


def _check_repeats(command: Any, arguments: list[str]) -> None:
    """Refuse an option that is repeated with another value, of which Typer would keep only the last."""
    options = {name: each for each in command.params if isinstance(each, TyperOption) for name in each.opts}
    given: dict[str, list[str]] = {}
    rest = iter(arguments)
    while (argument := next(rest, "--")) != "--":
        name, equals, value = argument.partition("=")
        if argument in getattr(command, "commands", ()):
            _check_repeats(command.commands[argument], list(rest))
        elif name in options and not options[name].is_flag:
            given.setdefault(name, []).append(value if equals else next(rest, ""))
    for name, values in given.items():
        if not options[name].multiple and len(set(values)) > 1:
            remedy = "Separate several values with commas." if name in _WITH_COMMAS else "Give it once."
            raise typer.BadParameter(
                f"it is repeated with another value, so nothing was done. {remedy}", param_hint=name
            )


def _hide_types_of_flags(command: Any, ctx: Any) -> None:
    """Typer shows a flag as `--json <bool>`, as if it took a value."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
