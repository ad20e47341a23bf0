"""Runs roles in only one of the processes of a host, the leader.

Leading saves connections, and guards nothing: consumer groups and the fence make any number of leaders safe.
So a process that cannot use the lock file simply leads.

The leader locks a file, which the kernel frees when the process ends. It keeps writing the problems of its
roles into that file. If the file stays the same, the leader hangs, or a forked child has inherited its lock.
Another process then replaces the file, and the old leader stops its roles when it notices that.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import orjson

from tidelog.runtime.health import RoleWatch
from tidelog.runtime.restarting import restarting
from tidelog.runtime.roles import OpenRole, Role
from tidelog.util.clock import pause
from tidelog.util.private import create_folder
from tidelog.util.together import meanwhile

_logger: Final = logging.getLogger("tidelog")

_POLL_SECONDS: Final = 0.1
_HUNG_SECONDS: Final = 10.0
"""By then, the consumer groups have given up on the leader too."""


class _LockFile:
    """`problems` are those that another leader has written. They are None until it has opened its roles."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO | None = None
        self._seen, self._seen_at = b"", time.monotonic()
        self.problems: dict[str, str] | None = None

    def hold(self) -> bool:
        """Keep the lock or try to take it. Returns whether this process should lead."""
        if self._is_current():
            return True
        self.release()
        try:
            if not self._path.parent.is_dir():
                create_folder(self._path.parent)
            file = os.fdopen(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0)
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._follow(file.readline())
                return False
            else:
                self._file = file
                file.truncate()
            finally:
                if self._file is None:
                    file.close()
        except OSError as error:
            _logger.debug("This process leads, because it cannot use %s: %s", self._path, error)
        return True

    def write(self, problems: Mapping[str, str] | None) -> None:
        """Show that the leader is alive."""
        if self._file is not None:
            try:
                os.pwrite(self._file.fileno(), orjson.dumps([time.monotonic(), problems]) + b"\n", 0)
            except OSError:  # on a full disk, the others would replace this leader again and again
                self.release()

    def release(self) -> None:
        """Let another process lead."""
        if self._file is not None:
            with suppress(OSError), self._file:
                if self._is_current():
                    self._path.unlink()
            self._file = None

    def _is_current(self) -> bool:
        with suppress(OSError):
            return self._file is not None and os.path.samestat(
                os.fstat(self._file.fileno()), self._path.stat()
            )
        return False

    def _follow(self, line: bytes) -> None:
        if line != self._seen:
            self._seen, self._seen_at = line, time.monotonic()
            with suppress(ValueError):  # it is being written
                self.problems = orjson.loads(line)[1]
        elif time.monotonic() - self._seen_at > _HUNG_SECONDS:
            _logger.warning("The process that leads Tidelog on this host hangs, so another one takes over.")
            self._seen_at = time.monotonic()
            self._path.unlink(missing_ok=True)


class Candidate:
    """A process that runs roles while it has a lock file. `watch` has the probes of these roles."""

    def __init__(self, path: Path, roles: Mapping[str, OpenRole], watch: RoleWatch) -> None:
        self._lock = _LockFile(path)
        self._roles = roles
        self._watch = watch
        self._leads = self._has_started = False

    def problems(self) -> Mapping[str, str]:
        """The problems of the roles, wherever they run. Thread-safe."""
        return self._watch.problems() if self._leads else self._lock.problems or {}

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Role]:
        """Wait until a leader has opened the roles, so that a new observer misses no later event.

        If this process is that leader, the errors of their start are raised.
        """
        async with meanwhile(self._keep_writing()), AsyncExitStack() as term:

            async def check() -> None:
                if not self._lock.hold():
                    await term.aclose()
                elif not self._leads:
                    await term.enter_async_context(self._leading())

            async def run(stop: asyncio.Event) -> None:
                while not stop.is_set():
                    await check()
                    await pause(stop, _POLL_SECONDS)

            await check()
            while not self._leads and self._lock.problems is None:
                await asyncio.sleep(_POLL_SECONDS)
                await check()
            self._has_started = True
            yield run

    @asynccontextmanager
    async def _leading(self) -> AsyncIterator[None]:
        """The successor starts when the engine has stopped, so it finds the engine's stores unlocked."""
        readers, must_start = dict(self._roles), not self._has_started
        engine = {"engine": readers.pop("engine")} if "engine" in readers else {}
        _logger.info("Process %d leads on this host, and runs: %s.", os.getpid(), ", ".join(self._roles))
        self._leads = True
        try:
            async with restarting(readers, self._watch, must_start=must_start):
                async with restarting(engine, self._watch, must_start=must_start):
                    yield
                self._lock.release()
        finally:
            self._lock.release()
            self._leads = False

    async def _keep_writing(self) -> None:
        while True:
            if self._leads and not any(probe.hangs for probe in self._watch.probes):
                self._lock.write(self.problems() if self._has_started else None)
            await asyncio.sleep(4 * _POLL_SECONDS)
