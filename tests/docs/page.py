"""Runs the code blocks of one documentation page, in order, as a reader would."""

import ast
import asyncio
import io
import json
import logging
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from dataclasses import replace
from inspect import CO_COROUTINE
from pathlib import Path
from select import select
from types import MappingProxyType
from typing import Final, Self
from unittest import TestCase

import asyncpg
import orjson
import pytest
import sentry_sdk
from jsonschema import Draft202012Validator, FormatChecker
from tests.cli.running import SECONDS, Process
from tests.docs.blocks import ROOT, Block
from tests.docs.command_line import CHECKS, command_lines, environment_of, words_of
from tests.integration.console import PRODUCER, java_command
from tests.providers.programs import program
from tests.providers.waiting import wait_until
from typer.testing import CliRunner

from tidelog.cli.commands import app
from tidelog.cli.queues import check_queue
from tidelog.client.background import ClientThread
from tidelog.monitor.security.access import AccessRules
from tidelog.settings import Settings
from tidelog_events.parsing import COMMANDS_BY_TYPE

OUTPUT: Final = "Output"
"""The title of a block that shows the output of the block before it."""

_PROCESS_SECONDS: Final = 100.0

_PROMPT: Final = re.compile(r"^\$ ", re.MULTILINE)
_CAPTURE: Final = re.compile(r"([A-Z_]+)=\$\(tidelog (.+)\)")
_UNSERVED: Final = re.compile(r"tidelog: no worker serves the queue (\S+)\. .*\n")
_READY: Final = {
    "up": "Tidelog is up",
    "engine": "Engine started",
    "projector": "Projector started",
    "worker": " serves ",
    "observe": " has joined the consumer group ",
}
"""Commands that run until they are stopped, and what they log when they are ready."""
_OTHER_SERVERS: Final = {"celery": " ready.", "uvicorn": "Uvicorn running"}
"""The same for other programs."""


def starts_role(block: Block) -> bool:
    """Whether a block starts a process that runs until the end of its page."""
    return any(role in _READY for role in re.findall(r"^\$ .*tidelog (\w+)", block.source, re.MULTILINE))


