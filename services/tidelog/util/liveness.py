"""Which processes of this host respond, and which have died (docs/how-to/workers.md#dead-processes).

Each holds a lock on a file in the temporary folder, and updates the file's time. The system releases the lock
when the process ends, even if it is killed.

The files of `tidelog doctor --only worker` prove no death: a process loses their `lockf` when it closes any
descriptor of the file. So `watch_neighbours` has its own files, with `flock`. Such a file proves a death if
it is unlocked, still exists, and names its owner, who writes that name only after it has taken the lock.

A watch does three things with these files. It *checks* a few files of its own scope each second. It *reports*
each death that a check proves. And once a minute it *sweeps* the whole folder, which also deletes the files
that other scopes have abandoned.
"""

import asyncio
import fcntl
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from io import FileIO
from itertools import count
from pathlib import Path
from random import SystemRandom
from tempfile import gettempdir
from typing import IO, Final, NamedTuple, TypeAlias
from uuid import uuid4
from weakref import WeakSet

from tidelog_events.errors import TidelogError

ReportDeath: TypeAlias = Callable[[str], Awaitable[None]]

_logger: Final = logging.getLogger("tidelog.liveness")

_PREFIX: Final = "tidelog-worker-"
_UPDATE_SECONDS: Final = 20.0
"""How often a worker touches its file. The interval is long because each touch causes a write to disk."""
_STALE_SECONDS: Final = 60.0
"""Unlocked files are removed after this time. The delay protects a new file until its worker locks it."""
_CHECK_SECONDS: Final = 1.0
_ROUNDS_PER_SWEEP: Final = 60
_MAX_LIVING: Final = 5
"""A round ends after so many living neighbours, so the work of a host grows only linearly with its
processes. The order is random, so together they miss a death in fewer than 1 of 100 rounds."""
_ABANDONED_SECONDS: Final = 3_600.0
"""After this time, anybody may delete an unlocked file, because its installation has not come back."""

closed_in_children: Final[WeakSet[FileIO]] = WeakSet()
"""A forked child shares each `flock`, and would hide the death of its parent."""
os.register_at_fork(after_in_child=lambda: list(map(FileIO.close, closed_in_children)))


async def report_liveness(worker_id: str) -> None:
    """Update the file of a worker until cancelled. If the event loop hangs, the updates stop."""
    try:
        with _file_of(worker_id) as file:
            while True:
                with suppress(BlockingIOError):  # `silent_seconds` may hold the lock for a moment
                    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.utime(file.fileno())
                await asyncio.sleep(_UPDATE_SECONDS)
    except OSError as error:
        _logger.warning("`tidelog doctor --only worker` cannot see this worker: %s.", error)


@contextmanager
def _file_of(worker_id: str) -> Iterator[IO[bytes]]:
    path = Path(gettempdir(), f"{_PREFIX}{worker_id}")
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        try:
            yield file
        finally:
            path.unlink(missing_ok=True)


def remove_file_of(worker_id: str) -> None:
    """Delete the file that `report_liveness` has left behind in a worker that is known to be dead."""
    with suppress(OSError):
        Path(gettempdir(), f"{_PREFIX}{worker_id}").unlink()


def silent_seconds() -> dict[str, float]:
    """For each running worker of this host, the seconds since it updated its file."""
    found: dict[str, float] = {}
    for path in Path(gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError), path.open("r+b") as file:  # the worker has just ended, or is another user's
            silent = time.time() - os.fstat(file.fileno()).st_mtime
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                found[path.name.removeprefix(_PREFIX)] = silent
            else:
                if silent > _STALE_SECONDS:  # the worker was killed
                    path.unlink()
    return found


async def watch_neighbours(
    scope: str, owner: str, report: ReportDeath, share_lock: Callable[[int], None] | None = None
) -> None:
    """Hold a lock file, and report the deaths of the other owners in its scope, until cancelled.

    Args:
        scope: equal for all who can report each other.
        owner: what a neighbour passes to its `report` if this process dies.
        report: gets the owner of a file. If it raises a `TidelogError`, the file stays for a later check.
        share_lock: gets the descriptor of the file. No death is reported while a duplicate of it is open.
    """
    prefix = sha256(f"{_kernel_id()} {scope}".encode()).hexdigest()[:32]
    try:
        with _own_folder() as folder, _held_file(folder, f"{prefix}-{uuid4().hex}", owner) as file:
            if share_lock is not None:
                share_lock(file.fileno())
            neighbours = _Neighbours(folder, prefix, report)
            for number in count():
                if number % _ROUNDS_PER_SWEEP == 0:
                    os.utime(file.fileno())  # so that it does not look abandoned as soon as this process dies
                    await neighbours.sweep()
                else:
                    await neighbours.check_some()
                await asyncio.sleep(_CHECK_SECONDS)
    except OSError as error:
        _logger.info("If this process is killed, the others will wait for its timeouts: %s.", error)


