"""A fork behaves as a new interpreter does, in all that the tests of commands rely on."""

import os
import signal
import subprocess
import sys

import pytest
from tests.cli.running import Process
from tests.providers.fork_server import ForkServer

PROGRAM = """\
import atexit, os, random, signal, sys, threading, time

print(__name__, sys.argv, sys.path[0], os.getcwd(), dict(sorted(os.environ.items())), repr(sys.stdin.read()))
print(list(map(signal.getsignal, signal.Signals)), os.listdir("/proc/self/fd"), sys.stdout.isatty())
atexit.register(print, "exit handler")
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
print("ready", random.random(), file=sys.stderr)
while sys.argv[1] == "wait":
    time.sleep(0.01)
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture
def server(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with ForkServer(["random"], os.environ | {"ONLY_IN_THE_SERVER": "1"}) as server:
        yield server


@pytest.mark.parametrize("ending", ["0", "3", "no number", signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_fork_prints_and_ends_as_a_new_interpreter(server, tmp_path, ending):
    words = ["program", ending if isinstance(ending, str) else "wait", "grüß dich"]
    variables = {"LANG": "C.UTF-8", "NAME": "ann"}
    options = {"cwd": tmp_path, "env": variables, "stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}

    def outcome(process):
        process.expect("ready")
        if not isinstance(ending, str):
            process.signal(ending)
        return process.end(), "" if ending in (signal.SIGTERM, signal.SIGKILL) else process.output()

    with (
        Process(server.start, words=words, folder=tmp_path, variables=variables) as fork,
        Process(args=[sys.executable, "-m", *words], encoding="utf-8", **options) as new,
    ):
        assert outcome(fork) == outcome(new)


def test_forks_run_at_the_same_time_with_random_numbers_of_their_own(server, tmp_path):
    options = {"words": ["program", "wait"], "folder": tmp_path, "variables": {}}
    with Process(server.start, **options) as first, Process(server.start, **options) as second:
        assert first.expect("ready") != second.expect("ready")
        first.popen.kill()
        assert (first.end(), second.popen.poll()) == (-signal.SIGKILL, None)
        with pytest.raises(subprocess.TimeoutExpired):
            second.popen.wait(0.01)


@pytest.mark.parametrize(("variable", "is_fork"), [("TIDELOG_PARTITIONS", True), ("PYTHONHASHSEED", False)])
def test_a_command_is_a_fork_unless_it_changes_a_foreign_variable(tmp_path, variable, is_fork):
    with Process.start(["--version"], tmp_path, {variable: "713"}) as process:
        assert isinstance(process.popen, subprocess.Popen) != is_fork
        assert process.end() == 0
        assert process.output().startswith("tidelog ")


@pytest.mark.new_interpreters
def test_a_marker_asks_for_new_interpreters(tmp_path):
    with Process.start(["--version"], tmp_path, {}) as process:
        assert isinstance(process.popen, subprocess.Popen)