class Page:
    """A folder, an installation and a Python session for the blocks of a page.

    Args:
        folder: an empty folder; it becomes the working directory.
        dsn: the page's own database. `tidelog.toml` names it; all other settings have their defaults.
        settings: environment variables for the installation.
        words: text in the blocks that is replaced, such as the address of a broker.
    """

    def __init__(
        self,
        folder: Path,
        dsn: str,
        monkeypatch: pytest.MonkeyPatch,
        settings: Mapping[str, str] = MappingProxyType({}),
        words: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        self._folder = folder
        self._dsn = dsn
        self._monkeypatch = monkeypatch
        self._words = words
        self._names: dict[str, object] = {
            "__name__": "__main__",
            "until_state": self._until_state,
            "press_ctrl_c": self._press_ctrl_c,
        }
        self._roles = ExitStack()
        self._started: dict[str, tuple[str, Process]] = {}
        self._runner = asyncio.Runner()
        self._printed = ""
        self._exit_code = 0
        self._files: dict[str, Block] = {}
        self._used = ""
        self._query: Block | None = None
        for name in [name for name in os.environ if name.startswith("TIDELOG_")]:
            monkeypatch.delenv(name)
        for name, value in {"USER": "ann", **settings}.items():
            monkeypatch.setenv(name, value)
        self._write_settings()
        monkeypatch.chdir(folder)
        monkeypatch.syspath_prepend(folder)

    def run(self, block: Block) -> None:
        """Run or check a block, as its language requires.

        Raises:
            AssertionError: the block is wrong, or nothing can check it.
        """
        assert block.source.strip(), f"{block} is empty"
        assert block.title != OUTPUT or block.language == "text", f"{block}: only text is compared as output"
        query, self._query = self._query, None
        for shown, actual in self._words.items():
            block = replace(block, source=block.source.replace(shown, actual))
        if Path(block.title).suffix:
            (self._folder / block.title).write_text(block.source, encoding="utf-8")
            self._files[block.title] = block
        else:
            self._used += block.source
        match block.language:
            case "python" if block.is_hidden:
                self._hidden_python(block)
            case "python":
                self._python(block)
            case _ if block.is_hidden:
                raise AssertionError(f"{block}: readers need this step too; show it")
            case "console":
                self._console(block)
            case "bash":
                self._listing(block)
            case "typescript" if block.title in self._files:
                pass  # `tests/integration/test_typescript.py` runs it
            case "toml":
                self._toml(block)
            case "json":
                self._json(block)
            case "sql":
                self._sql(block)
            case "text":
                self._text(block, query)
            case other:
                raise AssertionError(f"{block}: nothing checks blocks of {other or 'no language'}")

    def restart(self, role: str) -> None:
        """Kill a role that the page has started, and repeat its command."""
        line, process = self._started[role]
        process.popen.kill()
        process.end()
        self._command(line, line)

    def end(self) -> None:
        """Check that the page uses every file that it shows."""
        unused = [str(block) for name, block in self._files.items() if not self._uses(name)]
        assert unused == [], f"files that no other block of the page runs, imports or names: {unused}"

    def __enter__(self) -> Self:
        connect = ClientThread.client

        def connect_and_close_later(thread: ClientThread, timeout: float):
            # The script of a reader would end. Here its client would go on, and log into later pages.
            self._roles.callback(thread.close)
            return connect(thread, timeout)

        self._monkeypatch.setattr(ClientThread, "client", connect_and_close_later)
        return self

    def __exit__(self, *_: object) -> None:
        self._names.clear()
        self._runner.close()
        self._roles.close()
        sentry_sdk.get_client().close()  # a page starts it, and its threads disturb later tests
        sentry_sdk.get_global_scope().set_client(None)  # a closed client would start them again
        for name, module in list(sys.modules.items()):
            if Path(getattr(module, "__file__", None) or "/").parent == self._folder:
                del sys.modules[name]

    def _uses(self, name: str) -> bool:
        others = "".join(block.source for other, block in self._files.items() if other != name)
        return name in {"monitor.toml", "tidelog.toml"} or Path(name).stem in self._used + others

    def _python(self, block: Block) -> None:
        """Run a block without a title by itself: a reader may have copied nothing else."""
        try:
            code = compile(_at_its_line(block), str(block.page), "exec")
        except SyntaxError as error:
            raise AssertionError(f"{block}: this does not run as a script: {error}") from None
        if block.title not in self._files:
            with redirect_stdout(io.StringIO()) as stdout:
                exec(code, {"__name__": "__main__"})  # noqa: S102 - a page of this repository
            self._printed = stdout.getvalue()

    def _hidden_python(self, block: Block) -> None:
        """Run a check or a wait of the tests. These blocks share their names and may use `await`."""
        code = compile(_at_its_line(block), str(block.page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        with redirect_stdout(io.StringIO()) as stdout:
            result = eval(code, self._names)  # noqa: S307 - `exec` cannot return the coroutine
            if code.co_flags & CO_COROUTINE:
                self._runner.run(result)
        self._printed = stdout.getvalue()

    def _console(self, block: Block) -> None:
        commands = _PROMPT.split(block.source.replace("\\\n", " "))
        assert commands[0].strip() == "", f"{block} does not begin with a command"
        for index, text in enumerate(commands[1:]):
            line, _, shown = text.partition("\n")
            self._command_shows(line, shown, f"{block}: $ {line}")
            shows_exit_code = commands[index + 2 : index + 3] == [f"echo $?\n{self._exit_code}\n"]
            if not shows_exit_code:
                assert self._exit_code == 0, f"{block}: $ {line}\n{self._printed}"

    def _command_shows(self, line: str, shown: str, where: str) -> None:
        """Run a command and compare its output. Repeats `why`, which may catch a job in a short attempt."""
        deadline = time.monotonic() + (SECONDS if line.startswith("tidelog why") else 0)
        self._command(line, where)
        if shown.strip() and (early := _UNSERVED.search(self._printed)):
            # A worker is ready just before its first claims, and no reader types as fast as this test.
            wait_until(lambda: self._is_served(early[1]))
            self._printed = self._printed.replace(early[0], "")
        while shown.strip():
            try:
                assert_shown(shown, self._printed, where)
                break
            except AssertionError:
                if time.monotonic() >= deadline:
                    raise
            self._command(line, where)

    def _is_served(self, queue: str) -> bool:
        with redirect_stderr(io.StringIO()) as warning:
            self._runner.run(check_queue(Settings(), queue))
        return not warning.getvalue()

    def _command(self, line: str, where: str) -> None:
        if line == "echo $?":
            self._printed, self._exit_code = f"{self._exit_code}\n", 0
            return
        if captured := _CAPTURE.fullmatch(line):
            result = CliRunner().invoke(app, words_of(captured[2]))
            self._monkeypatch.setenv(captured[1], result.stdout.strip())
            self._printed, self._exit_code = result.stderr, result.exit_code
            return
        variables, (*words,) = environment_of(words_of(line))
        for name, value in variables.items():
            self._monkeypatch.setenv(name, value)
        match words:
            case []:
                self._printed = ""
            case ["tidelog", role, *_] if role in _READY:
                process = self._roles.enter_context(Process.start(words[1:], self._folder, {}))
                self._roles.callback(process.popen.kill)  # an orderly shutdown takes time and is not needed
                self._started[role] = (line, process)
                self._printed = process.expect(_READY[role])
                if role == "observe":  # a page shows the first line that its handler prints
                    assert select([process.popen.stdout], [], [], SECONDS)[0], "".join(process.said)
                    self._printed = process.popen.stdout.readline()
            case [server, *arguments] if server in _OTHER_SERVERS:
                process = self._roles.enter_context(Process.start(arguments, self._folder, {}, server))
                self._roles.callback(process.popen.kill)
                self._printed = process.expect(_OTHER_SERVERS[server])
            case ["tidelog", *arguments]:
                self._tidelog(arguments)
            case ["kafka-console-producer.sh", *options, "<", file]:
                records = (self._folder / file).read_text(encoding="utf-8")
                self._process(java_command(PRODUCER, *options), records)
            case ["curl", *arguments]:
                curl = program("curl")
                self._process([curl, "--noproxy", "*", *map(os.path.expandvars, arguments)])
            case ["cat", file]:
                self._printed, self._exit_code = (self._folder / file).read_text(encoding="utf-8"), 0
            case ["python", *arguments]:
                self._process([sys.executable, *arguments])
            case ["pytest", *arguments]:
                self._process([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments])
            case _:
                raise AssertionError(f"{where}: {shlex.join(words)} cannot be run here; list it as bash")

    def _tidelog(self, words: list[str]) -> None:
        match words:
            case [*arguments, ">", file]:
                result = CliRunner().invoke(app, arguments)
                (self._folder / file).write_text(result.stdout, encoding="utf-8")
                self._printed, self._exit_code = result.stderr, result.exit_code
                return
            case [*arguments, "<", file]:
                result = CliRunner().invoke(app, arguments, (self._folder / file).read_bytes())
            case _:
                result = CliRunner().invoke(app, words)
        self._printed, self._exit_code = result.output, result.exit_code

    def _process(self, command: list[str], typed: str = "") -> None:
        done = subprocess.run(
            command,
            cwd=self._folder,
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=_PROCESS_SECONDS,
            check=False,
        )
        self._printed, self._exit_code = done.stdout, done.returncode

    def _listing(self, block: Block) -> None:
        """Parse the commands of a listing without running them."""
        assigned: dict[str, str] = {}
        for line in command_lines(block.source):
            variables, words = environment_of(words_of(line))
            assigned |= variables
            if words:
                assert words[0] in CHECKS, f"{block}: nothing checks {words[0]}"
                CHECKS[words[0]](words[1:])
        if any(name.startswith("TIDELOG_") for name in assigned):
            with self._monkeypatch.context() as patched:
                for name, value in assigned.items():
                    patched.setenv(name, value)
                _load_settings(block)

    def _toml(self, block: Block) -> None:
        if block.title == "monitor.toml":
            AccessRules.parse(block.source)
            return
        assert block.title == "tidelog.toml", f"{block}: TOML is for tidelog.toml or monitor.toml"
        _load_settings(block)
        self._write_settings()  # the page's own installation does not change

    def _write_settings(self) -> None:
        (self._folder / "tidelog.toml").write_text(f"postgres = {json.dumps(self._dsn)}\n", encoding="utf-8")

    def _json(self, block: Block) -> None:
        documents = block.source.splitlines() if block.title in self._files else [block.source]
        for document in documents:
            json.loads(document)
        if block.title not in self._files:
            _check_message(orjson.loads(block.source), str(block))

    def _sql(self, block: Block) -> None:
        assert CliRunner().invoke(app, ["init"]).exit_code == 0
        self._query = block
        self._run_query(block)

    def _run_query(self, block: Block) -> None:
        rows = self._runner.run(self._rows(block.source))
        lines = [[*rows[0].keys()], *([*row.values()] for row in rows)] if rows else []
        self._printed = "".join(" | ".join(map(str, line)) + "\n" for line in lines)

    async def _rows(self, query: str) -> list[asyncpg.Record]:
        connection = await asyncpg.connect(self._dsn)
        try:
            if ";\n" in query:  # several statements
                await connection.execute(query)
                return []
            return await connection.fetch(query)
        finally:
            await connection.close()

    def _press_ctrl_c(self, role: str) -> None:
        """For hidden blocks: stop a role where the page tells its reader to, and wait until it has exited."""
        _, process = self._started.pop(role)
        process.signal(signal.SIGINT)
        assert process.end() == 0, "".join(process.said)

    async def _until_state(self, job_id: str, state: str) -> None:
        """For hidden blocks: wait until Postgres shows a job in a state that it may leave again."""
        connection = await asyncpg.connect(self._dsn)
        try:
            async with asyncio.timeout(SECONDS):
                query = "SELECT 1 FROM tidelog.jobs WHERE job_id = $1 AND state = $2"
                while True:
                    if await connection.fetchval(query, job_id, state):
                        return
                    await asyncio.sleep(0.02)
        finally:
            await connection.close()

    def _text(self, block: Block, query: Block | None) -> None:
        """Compare an output. Repeats the query before it, since users' own SQL is half a second behind."""
        is_manifest = block.page == ROOT / "docs/deploying.md"  # `tests/deploy` finds them by their titles
        assert is_manifest or block.title in ("", OUTPUT, *self._files), f"{block}: nothing checks this title"
        deadline = time.monotonic() + SECONDS
        while block.title == OUTPUT:
            try:
                assert_shown(block.source, self._printed, str(block))
                break
            except AssertionError:
                if query is None or time.monotonic() >= deadline:
                    raise
            self._run_query(query)


def _at_its_line(block: Block) -> str:
    """The source with line numbers of the page, for tracebacks."""
    return "\n" * (block.line - 1) + block.source


def _load_settings(block: Block) -> None:
    """Read the settings; a warning is an error."""
    try:
        with TestCase().assertNoLogs("tidelog.settings", logging.WARNING):
            Settings()
    except AssertionError as error:
        raise AssertionError(f"{block}: {error}") from None


def _check_message(message: object, where: str) -> None:
    """Validate a message against the published JSON Schema of its kind."""
    assert isinstance(message, dict), f"{where}: not an object"
    if "enqueue_sequence" in message:
        kind = "job-record"
    elif "at" in message and "sequence" in message:
        kind = "transitions"
    elif "result" in message or message.get("type") in ("hello", "cancel_requested"):
        kind = "replies"
    else:
        kind = "commands"
        assert message.get("type") in COMMANDS_BY_TYPE, f"{where}: no message of Tidelog"
    schema = json.loads((ROOT / "docs" / "schemas" / f"{kind}.json").read_text(encoding="utf-8"))
    validator = Draft202012Validator(schema, format_checker=FormatChecker())
    errors = [error.message for error in validator.iter_errors(message)]
    assert errors == [], f"{where} as one of {kind}: {errors}"


_ANYTHING: Final = "…"
_VARYING: Final = {
    "instant": r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)",
    "uuid": r"[0-9a-f]{32}",
    "worker": r"[\w.-]+-\d+-[0-9a-f]{12}",  # host, process, random
    "duration": r"\d+\.\d+ ?s\b",
}
_PARTS: Final = re.compile(
    "|".join(f"(?P<{name}>{form})" for name, form in _VARYING.items()) + "|(?P<gap> +)"
)


def assert_shown(shown: str, printed: str, where: str) -> None:
    """Compare the output that a page shows with what was printed.

    Times, generated ids, durations and the width of gaps may differ. `…` in a line stands for any text, and a
    line with nothing else for any number of lines.
    """
    pattern = "".join(map(_line_pattern, shown.strip("\n").splitlines()))
    lines = "".join(f"{line.rstrip()}\n" for line in printed.strip("\n").splitlines())
    if re.fullmatch(pattern, lines) is None:
        raise AssertionError(f"{where} shows\n\n{shown}\n\nbut this was printed\n\n{printed}")


def _line_pattern(line: str) -> str:
    if line.strip() == _ANYTHING:
        return r"(?:.*\n)*"
    return ".*".join(map(_text_pattern, line.rstrip().split(_ANYTHING))) + r"\n"


def _text_pattern(text: str) -> str:
    pattern, end = "", 0
    for part in _PARTS.finditer(text):
        varying = " +" if part.lastgroup == "gap" else _VARYING[str(part.lastgroup)]
        pattern += re.escape(text[end : part.start()]) + varying
        end = part.end()
    return pattern + re.escape(text[end:])
