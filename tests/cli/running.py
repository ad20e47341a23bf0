"""Runs `tidelog` for tests, in this process or as a child process."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Self

import orjson
import psutil
from tests.providers.waiting import wait_until
from typer.testing import CliRunner, Result

from tidelog.cli.commands import app

SECONDS = 60.0
"""The timeout of every wait; all of them take much less."""

PROCESS_SECONDS = 120.0
"""The same for a child process, whose imports alone can take half a minute on a busy machine."""
STOP_SECONDS = 30.0
"""The same after a signal. A process that waits out the default grace time takes longer."""

_POLL_SECONDS = 0.02
"""Asking again at once would take the CPU time of the processes that it waits for."""

SHOP = """\
import asyncio
import os
import time
from typing import TypedDict

from tidelog import App, GiveUp, JobContext, ObserverContext, Retry, Snooze, StrictContext

app = App()
not_an_app = 1


@app.job("greet", queue="greetings", timeout=10)
async def greet(ctx: JobContext, name: str = "stranger") -> str:
    if name == "\\x1b[31mred":
        raise ValueError(f"no [bold]{name}[/bold]\\nsecond line")
    ctx.add_tag("greeted", name)
    return f"hello {name}"


@app.job("nap", queue="naps")
async def nap(ctx: JobContext, marker: str, seconds: float) -> str:
    open(marker, "w").close()
    await asyncio.sleep(seconds)
    return "rested"


@app.job("stubborn", queue="naps")
async def stubborn(ctx: JobContext, marker: str) -> None:
    open(marker, "w").close()
    while True:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            pass


@app.job("block", queue="naps")
async def block(ctx: JobContext, marker: str, release: str) -> str:
    open(marker, "w").close()
    while not os.path.exists(release):
        time.sleep(0.01)  # on the loop itself: nothing else of it runs meanwhile
    return "released"


@app.job("exit", queue="naps")
def exit_process() -> None:
    os._exit(0)


@app.job("hang", queue="hangs", timeout=0.1)
def hang() -> None:
    time.sleep(1_000_000)


class Suffix(TypedDict):
    words: list[str]


@app.job("twice", queue="greetings")
async def twice(ctx: JobContext, parent: str, suffix: Suffix = {"words": []}) -> str:
    return 2 * str(await ctx.dependency_output(parent)) + " ".join(suffix["words"])


@app.job("order", queue="greetings")
async def order(ctx: StrictContext) -> None:
    await ctx.step("charge", str, f"card-{ctx.attempt}")
    if ctx.cursor is None:
        ctx.save_cursor("polled")
        raise Snooze(delay=3600)
    await ctx.sleep("nap", 3600)
    if not await ctx.wait_for("<ok>", bool, timeout=3600):
        raise GiveUp("refused")


@app.job("review", queue="greetings", retry=Retry(max_attempts=1))
async def review(ctx: StrictContext) -> None:
    await ctx.gather(ctx.wait_for("legal", timeout=3600), ctx.wait_for("finance", timeout=3600))
    await ctx.wait_for("board", timeout=0 if ctx.attempt > 1 else 3600)


@app.observer("watch", states=["Succeeded", "DeadLettered"], queue="watched", timeout=5)
async def watch(ctx: ObserverContext) -> None:
    job = await ctx.job()
    with open("watched.txt", "a") as file:
        print(job.job_id, job.payload_value, file=file)


@app.observer("stuck", queue="sticky", timeout=0.1)
async def stuck(ctx: ObserverContext) -> None:
    open("stuck", "w").close()
    time.sleep(1_000_000)  # on its event loop
