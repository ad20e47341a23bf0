"""The file that the leader of a host locks. The kernel frees the lock when the process ends.

The leader keeps writing the state of its roles into the file. If the file stays the same, the leader hangs.
Another process then replaces the file, and the old leader stops its roles when it notices that.
"""

import fcntl
import logging
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from io import FileIO
from math import inf
from pathlib import Path
from typing import Final

import orjson

from tidelog.util.liveness import closed_in_children
from tidelog.util.private import create_folder

_logger: Final = logging.getLogger("tidelog")

_HUNG_SECONDS: Final = 10.0
"""By then, the consumer groups have given up on the leader too."""


class LockFile:
    """One process's view of the file.

    Attributes:
        problems: those that another holder has written. None until it has opened its roles.
        works: whether that holder has written that all its roles work.
        holder: its process id.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: FileIO | None = None
        self._seen, self._seen_at, self._looked_at = b"", -inf, -inf
        self.problems: dict[str, str] | None = None
        self.works, self.holder = False, 0
        self._cannot_write = False

    @property
    def is_silent(self) -> bool:
        """Whether another holder has stopped writing, and so will soon be replaced."""
        return time.monotonic() - self._seen_at > _HUNG_SECONDS / 2

    def hold(self) -> bool:
        """Keep the lock or try to take it. Returns whether this process should lead."""
        if self._is_current():
            return True
        self.release()
        try:
            if not self._path.parent.is_dir():
                create_folder(self._path.parent)
            file = os.fdopen(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", 0)
            closed_in_children.add(file)
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                line = file.readline()
                if self._cannot_write and not line:
                    return True  # the holder cannot write either, and will release the file at once
                self._cannot_write = False
                self._follow(line)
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

    def write(self, problems: Mapping[str, str] | None, *, works: bool) -> None:
        """Show that the leader is alive."""
        if self._file is not None:
            try:
                os.pwrite(
                    self._file.fileno(),
                    orjson.dumps([time.monotonic(), problems, works, os.getpid()]) + b"\n",
                    0,
                )
            except OSError:  # on a full disk, the others would replace this leader again and again
                self._cannot_write = True
                self.release()
            else:
                self._cannot_write = False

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
                os.fstat(self._file.fileno()), self._path.lstat()
            )
        return False

    def _follow(self, line: bytes) -> None:
        looked_at, self._looked_at = self._looked_at, time.monotonic()
        # After a break between two looks, an equal line may be that of another holder.
        if line != self._seen or self._looked_at - looked_at > _HUNG_SECONDS / 2:
            self._seen, self._seen_at = line, time.monotonic()
            if not line:  # a new holder has not written yet
                self.holder = 0
            with suppress(ValueError, TypeError):  # it is being written
                _, self.problems, self.works, self.holder = orjson.loads(line)
        elif time.monotonic() - self._seen_at > _HUNG_SECONDS:
            _logger.warning("The process that leads Tidelog on this host hangs, so another one takes over.")
            self._seen_at = time.monotonic()
            self._path.unlink(missing_ok=True)
