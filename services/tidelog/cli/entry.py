"""Runs a command: its event loop, its signals, and its errors as messages and exit codes."""

import logging
import signal
import threading
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from functools import wraps
from inspect import cleandoc
from typing import Final, ParamSpec, cast

import typer

from tidelog.cli.console import print_json, print_line, print_message
from tidelog.cli.exits import ExitCode, UsageError, exit_code, result_of
from tidelog.cli.loading import note_unread_project
from tidelog.cli.role_output import set_up_role_output
from tidelog.util.formatting import first_few
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog_events.errors import TidelogError

logger = logging.getLogger("tidelog.cli")

_CANCEL_SECONDS: Final = 2.0
_OPEN_FILES: Final = 4_096
"""macOS allows a process 256 by default, and the store of an engine alone keeps up to 512 open."""

owns_process: Final = threading.Event()
"""Set if the process ends with the command. With Django's `call_command`, the caller goes on."""

P = ParamSpec("P")


def command(function: Callable[P, Coroutine[None, None, None] | None]) -> Callable[P, None]:
    """Turn a function into a command that runs on an event loop and exits as docs/command-line.md says.

    Its docstring is the help. Typer prints the line breaks in it, so each paragraph is joined into one line.
    """

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        is_role = owns_process.is_set() and "lifeline" in kwargs  # every role has this option
        if is_role:
            set_up_role_output()
        with ExitStack() as closing:
            code = 128 + signal.SIGINT
            try:
                call(closing, *args, **kwargs)
                code = ExitCode.DONE
            except typer.Exit as ended:
                code = ended.exit_code
                raise
            finally:
                if is_role:
                    from tidelog.runtime.exiting import limit_exit

                    limit_exit(code, cast("float", kwargs.get("grace_seconds", 0)))

    def call(closing: ExitStack, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            _prepare_system()
            work = function(*args, **kwargs)
            if work is not None:
                _run(work, closing)
        except TidelogError as error:
            raise typer.Exit(print_error(error, as_json=kwargs.get("as_json") is True)) from None
        except typer.Exit, typer.Abort, BrokenPipeError:
            raise
        except Exception as error:
            logger.debug("Unexpected error", exc_info=True)
            print_message(
                f"tidelog: unexpected {type(error).__name__}: {DEFAULT_REDACTOR(str(error))}. This is a bug "
                "in Tidelog. Please report it with the traceback, which `tidelog --log-level debug …` "
                "prints.",
                level=logging.ERROR,
            )
            raise typer.Exit(ExitCode.FAILED) from None

    paragraphs = cleandoc(function.__doc__ or "").split("\n\n")
    run.__doc__ = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
    run.__annotations__ = function.__annotations__  # `wraps` loses changes to them
    return run


def _prepare_system() -> None:
    """Raise the limit of open files if it is low. Raises `UsageError` on Windows."""
    try:
        import resource
    except ModuleNotFoundError:
        raise UsageError(
            "The commands need Linux or macOS. On Windows, run them in WSL or a container."
        ) from None
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
    if 0 <= soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def print_error(error: TidelogError, *, as_json: bool) -> int:
    """Print an error, and its result if it has one. Returns the exit code."""
    logger.debug("Command failed", exc_info=error)
    result, code = result_of(error), exit_code(error)
    if code == ExitCode.UNREACHABLE:
        note_unread_project(error)
    if result is not None and as_json:
        print_json({"result": result, "message": str(error)})
    elif result is not None:
        print_line(result)
    print_message(f"tidelog: {error}", level=logging.ERROR)
    for note in getattr(error, "__notes__", ()):
        print_message(note)
    return code


def _run(coroutine: Coroutine[None, None, None], closing: ExitStack) -> None:
    """The event loop is closed with `closing`, because that waits for the threads of its pool."""
    import asyncio

    from tidelog.runtime.exiting import end_process
    from tidelog.runtime.stopping import reset_signals_in_children

    async def main() -> None:
        # asyncio cancels the main task on SIGINT. SIGTERM must do so too, to stop the embedded Postgres.
        task = asyncio.current_task()
        if task is not None:
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            await coroutine
        except TidelogError as error:
            if exit_code(error) == ExitCode.HANGING:
                end_process(print_error(error, as_json=False))
            raise
        except typer.Exit as ended:
            await _cancel_tasks(ended.exit_code)
            raise
        await _cancel_tasks(ExitCode.DONE)

    reset_signals_in_children()
    try:
        closing.enter_context(asyncio.Runner()).run(main())
    except asyncio.CancelledError as error:
        # `stop_on_signals` passes the signal's name; without one it was SIGTERM.
        name = error.args[0] if error.args else signal.SIGTERM.name
        raise typer.Exit(128 + signal.Signals[name]) from None


async def _cancel_tasks(code: int) -> None:
    """Cancel the remaining tasks. Exit if a handler ignores that: `asyncio.run` would never return."""
    import asyncio

    from tidelog.runtime.exiting import end_process

    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if left:
        _, hanging = await asyncio.wait(left, timeout=_CANCEL_SECONDS)
        if hanging:
            logger.warning(
                "Exiting although these tasks ignored their cancellation: %s",
                first_few(sorted(task.get_name() for task in hanging)),
            )
            end_process(code)