class _Neighbours:
    """The lock files in a folder. Those whose names begin with `prefix` belong to our scope."""

    def __init__(self, folder: int, prefix: str, report: ReportDeath) -> None:
        self._folder = folder
        self._prefix = prefix
        self._report = report

    async def check_some(self) -> None:
        """Check the files of our scope, until enough living neighbours were found."""
        living = 0
        for name in _in_random_order(self._names(self._prefix)):
            if await self._check(name):
                living += 1
                if living == _MAX_LIVING:
                    return

    async def sweep(self) -> None:
        """Check all files of our scope, and delete the abandoned files of other scopes."""
        for name in _in_random_order(self._names()):
            if name.startswith(self._prefix):
                await self._check(name)
            else:
                self._delete_if_abandoned(name)

    async def _check(self, name: str) -> bool:
        """Return whether a file's process lives. If it has died, report that, and delete the file."""
        with suppress(OSError, TidelogError), _open(self._folder, name, "r+") as file:
            label = _read_label(file)
            if label.owner is None and not label.is_old:  # its process may be about to lock it
                return False
            if not _lock(file):
                return True
            if label.owner is not None:
                await self._report_unless_deleted(file, label.owner)
            os.unlink(name, dir_fd=self._folder)
        return False

    async def _report_unless_deleted(self, file: FileIO, owner: str) -> None:
        # An owner that stops deletes its file before it unlocks it, as does a neighbour that reports it.
        if os.fstat(file.fileno()).st_nlink:
            await self._report(owner)

    def _delete_if_abandoned(self, name: str) -> None:
        with suppress(OSError), _open(self._folder, name, "r+") as file:
            if _read_label(file).is_old and _lock(file):
                os.unlink(name, dir_fd=self._folder)

    def _names(self, prefix: str = "") -> list[str]:
        with suppress(OSError):  # the process may be out of descriptors for a moment
            return [name for name in os.listdir(self._folder) if name.startswith(prefix)]  # noqa: PTH208
        return []


def _in_random_order(names: list[str]) -> Iterator[str]:
    """Take the names out of the list. Unlike a shuffle, this costs nothing for those that are not used."""
    while names:
        yield names.pop(SystemRandom().randrange(len(names)))


class _FileLabel(NamedTuple):
    """What a lock file says about itself.

    Attributes:
        owner: None if the file is not locked yet, or is a copy.
        is_old: whether it was last touched so long ago that it is abandoned, unless it is locked.
    """

    owner: str | None
    is_old: bool


def _read_label(file: FileIO) -> _FileLabel:
    status = os.fstat(file.fileno())
    owner, _, inode = os.pread(file.fileno(), 4_096, 0).rpartition(b"\n")
    return _FileLabel(
        owner=owner.decode(errors="replace") if inode == b"%d" % status.st_ino else None,
        is_old=time.time() - status.st_mtime > _ABANDONED_SECONDS,
    )


@contextmanager
def _own_folder() -> Iterator[int]:
    path = Path(gettempdir(), f"tidelog-locks-{os.geteuid()}")
    path.mkdir(0o700, exist_ok=True)
    with ExitStack() as stack:
        stack.callback(os.close, folder := os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
        if (status := os.fstat(folder)).st_uid != os.geteuid() or status.st_mode & 0o022:
            raise PermissionError(f"another account can write to {path}")
        yield folder


@contextmanager
def _held_file(folder: int, name: str, owner: str) -> Iterator[FileIO]:
    with _open(folder, name, "x") as file:
        try:
            with _open(folder, name, "r+") as rival:
                if not _lock(file) or _lock(rival):
                    raise OSError("the temporary folder does not support locks")
            file.write(f"{owner}\n{os.fstat(file.fileno()).st_ino}".encode())
            yield file
        finally:
            if not file.closed:  # otherwise this is a forked child
                with suppress(FileNotFoundError):
                    os.unlink(name, dir_fd=folder)


def _open(folder: int, name: str, mode: str) -> FileIO:
    extra = os.O_NOFOLLOW | os.O_NONBLOCK
    file = FileIO(name, mode, opener=lambda path, flags: os.open(path, flags | extra, 0o600, dir_fd=folder))
    closed_in_children.add(file)
    return file


def _lock(file: FileIO) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _kernel_id() -> str:
    """Hosts that share a folder may not see each other's locks."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    return socket.gethostname()
