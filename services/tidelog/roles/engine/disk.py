"""The folder `TIDELOG_STORE`: which stores it has, how large they are, and how much room is left."""

from __future__ import annotations

import re
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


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


def _measure(path: Path) -> tuple[int, float]:
    size, written_at = 0, 0.0
    with suppress(OSError):  # an engine deletes the store
        for file in path.iterdir():
            with suppress(OSError):  # a compaction has replaced the file
                status = file.stat()
                size, written_at = size + status.st_size, max(written_at, status.st_mtime)
    return size, written_at
