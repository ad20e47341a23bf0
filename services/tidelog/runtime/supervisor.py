"""Child processes that run a role, and their restarts."""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final, Self

from tidelog.util.clock import unless_stopped
from tidelog.util.restarts import keep_running
from tidelog_events.errors import TidelogError

logger = logging.getLogger("tidelog.cli")

READY: Final = b"+"
KILL_SECONDS: Final = 15.0
"""Seconds between the end of the grace period and SIGKILL."""
EXIT_RETIRED: Final = 5
"""The exit code of a worker that has reached a limit. It is not 0, so that `Restart=on-failure` applies."""


class ProcessFailed(TidelogError):
    """A child process exited before it was ready.

    Attributes:
        code: its exit code, which this process exits with too.
    """

    def __init__(self, role: str, code: int) -> None:
        super().__init__(f"A {role} process exited with code {code} before it was ready; see its log.")
        self.code = code


class _ProcessEnded(Exception):
    """A child process has crashed."""


class RoleProcess:
    """`tidelog ROLE …` as a child process.

    It has its own process group, so that Ctrl-C reaches only the parent. It also has one end of a socket
    pair: when the parent ends, even by SIGKILL, the socket closes and the child stops. A worker also uses
    the socket to report that it is ready, and may then leave a message. It may also pass a pair of `files`,
    and its lock file. While that file is open in `locks`, no other worker reports the death.
    """

    def __init__(self, name: str, process: asyncio.subprocess.Process, lifeline: socket.socket) -> None:
        self.name = name
        self._process = process
        self._lifeline = lifeline
        self._received = bytearray()
        self.files: list[int] = []
        self.locks: list[int] = []
        asyncio.get_running_loop().add_reader(lifeline, self._receive)

    def _receive(self) -> None:
        with suppress(BlockingIOError):
            while (received := socket.recv_fds(self._lifeline, 65_536, 2))[0]:
                self._received += received[0]
                kept = self.locks if len(received[1]) == 1 else self.files
                kept[:0] = received[1]  # the newest come first, since a worker may be opened again
            asyncio.get_running_loop().remove_reader(self._lifeline)

    @classmethod
    async def start(
        cls,
        arguments: Sequence[str],
        *,
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
        stderr: IO[bytes] | None = None,
    ) -> Self:
        """Start a role. It logs to `stderr`, or to this process's standard error."""
        parent_end, child_end = socket.socketpair()
        parent_end.setblocking(False)
        child_end.setblocking(True)  # even if the application has set a default timeout
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "tidelog",
                *arguments,
                "--lifeline",
                str(child_end.fileno()),
                env=environment,
                cwd=directory,
                stdin=asyncio.subprocess.DEVNULL,
                stderr=stderr,
                pass_fds=(child_end.fileno(),),
                process_group=0,
            )
        except BaseException:
            parent_end.close()
            raise
        finally:
            child_end.close()
        return cls(arguments[0], process, parent_end)

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or the negative number of a signal; None while it runs."""
        return self._process.returncode

    def was_ready(self) -> bool:
        """Whether the process has called `report_ready`. Call this after `end`."""
        return bool(self._received)

    def message(self) -> bytes:
        """What the process has written after `report_ready`. Call this after `end`."""
        return bytes(self._received).lstrip(READY)

    async def wait(self) -> int:
        """Wait until the process has ended, and return its exit code."""
        return await self._process.wait()

    def request_stop(self, *, now: bool = False) -> None:
        """Ask for a graceful stop. After that, `now` makes it stop without waiting for its work."""
        if self._process.returncode is None:
            self._process.send_signal(signal.SIGINT if now else signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        if self._process.returncode is None:
            self._process.kill()

    async def end(self, *, timeout: float, kill_group: bool = False) -> int:
        """Wait until the process has ended, and return its exit code. Kills it after `timeout` seconds.

        With `kill_group`, the programs that are left in its process group are killed then.
        """
        try:
            async with asyncio.timeout(timeout):
                return await self._process.wait()
        except TimeoutError:
            logger.warning(
                "Killing %s (process %d): it did not stop in %.0f s.", self.name, self.pid, timeout
            )
            self.kill()
            return await self._process.wait()
        except asyncio.CancelledError:
            self.kill()
            await self._process.wait()
            raise
        finally:
            if kill_group:
                with suppress(ProcessLookupError, PermissionError):  # none is left that we may signal
                    os.killpg(self.pid, signal.SIGKILL)
            if self._lifeline.fileno() >= 0:  # an earlier call may have closed it
                self._receive()
                asyncio.get_running_loop().remove_reader(self._lifeline)
                self._lifeline.close()


def report_ready(lifeline: int | None) -> None:
    """Tell the parent process, if there is one, that this process has started successfully."""
    if lifeline is not None:
        with suppress(OSError):  # the parent has ended, which `stop_on_signals` notices
            os.write(lifeline, READY)


def pass_files(lifeline: int, *files: int) -> None:
    """Give the parent process duplicates of these descriptors."""
    with suppress(OSError), socket.socket(fileno=os.dup(lifeline)) as parent:  # the parent may have ended
        parent.setblocking(True)
        socket.send_fds(parent, [READY], files)


async def supervise_processes(
    arguments: Sequence[str],
    count: int,
    stop: asyncio.Event,
    *,
    grace_seconds: float,
    kill_groups: bool,
    on_message: Callable[[bytes], Awaitable[None]],
    metrics_folder: Path | None = None,
    watch: Callable[[RoleProcess], Awaitable[bool]] | None = None,
    may_finish: bool = False,
) -> None:
    """Run `count` processes of a role until `stop` is set, then stop them gracefully.

    A process that ends is restarted, whatever its exit code, because a handler may have ended it. But if a
    process exits before it was ever ready, the settings are probably wrong, and all processes are stopped.

    Args:
        arguments: the role and its options.
        count: how many processes to run.
        stop: the event that stops them.
        grace_seconds: how long they may take to finish their work.
        kill_groups: whether the programs that a process has started end with it.
        on_message: gets the message of a process that has ended, if it has left one.
        metrics_folder: Prometheus's multiprocess directory; None without `--metrics`.
        watch: runs until a process has ended, and returns whether it has killed that process.
        may_finish: whether a process that exits with 0 has done its work, and is not restarted.

    Raises:
        ProcessFailed: a process exited before it was ready.
    """
    shared = _Supervision(
        arguments=arguments,
        stop=stop,
        grace_seconds=grace_seconds,
        kill_groups=kill_groups,
        on_message=on_message,
        watch=watch,
        may_finish=may_finish,
    )
    slots = [
        _ProcessSlot(shared, None if metrics_folder is None else metrics_folder / str(number))
        for number in range(count)
    ]
    await asyncio.gather(*(keep_running(slot.run, stop, _report_end, pauses=(1.0, 60.0)) for slot in slots))
    if shared.failed_starts:
        # A process that ends before it is ready has failed, even with exit code 0.
        raise ProcessFailed(arguments[0], shared.failed_starts[0] or 1)


@dataclass(frozen=True, slots=True)
class _Supervision:
    """What all processes of `supervise_processes` share: its arguments, and the codes of failed starts."""

    arguments: Sequence[str]
    stop: asyncio.Event
    grace_seconds: float
    kill_groups: bool
    on_message: Callable[[bytes], Awaitable[None]]
    watch: Callable[[RoleProcess], Awaitable[bool]] | None
    may_finish: bool
    failed_starts: list[int] = field(default_factory=list)


class _ProcessSlot:
    """The place of one child process, which its successors take over."""

    def __init__(self, shared: _Supervision, metrics_file: Path | None) -> None:
        self._shared = shared
        self._metrics_file = metrics_file
        self._was_ever_ready = False

    async def run(self) -> bool:
        """Run one process to its end, and return whether the next one should start at once.

        Raises:
            _ProcessEnded: it has crashed, so the next one starts after a pause.
        """
        shared = self._shared
        metrics = [] if self._metrics_file is None else ["--metrics-file", str(self._metrics_file)]
        role = await RoleProcess.start([*shared.arguments, *metrics])
        watching = None if shared.watch is None else asyncio.ensure_future(shared.watch(role))
        try:
            await unless_stopped(shared.stop, role.wait())
        finally:
            code = await self._end(role)
        if role.was_ready():
            self._was_ever_ready = True
        if message := role.message():
            await shared.on_message(message)
        was_killed = watching is not None and await watching
        for file in role.files + role.locks:  # only now may the leases that are left expire
            os.close(file)
        return self._decide_restart(role, code, was_killed=was_killed)

    async def _end(self, role: RoleProcess) -> int:
        """Stop the process if it still runs, and return its exit code."""
        role.request_stop()
        timeout = self._shared.grace_seconds + KILL_SECONDS
        code = await role.end(timeout=timeout, kill_group=self._shared.kill_groups)
        if self._metrics_file is not None:
            from tidelog.metrics.serving import forget_process

            forget_process(self._metrics_file)
        return code

    def _decide_restart(self, role: RoleProcess, code: int, *, was_killed: bool) -> bool:
        """Return or raise as `run` does. A failed start stops all processes."""
        shared = self._shared
        if shared.stop.is_set():
            return False
        if shared.may_finish and self._was_ever_ready and code == 0:
            return False
        if code >= 0 and not self._was_ever_ready:
            shared.failed_starts.append(code)
            shared.stop.set()
            return False
        if code == EXIT_RETIRED or was_killed:
            return True
        how = f"ended with exit code {code}" if code >= 0 else f"was killed by signal {-code}"
        raise _ProcessEnded(f"{role.name} (process {role.pid}) {how}")


def _report_end(error: Exception, seconds: float) -> None:
    if not isinstance(error, _ProcessEnded):
        raise error
    logger.error(
        "%s. Restarting it in %g s. Its jobs run again when their leases expire, except those at their last "
        "attempt. To let these survive, set Retry(max_expiries=…).",
        *(error, seconds),
    )
