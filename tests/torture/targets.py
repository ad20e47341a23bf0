"""The processes that a run kills and pauses: roles, the broker and PostgreSQL."""

import asyncio
import os
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final

from tests.cli.running import is_alive
from tests.providers.hosts import Host
from tests.providers.kafka_broker import Broker
from tests.providers.postgres import server_folder

from tidelog.runtime.supervisor import RoleProcess
from tidelog.util.clock import pause
from tidelog_postgres.embedded import EmbeddedPostgres

_ROOT: Final = Path(__file__).parents[2]
_RESTART_SECONDS: Final = 0.5
_START_SECONDS: Final = 10.0
_STOP_SECONDS: Final = 30.0
_CRASH_SECONDS: Final = 10.0


@dataclass(slots=True)
class Role:
    """A role that is restarted when its process ends, as a supervisor does.

    Attributes:
        name: also of its log file, to which all its processes append.
        arguments: of `tidelog`.
        host: where it runs, if not beside the servers.
        exits: the exit codes of processes that ended without being stopped or killed.
        last_exit: the exit code of the process that was stopped at the end.
    """

    name: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    folder: Path
    host: Host | None = None
    exits: list[int] = field(default_factory=list)
    last_exit: int | None = None
    _process: RoleProcess | None = None
    _is_running: asyncio.Event = field(default_factory=asyncio.Event)
    _away_seconds: float = 0.0

    @property
    def log_file(self) -> Path:
        return self.folder / f"{self.name}.log"

    @property
    def pid(self) -> int | None:
        """The id of its process, if one is running."""
        return self._process.pid if self._process is not None and self._is_running.is_set() else None

    @property
    def tracebacks(self) -> int:
        """How many tracebacks are in its log file."""
        return self.log_file.read_text(encoding="utf-8", errors="replace").count("Traceback")

    async def supervise(self, stop: asyncio.Event) -> None:
        """Keep it running until `stop` is set, then stop it gracefully. A cancellation kills it."""
        while not stop.is_set():
            await self._run(stop)
            await pause(stop, max(_RESTART_SECONDS, self._away_seconds))
            self._away_seconds = 0.0

    async def _start(self, log: IO[bytes]) -> RoleProcess:
        if self.host is None:
            return await RoleProcess.start(
                self.arguments, environment=self.environment, directory=_ROOT, stderr=log
            )
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with theirs:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "tidelog", *self.arguments, "--lifeline", str(theirs.fileno())),
                env=self.environment,
                cwd=_ROOT,
                stderr=log,
                pass_fds=[theirs.fileno()],
                process_group=0,
                preexec_fn=self.host.enter,
            )
        return RoleProcess(self.arguments[0], process, ours)

    async def _run(self, stop: asyncio.Event) -> None:
        with self.log_file.open("ab") as log:
            process = await self._start(log)
        self._process = process
        self._is_running.set()
        exited, stopping = asyncio.ensure_future(process.wait()), asyncio.ensure_future(stop.wait())
        either: list[asyncio.Future[Any]] = [exited, stopping]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not exited.done():
                process.request_stop()
                self.last_exit = await process.end(timeout=_STOP_SECONDS)
            elif not self._away_seconds:
                self.exits.append(exited.result())
        finally:
            self._is_running.clear()
            for future in either:
                future.cancel()
            await process.end(timeout=0.0)

    async def kill(self, seconds: float) -> None:
        pid = await self._running_pid()
        self._away_seconds = max(seconds, _RESTART_SECONDS)
        _signal(pid, signal.SIGKILL)
        await asyncio.sleep(seconds)

    async def pause(self, seconds: float) -> None:
        pid = await self._running_pid()
        _signal(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            _signal(pid, signal.SIGCONT)

    async def _running_pid(self) -> int:
        async with asyncio.timeout(_START_SECONDS):
            await self._is_running.wait()
        assert self._process is not None
        return self._process.pid


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):  # it has just ended
        os.kill(pid, number)


@asynccontextmanager
async def running(roles: Sequence[Role]) -> AsyncIterator[None]:
    """Run roles, and stop them at the end of the block. If the block fails, they are killed."""
    stop = asyncio.Event()
    supervisors = [asyncio.create_task(role.supervise(stop)) for role in roles]
    try:
        yield
        stop.set()
        await asyncio.gather(*supervisors)
    finally:
        for supervisor in supervisors:
            supervisor.cancel()
        await asyncio.gather(*supervisors, return_exceptions=True)


class Kafka:
    """A broker as a target."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    async def kill(self, seconds: float) -> None:
        await asyncio.to_thread(self._broker.kill)
        try:
            await asyncio.sleep(seconds)
        finally:
            await asyncio.to_thread(self._broker.start)

    async def pause(self, seconds: float) -> None:
        self._broker.pause()
        try:
            await asyncio.sleep(seconds)
        finally:
            self._broker.resume()


class Postgres:
    """An embedded PostgreSQL as a target. It keeps its address."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._servers = [EmbeddedPostgres.start_blocking(folder)]
        self.dsn = self._servers[0].dsn

    async def kill(self, seconds: float, while_down: Callable[[Path], object] | None = None) -> None:
        """End it without a checkpoint, so that it has to recover. `while_down` gets its data folder."""
        await asyncio.to_thread(self._crash)
        try:
            if while_down is not None:
                await asyncio.to_thread(while_down, self._folder / "data")
            await asyncio.sleep(seconds)
        finally:
            self._servers.append(await asyncio.to_thread(EmbeddedPostgres.start_blocking, self._folder))

    async def pause(self, seconds: float) -> None:
        server = self._pid()
        _signal(server, signal.SIGSTOP)  # first, so that it starts no more children
        pids = [*_children(server), server]
        for pid in pids:
            _signal(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            for pid in pids:
                _signal(pid, signal.SIGCONT)

    def stop(self) -> None:
        for server in self._servers:
            server.stop_blocking()

    def _pid(self) -> int:
        pid_file = self._folder / "data" / "postmaster.pid"
        return int(pid_file.read_text(encoding="utf-8").partition("\n")[0])

    def _crash(self) -> None:
        server = self._pid()
        _signal(server, signal.SIGSTOP)  # first, so that it starts no more children
        # The children as well: they would hold the shared memory for a while.
        pids, deadline = [server, *_children(server)], time.monotonic() + _CRASH_SECONDS
        for pid in pids:
            _signal(pid, signal.SIGKILL)
        while any(map(is_alive, pids)):
            if time.monotonic() > deadline:
                raise TimeoutError(f"PostgreSQL (process {server}) did not end within {_CRASH_SECONDS:g} s")
            time.sleep(0.01)


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    """Run a PostgreSQL that can be killed."""
    with server_folder() as folder:
        postgres = Postgres(folder)
        try:
            yield postgres
        finally:
            postgres.stop()
