"""A PostgreSQL server in a folder, started when it is needed: `embedded:FOLDER`.

Several processes may use one folder. Each has a shared lock on it, which the kernel releases if the process
is killed. The last process gets an exclusive lock, and stops the server.
"""

import asyncio
import atexit
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Final, Self

from tidelog_postgres.embedded_server import USERS_LOCK, ServerFolder
from tidelog_postgres.errors import EmbeddedPostgresError, ProjectionUnavailable
from tidelog_postgres.paths import is_missing

_PREFIX: Final = "embedded:"


def embedded_folder(address: str) -> Path | None:
    """The folder in `embedded:FOLDER`. None for any other address.

    Raises:
        EmbeddedPostgresError: the folder is missing.
    """
    if not address.startswith(_PREFIX):
        return None
    folder = address.removeprefix(_PREFIX)
    if not folder:
        raise EmbeddedPostgresError(
            "'embedded:' has no folder. Write embedded:FOLDER, for example embedded:pg"
        )
    return Path(folder).expanduser().resolve()


def require_server(address: str) -> None:
    """Raise `ProjectionUnavailable` if this is an embedded server that was never created."""
    folder = embedded_folder(address)
    if folder is not None and is_missing(folder):
        raise ProjectionUnavailable(
            f"There is no Postgres at {address}. Create it with `tidelog up` or `tidelog init`, change to "
            "the right directory, or set TIDELOG_POSTGRES."
        )


class EmbeddedPostgres:
    """A handle that keeps the server in a folder running from `start` to `stop`."""

    _in_use: ClassVar[dict[Path, _EmbeddedServer]] = {}
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self, folder: Path, server: _EmbeddedServer) -> None:
        self.folder = folder
        self.dsn = server.dsn
        self._server = server
        self._stopped = False

    @classmethod
    async def start(cls, folder: Path) -> Self:
        """Start the server, or use the one that another process started.

        If it is cancelled, it waits for the start and undoes it, since nobody else could.

        Raises:
            EmbeddedPostgresError: the package is not installed, or the server does not start.
        """
        starting = asyncio.get_running_loop().run_in_executor(None, cls.start_blocking, folder)
        try:
            return await _to_its_end(starting)
        except asyncio.CancelledError:
            if starting.exception() is None:
                await starting.result().stop()
            raise

    @classmethod
    def start_blocking(cls, folder: Path) -> Self:
        """As `start`, for callers without an event loop. Takes a second or two the first time."""
        with cls._lock:
            server = cls._in_use.get(folder)
            if server is None or server.is_inherited:
                server = cls._in_use[folder] = _EmbeddedServer(folder)
            else:
                server.ensure_running()
            server.users += 1
            return cls(folder, server)

    async def ensure_running(self) -> None:
        """Start the server again if it has died, for example because its disk was full.

        Raises:
            EmbeddedPostgresError: it does not start.
        """
        await asyncio.to_thread(self._ensure_running)

    def _ensure_running(self) -> None:
        with self._lock:
            if not self._stopped:
                self._server.ensure_running()

    async def stop(self) -> None:
        """Release the handle. The last process that uses the server stops it. May be repeated."""
        await _to_its_end(asyncio.get_running_loop().run_in_executor(None, self.stop_blocking))

    def stop_blocking(self) -> None:
        """As `stop`, for callers without an event loop."""
        with self._lock:
            if self._stopped:
                return
            self._stopped = True
            server = self._server
            server.users -= 1
            if not server.users and not server.is_inherited:
                del self._in_use[self.folder]
                server.release()


async def _to_its_end[T](work: asyncio.Future[T]) -> T:
    """Await work, and raise a cancellation only after it. The process may end without exit handlers."""
    try:
        return await asyncio.shield(work)
    finally:
        while not work.done():
            with suppress(asyncio.CancelledError):  # the first one is on its way
                await asyncio.wait([work])


class _EmbeddedServer:
    """The server in a folder, and this process's lock on it."""

    dsn: str

    def __init__(self, folder: Path) -> None:
        self.users = 0
        self._is_released = False
        self._pid = os.getpid()
        self._folder = ServerFolder(folder)
        import fcntl  # Windows lacks it, and its clients import this module

        try:
            self._lock_file = os.open(folder / USERS_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise EmbeddedPostgresError(
                f"the embedded Postgres cannot use the folder {folder}: {error}"
            ) from error
        try:
            if os.fstat(self._lock_file).st_uid == os.geteuid():
                os.fchmod(self._lock_file, 0o600)  # whoever can open it can hold the lock
            # Waits only while another process stops the server.
            fcntl.flock(self._lock_file, fcntl.LOCK_SH)
            self.ensure_running()
        except BaseException:
            os.close(self._lock_file)
            raise
        atexit.register(self.release)

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked since. Then the lock is its parent's, and it must not touch it."""
        return self._pid != os.getpid()

    def ensure_running(self) -> None:
        """Start the server if it is not running."""
        self.dsn = self._folder.start()

    def release(self) -> None:
        """Stop the server unless another process uses it."""
        import fcntl

        atexit.unregister(self.release)
        if self.is_inherited or self._is_released:  # during its exit, Python ignores `unregister`
            return
        self._is_released = True
        try:
            fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._folder.stop()
        except BlockingIOError:
            pass
        finally:
            fcntl.flock(self._lock_file, fcntl.LOCK_UN)  # forked processes have the file open, too
            os.close(self._lock_file)
