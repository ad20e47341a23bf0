"""Parses the commands that pages show, without running them."""

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import typer.core
import typer.main
from tests.docs.blocks import ROOT

from tidelog.cli.commands import app

_ASSIGNMENT = re.compile(r"[A-Z_]+=.*", re.DOTALL)
_ROOT_OPTIONS = {"--log-level": 2, "--version": 1, "--help": 1}
"""Options before the command, with their number of words."""
_TARGET = re.compile(r"^([a-z]+):", re.MULTILINE)


def words_of(line: str) -> list[str]:
    """Split a command into words, without its comment."""
    return shlex.split(line, comments=True)


def command_lines(source: str) -> Iterator[str]:
    """Return the commands of a listing, each on one line."""
    for line in source.replace("\\\n", " ").splitlines():
        if words_of(line):
            yield line


def environment_of(words: list[str]) -> tuple[dict[str, str], list[str]]:
    """Return the variables that a command or `export` sets, and the other words."""
    assigned: dict[str, str] = {}
    rest = words[1:] if words[0] == "export" else words
    while rest and _ASSIGNMENT.fullmatch(rest[0]):
        name, _, value = rest[0].partition("=")
        assigned[name] = value
        rest = rest[1:]
    return assigned, rest


def check_tidelog(arguments: list[str]) -> None:
    """Parse the arguments of `tidelog`.

    Raises:
        AssertionError: the command or an option does not exist, or a value is invalid.
    """
    command, rest = typer.main.get_command(app), list(arguments)
    if rest[0] in _ROOT_OPTIONS:
        rest = rest[_ROOT_OPTIONS[rest[0]] :]
    while rest and isinstance(command, typer.core.TyperGroup) and not rest[0].startswith("-"):
        assert rest[0] in command.commands, f"no such command: tidelog {shlex.join(arguments)}"
        command, rest = command.commands[rest[0]], rest[1:]
    try:
        command.make_context("tidelog", rest).close()
    except Exception as error:
        reason = getattr(error, "message", None)  # the exception's class depends on the version of typer
        raise AssertionError(f"tidelog {shlex.join(arguments)}: {reason or error!r}") from error


def _check_make(arguments: list[str]) -> None:
    targets = _TARGET.findall((ROOT / "Makefile").read_text(encoding="utf-8"))
    wanted = [argument for argument in arguments if "=" not in argument]
    assert set(wanted) <= set(targets), f"no such target: make {shlex.join(arguments)}"


def _check_docker(arguments: list[str]) -> None:
    """Check the `tidelog` command in `docker compose run --rm tidelog …`; accept some of Docker's own."""
    while arguments[1:2] == ["-f"]:
        assert (ROOT / arguments[2]).is_file(), f"no such file: {arguments[2]}"
        arguments = [arguments[0], *arguments[3:]]
    if arguments[:4] == ["compose", "run", "--rm", "tidelog"]:
        check_tidelog(arguments[4:])
    elif arguments[:5] == ["compose", "run", "--rm", "--build", "init"]:
        check_tidelog(arguments[5:])
    else:
        assert arguments[:2] in (["compose", "up"], ["compose", "down"], ["compose", "logs"]), arguments


def _check_file(arguments: list[str]) -> None:
    if arguments[0] == "-m":
        return
    (file,) = arguments
    assert Path(file).exists(), f"the page does not show {file}"


def _accept(arguments: list[str]) -> None:
    """Other programs are accepted with any arguments."""


CHECKS: Mapping[str, Callable[[list[str]], None]] = {
    "tidelog": check_tidelog,
    "make": _check_make,
    "docker": _check_docker,
    "python": _check_file,
    "python3": _check_file,  # in the docs of the last release
    "python3.14": _check_file,
    **dict.fromkeys(["cd", "curl", "faust", "git", "mkdir", "mypy", "pip", "source", "uvicorn"], _accept),
    **dict.fromkeys(["createdb", "createuser", "node", "npm", "npx"], _accept),
}
"""The programs that listings may use, and their checks."""
