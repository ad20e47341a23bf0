"""Runs collected tests in a fork, up to the first that does not pass.

Time is counted without the waits for a core, so that a busy machine does not look like a hang.
A test that starts a program or uses an address is stopped before it does, so no server can start.
The only exception is the socket of the Postgres that all forks share.
"""

import _posixsubprocess
import os
import signal
import sys
import time
import traceback
from multiprocessing import Pipe
from pathlib import Path

import pytest

LEAVES = "leaves its process"
TIMES_OUT = "times out"
OUTSIDE = {"subprocess.Popen", "os.exec", "os.fork", "os.posix_spawn", "os.system"}
OUTSIDE |= {"socket.bind", "socket.connect", "socket.getaddrinfo"}


def run(
    items, limit, prepare=None, *, idle=0.0, before_each=None, sockets=None
) -> tuple[list[float], str | None]:
    """The seconds of each test that passed, and what happened to the next one, if there is one.

    A test may take `limit(item)` seconds, and `idle` more if it spends them waiting.
    It may connect to the Unix sockets in the folder `sockets`.
    """
    receiver, sender = Pipe(duplex=False)
    pid = os.fork()
    if pid == 0:
        try:
            if prepare:
                prepare()
            _run_here(items, sender, before_each or (lambda _: None), sockets)
        except Exception:  # noqa: BLE001  the fork must not return into pytest
            traceback.print_exc()
        finally:
            os._exit(0)
    sender.close()
    seconds = []
    try:
        receiver.recv()  # Without this message, `prepare` has failed, which is no fault of a test.
        for item in items:
            outcome = _wait(receiver, pid, limit(item), idle)
            if isinstance(outcome, str):
                return seconds, outcome
            seconds.append(outcome)
        return seconds, None
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        receiver.close()


def _wait(receiver, pid, limit, idle):
    cpu_before, started = _times(pid)
    while not receiver.poll(0.1):
        cpu, now = _times(pid)
        if cpu - cpu_before > limit:
            return "spins"
        if now - started > limit + idle:
            return TIMES_OUT
    try:
        return receiver.recv()
    except EOFError:
        return "crashes"


def _times(pid) -> tuple[float, float]:
    """The CPU seconds of the main thread, and a clock that stops while this thread waits for a core."""
    cpu, waited_for_a_core, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
    return int(cpu) / 1e9, time.monotonic() - int(waited_for_a_core) / 1e9


def _run_here(items, sender, before_each, sockets):
    def stop(reason):
        sender.send(reason)
        os._exit(0)

    class FirstFailure:
        @pytest.hookimpl(tryfirst=True)  # before pytest spends time on the traceback
        def pytest_runtest_makereport(self, call):
            if call.excinfo:
                # A timeout on virtual time comes at once, and does not depend on the machine.
                has_waited = call.excinfo.errisinstance(TimeoutError) and call.duration >= 1
                stop(TIMES_OUT if has_waited else "fails")

    def audit(event, arguments):
        if event in OUTSIDE and not (event == "socket.connect" and Path(str(arguments[1])).parent == sockets):
            stop(LEAVES)

    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    sys.addaudithook(audit)
    _posixsubprocess.fork_exec = lambda *_: stop(LEAVES)  # `multiprocessing` raises no event
    items[0].config.pluginmanager.register(FirstFailure())
    sender.send("ready")
    for item, following in zip(items, [*items[1:], None], strict=True):
        before_each(item.nodeid)
        _, started = _times("self")
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        seconds = _times("self")[1] - started
        before_each("")  # writes what was recorded, which a later failure would lose
        sender.send(seconds)
