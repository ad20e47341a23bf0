"""Starts `python -m MODULE` as a fork of a process that has already imported what the module needs.

The imports of a role take more CPU time than most of its tests. A fork has its own arguments, folder,
environment and output, and receives signals. At its end it waits for its threads and runs its exit handlers,
one of which stops the embedded Postgres. The forks of `multiprocessing` would skip these handlers.
It skips only the interpreter's last step, the teardown of all modules, which costs as much as most commands.

This file is also the server's program, so it imports only the standard library.
"""

import atexit
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Self

_REQUEST_BYTES = 1 << 18
_START_SECONDS = 120.0
"""The first request waits for the imports, which can take half a minute on a busy machine."""


class Fork:
    """A process of a `ForkServer`, with the methods of `Popen`. Its standard output is a pipe of text."""

    def __init__(self, args: Sequence[str], reports: socket.socket, stdout: int) -> None:
        self.args, self._reports = args, reports
        self.stdout = os.fdopen(stdout, encoding="utf-8")
        self.returncode: int | None = None
        self.pid = self._next_report(_START_SECONDS)

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self.returncode = self._next_report(timeout)
            self._reports.close()
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _next_report(self, seconds: float | None) -> int:
        self._reports.settimeout(seconds)
        try:
            report = self._reports.recv(16)
        except BlockingIOError, TimeoutError:
            raise subprocess.TimeoutExpired(self.args, seconds) from None
        assert report, "The fork server has ended. Its error is on the standard error of the tests."
        return int(report)


class ForkServer:
    """A process that imports `modules` at the first request, in the environment `variables`."""

    def __init__(self, modules: Sequence[str], variables: Mapping[str, str]) -> None:
        self.variables = dict(variables)
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", __file__, *modules]
            # The forks keep its `sys.stdout`, which remembers what kind of file it is.
            self._popen = subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, env=variables)

    def start(self, words: Sequence[str], folder: Path, variables: Mapping[str, str], stderr: IO) -> Fork:
        """Start `python -m WORDS`, without a standard input."""
        words = list(map(os.fsdecode, words))
        request = json.dumps([words, str(folder), dict(variables)]).encode()
        reports, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        reading, writing = os.pipe()
        with theirs, os.fdopen(writing, "wb"):
            socket.send_fds(self._requests, [request], [theirs.fileno(), writing, stderr.fileno()])
        return Fork(words, reports, reading)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._requests, self._popen:
            self._popen.kill()


def _wait_for_request() -> tuple[bytes, list[int]]:
    """Serve requests until the tests have ended. It returns only in a fork, with its request."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks for the exit codes of the reporters
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, *_ = socket.recv_fds(requests, _REQUEST_BYTES, 3)
            if not request:
                sys.exit()
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return request, descriptors
            for descriptor in descriptors:
                os.close(descriptor)


def _report(pid: int, reports: int) -> None:
    """Tell the test the id of its process, and later its exit code, which only a parent can learn."""
    try:
        os.write(reports, b"%d" % pid)
        os.write(reports, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def _run(words: list[str], folder: str, variables: dict[str, str]) -> None:
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    sys.path.insert(0, os.getcwd())  # noqa: PTH109
    sys.argv[:] = words
    signal.signal(signal.SIGINT, signal.default_int_handler)
    runpy.run_module(words[0], run_name="__main__", alter_sys=True)


def _skip_teardown(exit_codes: list[int]) -> None:
    """The last exit handler. After an error, there is no exit code yet, and Python ends as usual."""
    if exit_codes:
        gc.collect()  # an unclosed object may still complain
        with suppress(OSError, ValueError):  # Python reports what it cannot write
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(exit_codes[0])


def main() -> None:
    exit_codes: list[int] = []
    atexit.register(_skip_teardown, exit_codes)  # before the imports, so that it runs after their handlers
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C interrupts the tests, which then stop the server
    select.select([0], [], [])
    gc.disable()
    for module in sys.argv[1:]:
        import_module(module)
    gc.freeze()  # or each fork would copy the memory that its first collection visits
    gc.enable()
    request, (reports, stdout, stderr) = _wait_for_request()
    for standard, descriptor in enumerate((os.open(os.devnull, os.O_RDWR), stdout, stderr)):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    if pid := os.fork():
        os.closerange(0, 3)
        _report(pid, reports)
    os.close(reports)
    try:
        _run(*json.loads(request))
    except SystemExit as ended:
        if isinstance(ended.code, int):
            exit_codes.append(ended.code)
        raise


if __name__ == "__main__":
    main()