"""
"""An application whose jobs succeed, fail, hang and read outputs of others."""


def is_alive(pid: int) -> bool:
    """Whether a process runs. It does not if its parent has yet to read its exit code."""
    try:
        return psutil.Process(pid).status() not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}
    except psutil.NoSuchProcess:
        return False


@dataclass(frozen=True, slots=True)
class Installation:
    """A folder with an application, the settings of its log and Postgres, and commands on them."""

    folder: Path
    variables: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def at(cls, folder: Path) -> Self:
        """An embedded installation with the application `shop`."""
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        return cls(folder).having(
            log=f"embedded:{folder}/postgres", postgres=f"embedded:{folder}/postgres", partitions="3"
        )

    def having(self, **settings: str) -> Self:
        """The same with other settings."""
        changed = {f"TIDELOG_{name.upper()}": value for name, value in settings.items()}
        return replace(self, variables={**self.variables, **changed})

    def run(self, *arguments: str, typed: str | bytes | None = None) -> Result:
        """Run a command in this process. `typed` is its standard input."""
        return CliRunner().invoke(app, arguments, typed, env=dict(self.variables))

    def json(self, *arguments: str) -> dict[str, Any]:
        """The document that a command prints with `--json`."""
        result = self.run(*arguments, "--json")
        assert result.exit_code == 0, result.output
        document = orjson.loads(result.stdout)
        assert isinstance(document, dict)
        return document

    def enqueue(self, wire_name: str, job_id: str, payload: object = None, *options: str) -> Result:
        """Enqueue a job with this id."""
        queue, _, key = job_id.partition("/")
        text = orjson.dumps(payload).decode()
        done = self.run("enqueue", wire_name, "--queue", queue, "--key", key, "--payload", text, *options)
        assert (done.exit_code, done.stdout) == (0, f"{job_id}\n"), done.output
        return done

    def job(self, job_id: str) -> dict[str, Any]:
        """The document of `tidelog job`."""
        return self.json("job", job_id)

    def ended(self, job_id: str) -> dict[str, Any]:
        """The same, once the job has ended."""
        wait_until(lambda: self.job(job_id)["terminal_at"])
        return self.job(job_id)

    def events(self, job_id: str, *options: str) -> list[str]:
        """The types of the events that `tidelog history` prints."""
        return [event["type"] for event in self.json("history", job_id, *options)["transitions"]]

    def start(self, *arguments: str) -> Process:
        """Start a command as a child process."""
        return Process.start(arguments, self.folder, self.variables)


def begin(installation: Installation, wire_name: str, **payload: object) -> None:
    """Enqueue `naps/{wire_name}`, and wait until its handler runs."""
    marker = installation.folder / wire_name
    installation.enqueue(wire_name, f"naps/{wire_name}", {"marker": str(marker), **payload})
    wait_until(marker.exists)


class Process:
    """A child process. The options are those of `launch`.

    Its standard error goes to a file, so an assertion sees all that was written until then.
    """

    def __init__(self, launch: Callable[..., Any] = subprocess.Popen, **options: Any) -> None:
        self._file = TemporaryFile("ab+", buffering=0)  # noqa: SIM115  `__exit__` closes it
        self._written = b""
        self._lines_expected = 0
        self._end_seconds = PROCESS_SECONDS
        # A child inherits an ignored SIGINT, as in background jobs of a shell, but no handler.
        inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            self.popen = launch(**options, stderr=self._file)
        finally:
            signal.signal(signal.SIGINT, inherited)

    @staticmethod
    def server_for(_environment: Mapping[str, str]) -> Any:
        """The server that forks a command in this environment, if any. A plugin of pytest replaces this."""

    @classmethod
    def start(
        cls, arguments: Sequence[str], folder: Path, variables: Mapping[str, str], module: str = "tidelog"
    ) -> Self:
        """Start `tidelog …` in that folder."""
        words, environment = [module, *arguments], {**os.environ, **variables}
        if module == "tidelog" and (server := cls.server_for(environment)):
            return cls(server.start, words=words, folder=folder, variables=environment)
        return cls(
            args=[sys.executable, "-m", *words],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        )

    @property
    def said(self) -> list[str]:
        """The lines on its standard error. An unfinished line counts only once the process has ended."""
        has_ended = self.popen.poll() is not None
        self._read()
        lines = self._written.splitlines(keepends=True)
        return [line.decode(errors="replace") for line in lines if has_ended or line.endswith((b"\n", b"\r"))]

    def expect(self, text: str, seconds: float = PROCESS_SECONDS) -> str:
        """Wait for a further line with that text on standard error, and return it."""
        deadline = time.monotonic() + seconds
        while True:
            is_over = self.popen.poll() is not None or time.monotonic() > deadline
            for line in self.said[self._lines_expected :]:
                self._lines_expected += 1
                if text in line:
                    return line
            assert not is_over, f"{text!r} was not printed, but this:\n{''.join(self.said)}"
            time.sleep(_POLL_SECONDS)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal."""
        self.popen.send_signal(number)
        self._end_seconds = STOP_SECONDS

    def end(self) -> int:
        """Wait until it has ended; its exit code, negative for a signal."""
        return self.popen.wait(self._end_seconds)

    def stop(self) -> None:
        """Stop it with SIGTERM, which must succeed."""
        self.signal(signal.SIGTERM)
        assert self.end() == 0
        said = "".join(self.said)
        assert "Traceback" not in said, said[max(said.index("Traceback") - 500, 0) :][:5_000]

    def output(self) -> str:
        """Its standard output, once it has ended."""
        assert self.popen.stdout is not None
        return self.popen.stdout.read()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.popen.poll() is None:
            self.popen.terminate()  # not SIGKILL: it may have to stop the embedded Postgres
            try:
                self.popen.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self.popen.kill()
                self.popen.wait(STOP_SECONDS)
        self._read()
        self._file.close()
        if self.popen.stdout is not None:
            self.popen.stdout.close()

    def _read(self) -> None:
        while not self._file.closed and (more := os.pread(self._file.fileno(), 1 << 16, len(self._written))):
            self._written += more
