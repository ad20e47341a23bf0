"""`manage.py tidelog …`: all commands of `tidelog`, with the project's settings and application."""

import logging
import os
import sys
from argparse import REMAINDER, ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Any

from django.core.management import BaseCommand, CommandError

from tidelog.cli.commands import app
from tidelog.cli.entry import owns_process
from tidelog.cli.exits import exit_code
from tidelog.django.project import project_app, project_target
from tidelog.settings import SettingsError

_WITH_APP = ("up", "worker", "observe", "check", "asyncapi", "rewrap")
_WITH_KEYS = ("job", "steps", "rerun", "erase")


class Command(BaseCommand):
    """Passes its arguments on."""

    help = "Run a command of Tidelog, such as up, worker, jobs or doctor."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("args", nargs=REMAINDER)

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all options to Tidelog, `--help` too, except for the two that Django has already applied."""
        parser = ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--settings")
        parser.add_argument("--pythonpath")
        own, others = parser.parse_known_args(argv[2:])
        # Worker processes are not started by manage.py, whose folder need not be the working directory.
        script = Path(argv[0]).absolute()
        folder = str(script.parent) if script.name == "manage.py" else None
        paths = [own.pythonpath, folder, os.environ.get("PYTHONPATH")]
        if any(paths):
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        owns_process.set()
        try:
            _run(others, f"{script.name} tidelog")
        except SettingsError as error:
            self.stderr.write(f"tidelog: {error}")
            sys.exit(exit_code(error))

    def handle(self, *args: str, **options: Any) -> None:
        """For `call_command`. Raises `CommandError` if the command fails."""
        stdout = options.get("stdout")
        captured = TextIOWrapper(BytesIO(), "utf-8")  # `--json` writes bytes
        root = logging.getLogger()
        handlers, level = list(root.handlers), root.level
        try:
            with (
                redirect_stdout(sys.stdout if stdout is None else captured),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                _run(list(args), "tidelog")
        except SystemExit as ended:
            if ended.code:
                raise CommandError(
                    f"tidelog ended with exit code {ended.code}.", returncode=ended.code
                ) from None
        finally:
            root.handlers = handlers  # commands set logging up for themselves
            root.setLevel(level)
            if stdout is not None:
                captured.seek(0)
                stdout.write(captured.read())


def _run(arguments: list[str], name: str) -> None:
    defaults: dict[str, object] = {each: {"target": project_target} for each in _WITH_APP}
    defaults |= {each: {"app": _target_with_keys} for each in _WITH_KEYS}
    app(arguments, prog_name=name, default_map=defaults)


def _target_with_keys() -> str | None:
    """The default of `--app`: the project's application if it has encryption, and otherwise None.

    The commands also work without an application, so an error in the project is only logged.
    """
    try:
        return None if project_app().encryption is None else project_target()
    except SettingsError as error:
        logging.getLogger("tidelog.django").warning("This command runs without --app. %s", error)
        return None
