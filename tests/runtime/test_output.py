"""Output that a role cannot write fails no job, while other commands still fail with it."""

import os
import resource
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest
from tests.cli.running import SECONDS, STOP_SECONDS, Installation
from tests.providers.waiting import wait_until

APP = """\
import io
import sys

from tidelog import App, Retry

app = App()
print("imported")


@app.job("say", queue="prints", retry=Retry(1))
def say(text: str) -> None:
    assert sys.stdout is sys.__stdout__ and sys.stdout.fileno() == 1
    sys.stdout.reconfigure(encoding="utf-8")
    print(text)
    print(text, file=sys.stderr)
    sys.stdout.buffer.write(text.encode() * (io.DEFAULT_BUFFER_SIZE // len(text) + 1))  # too much to buffer
    print("left for the exit", end="")
"""


@pytest.fixture
def site(installation: Installation, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (installation.folder / "printing.py").write_text(APP, encoding="utf-8")
    with installation.start("engine"):
        yield installation


@contextmanager
def worker(site: Installation, *options: str, **streams):
    """A worker with these streams, which must stop without an error."""
    words = [sys.executable, "-m", "tidelog", "worker", "printing:app", *options]
    with subprocess.Popen(words, cwd=site.folder, env=os.environ | site.variables, **streams) as process:
        try:
            yield process
            process.send_signal(signal.SIGTERM)
            assert process.wait(STOP_SECONDS) == 0
        finally:
            process.kill()


@contextmanager
def unwritable(trouble: str):
    """A descriptor to which nothing can be written."""
    with ExitStack() as stack:
        if trouble == "full disk":
            yield stack.enter_context(open("/dev/full", "wb")).fileno()  # noqa: PTH123
            return
        reading, writing = os.pipe()
        stack.callback(os.close, writing)
        if trouble == "closed pipe":
            os.close(reading)
        else:
            stack.callback(os.close, reading)
            os.set_blocking(writing, False)
            with suppress(BlockingIOError):
                while True:
                    os.write(writing, b"x")
        yield writing


def say(site: Installation, text: str) -> None:
    def last_event() -> str:
        return site.events(f"prints/{text}", "--from-log")[-1]

    site.enqueue("say", f"prints/{text}", {"text": text}, "--timeout", str(SECONDS))
    wait_until(lambda: last_event() not in {"enqueued", "leased"})
    assert last_event() == "succeeded"


@pytest.mark.parametrize(
    ("trouble", "options", "unbuffered"),
    [
        ("full disk", [], ""),
        ("closed pipe", ["--supervise"], ""),
        ("full pipe", [], ""),
        ("full disk", ["--processes=2"], "1"),
    ],
)
def test_output_that_cannot_be_written_fails_no_job(site, monkeypatch, trouble, options, unbuffered) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    with unwritable(trouble) as file, worker(site, *options, stdout=file, stderr=file):
        say(site, "hello")


def test_a_role_exits_as_usual_if_only_its_last_flush_fails(site) -> None:
    quiet = APP.replace('print("imported")', "").partition("    assert ")[0]
    (site.folder / "printing.py").write_text(f'{quiet}    print(text, end="")\n', encoding="utf-8")
    with unwritable("full disk") as file, worker(site, stdout=file):
        say(site, "hello")


def test_output_continues_when_there_is_room_again(site) -> None:
    output, errors = site.folder / "output", site.folder / "errors"
    full = 1_000_000
    output.write_bytes(b"x" * full)
    with (
        output.open("ab") as stdout,
        errors.open("ab") as stderr,
        worker(site, stdout=stdout, stderr=stderr) as process,
    ):
        wait_until(lambda: output.read_text().endswith("imported\n"))
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (full, resource.RLIM_INFINITY))
        say(site, "lost")
        wait_until(lambda: "drops its standard output" in errors.read_text())
        os.truncate(output, 0)
        say(site, "found")
        assert "found\n" in output.read_text()
        assert "lost" not in output.read_text()
    assert errors.read_text().count("drops its standard output") == 1


@pytest.mark.parametrize("words", [["queues", "--json"], ["monitor", "token", "ann"]])
def test_a_command_fails_if_its_result_cannot_be_written(installation: Installation, words) -> None:
    def run(stdout: int) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "tidelog", *words]
        variables = os.environ | installation.variables
        options = {"cwd": installation.folder, "env": variables, "text": True, "timeout": SECONDS}
        return subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, check=False, **options)

    with unwritable("full disk") as file:
        done = run(file)
    assert done.returncode != 0
    assert "No space left on device" in done.stderr
