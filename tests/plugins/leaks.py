"""Fails the test that leaves a thread, a socket or a process behind, instead of some later test.

Whatever appears while a fixture of a wider scope is set up belongs to that fixture, and must end with it.
Everything else must end with the running test. Garbage is collected after each test, so the warning about an
unclosed file or a coroutine that was never awaited reaches the right test, too.

It misses a process that has neither its parent nor its inherited environment, and the warnings of garbage
that was still in use when its test ended. A process of the fork server shows only by its socket.
"""

import gc
import os
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import psutil
import pytest
from _pytest.threadexception import collect_thread_exception
from _pytest.unraisableexception import collect_unraisable
from anyio._backends._asyncio import _threadpool

_OWNER = "TESTS_PROCESS_OWNER"
"""Processes inherit this variable, which shows their owner even after their parent has ended."""
_serials = count()


@dataclass(frozen=True)
class _Socket:
    descriptor: int
    inode: int

    def __str__(self) -> str:
        known = [each for each in psutil.Process().net_connections("all") if each.fd == self.descriptor]
        return "a socket" + "".join(f" from {each.laddr!r} to {each.raddr!r}" for each in known)


def _sockets() -> Iterator[_Socket]:
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208
        with suppress(OSError):
            if stat.S_ISSOCK((found := os.fstat(descriptor)).st_mode):
                yield _Socket(descriptor, found.st_ino)


class _ProcessIds:
    """The ids of all processes, and of some that have ended. Listing them takes longer than many tests do."""

    def __init__(self) -> None:
        self._ids: set[int] = set()
        self._newest = 0

    def read(self) -> set[int]:
        """Linux numbers processes and threads in ascending order, so a few new ids can be tried singly."""
        newest = int(Path("/proc/loadavg").read_bytes().split()[-1])
        if 0 < self._newest <= newest < self._newest + 50:
            self._ids.update(filter(psutil.pid_exists, range(self._newest + 1, newest + 1)))
        else:
            self._ids = set(psutil.pids())
        self._newest = newest
        return self._ids


_process_ids = _ProcessIds()


def _resources() -> set[threading.Thread | _Socket | int]:
    """The threads and sockets of this process, and the ids of all processes."""
    # Python lists a thread of a library in C from its first callback on, and never learns that it has ended.
    threads = [each for each in threading.enumerate() if not isinstance(each, threading._DummyThread)]  # noqa: SLF001
    return {*threads, *_sockets(), *_process_ids.read()}


class _Owner:
    """A test, or a fixture that outlives it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.foreign = _resources()
        self.created: set[threading.Thread | _Socket | int] = set()
        self.tag = os.environ[_OWNER] = f"{os.getpid()}-{next(_serials)}"

    def take_new_resources(self) -> None:
        self.created = _resources() - self.foreign

    def end(self, seconds: float) -> list[str]:
        """Wait for what is about to end. Then name the rest, and kill the processes among it."""
        deadline = time.monotonic() + seconds
        while (left := self._left()) and time.monotonic() < deadline:
            time.sleep(0.01)
            gc.collect()
        leaks = []
        for each in left:
            with suppress(psutil.NoSuchProcess):
                leaks.append(f"{self.name} has left behind {_describe(each)}.")
                if isinstance(each, int):
                    psutil.Process(each).kill()
        return leaks

    def _left(self) -> list[threading.Thread | _Socket | int]:
        left = self.created and self.created & _resources()
        return [each for each in left if not isinstance(each, int) or self._has_started(each)]

    def _has_started(self, pid: int) -> bool:
        try:
            process = psutil.Process(pid)
            tag = process.environ().get(_OWNER)
            if any(tag == fixture.tag for fixture in _fixtures.values()):
                return False
            is_ours = tag == self.tag or process.ppid() == os.getpid()
            return is_ours and process.status() != psutil.STATUS_ZOMBIE
        except psutil.Error, OSError:
            return False


def _describe(resource: threading.Thread | _Socket | int) -> str:
    if isinstance(resource, int):
        return f"the process `{' '.join(psutil.Process(resource).cmdline())}`"
    return f"the thread {resource.name}" if isinstance(resource, threading.Thread) else str(resource)


_running: list[_Owner] = []
"""The test, and the fixtures that are being set up for it."""
_fixtures: dict[pytest.FixtureDef, _Owner] = {}
_ended: list[_Owner] = []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("leak_seconds", "how long a thread, socket or process may take to end", default="15")


def pytest_collection_finish() -> None:
    gc.set_threshold(10_000)
    _threadpool.max_idle_time = 0.02  # a test would wait ten seconds for the idle threads of a web route


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup():
    gc.freeze()  # so that a collection visits only the objects of this test
    _running[:] = [_Owner("The test")]
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef):
    if fixturedef.scope == "function":
        return (yield)
    owner = _fixtures[fixturedef] = _Owner(f"The fixture `{fixturedef.argname}`")
    _running.append(owner)
    try:
        return (yield)
    finally:
        _running.pop().take_new_resources()
        os.environ[_OWNER] = _running[-1].tag
        for outer in _running:
            outer.foreign |= owner.created


def pytest_fixture_post_finalizer(fixturedef: pytest.FixtureDef) -> None:
    if fixturedef in _fixtures:
        _ended.append(_fixtures.pop(fixturedef))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item):
    try:
        return (yield)
    finally:
        _running[0].take_new_resources()
        owners, _ended[:] = [_running[0], *_ended], []
        getattr(item, "funcargs", {}).clear()
        gc.collect()
        leaks = [leak for each in owners for leak in each.end(float(item.config.getini("leak_seconds")))]
        try:
            collect_unraisable(item.config)  # pytest has done so too early, and would blame the next test
            collect_thread_exception(item.config)
        finally:
            if leaks:
                pytest.fail("\n".join(leaks), pytrace=False)
