"""Whether the workers of this host respond, for `tidelog doctor --only worker`.

Each worker has a file in the temporary folder. It updates the file's time and holds a lock on it. The system
releases the lock when the process ends, even if it is killed.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import IO, Final

_logger: Final = logging.getLogger("tidelog.liveness")

_PREFIX: Final = "tidelog-worker-"
_UPDATE_SECONDS: Final = 20.0
"""How often a worker touches its file. The interval is long because each touch causes a write to disk."""
_STALE_SECONDS: Final = 60.0
"""Unlocked files are removed after this time. The delay protects a new file until its worker locks it."""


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
