"""The folder `TIDELOG_STORE`: which stores it has, how large they are, and how much room is left."""

import fcntl
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

_LOCK_SECONDS: Final = 2.0
"""Another engine that holds a folder's lock for longer may be frozen."""
_threads: Final = Lock()


class StoreFolder(NamedTuple):
    """The folder of a store, with its bytes and the time of its last write, in seconds since 1970."""

    path: Path
    partition: int
    size: int
    written_at: float


class DiskSpace(NamedTuple):
    """The free and the total bytes of a disk."""

    free: int
    total: int


def stores_in(folder: Path, prefix: str) -> list[StoreFolder]:
    """The stores of an installation. Engines that share the folder may each have one of a partition."""
    return [
        StoreFolder(file.parent, int(match[1]), *_measure(file.parent))
        for file in folder.glob(f"{prefix}-[0-9]*/CURRENT")
        if (match := re.fullmatch(r"-(\d+)(-\d)?", file.parent.name.removeprefix(prefix)))
    ]


def store_sizes(folder: Path, prefix: str) -> Counter[int]:
    """The bytes of the largest store of each partition that has one."""
    sizes = Counter[int]()
    for store in stores_in(folder, prefix):
        sizes[store.partition] = max(sizes[store.partition], store.size)
    return sizes


def room(folder: Path) -> DiskSpace:
    """The room on a folder's disk. There is none if the folder is missing."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return DiskSpace(0, 0)
    return DiskSpace(usage.free, usage.total)


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Let one engine at a time open or delete a store. RocksDB's own lock ends before a deletion does."""
    with _threads, ExitStack() as stack:
        with suppress(OSError):  # the folder is missing, or its file system has no such locks
            stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY))
            deadline = time.monotonic() + _LOCK_SECONDS
            while time.monotonic() < deadline:
                with suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # a fork may share the descriptor
                    break
                time.sleep(0.01)
        yield


def _measure(path: Path) -> tuple[int, float]:
    size, written_at = 0, 0.0
    with suppress(OSError):  # an engine deletes the store
        for file in path.iterdir():
            with suppress(OSError):  # a compaction has replaced the file
                status = file.stat()
                size, written_at = size + status.st_size, max(written_at, status.st_mtime)
    return size, written_at
