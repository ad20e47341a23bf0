"""What a whole system uses: the CPU time of all its processes and servers, WAL and disk."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import psutil

_libc = ctypes.CDLL(None)
_SIZES = """
SELECT pg_current_wal_insert_lsn() - '0/0',
       (SELECT coalesce(sum(pg_total_relation_size(relid)), 0) FROM pg_stat_user_tables)
"""


@dataclass(frozen=True, slots=True)
class Usage:
    """What was used so far, in seconds and bytes."""

    cpu: float
    wal: int
    disk: int

    def __sub__(self, earlier: Self) -> Usage:
        return Usage(self.cpu - earlier.cpu, self.wal - earlier.wal, self.disk - earlier.disk)


@dataclass(frozen=True, slots=True)
class Meter:
    """Reads the usage of a system.

    Attributes:
        database: a connection of asyncpg.
        roots: the processes that count, with all their descendants.
    """

    database: Any
    roots: Iterable[int]

    async def read(self, files: Iterable[Path]) -> Usage:
        """`files` count as disk, beside the tables and indexes of the database."""
        cpu = sum(_cpu_seconds(psutil.Process(pid)) for pid in self.roots)
        wal, disk = map(int, await self.database.fetchrow(_SIZES))
        for file in files:
            with suppress(FileNotFoundError):  # it was compacted meanwhile
                disk += file.stat().st_size
        return Usage(cpu, wal, disk)


def _cpu_seconds(root: psutil.Process) -> float:
    """Of a process and its descendants, also of those that have ended."""
    seconds = 0.0
    for process in (root, *root.children(recursive=True)):
        clock = ctypes.c_int()
        with suppress(psutil.NoSuchProcess, OSError):
            times = process.cpu_times()  # in steps of 10 ms, which is too coarse for an idle process
            if _libc.clock_getcpuclockid(process.pid, ctypes.byref(clock)) == 0:
                seconds += time.clock_gettime(clock.value) + times.children_user + times.children_system
    return seconds
