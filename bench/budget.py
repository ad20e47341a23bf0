"""What a whole system uses: the CPU time of all its processes and servers, WAL, disk and requests."""

import ctypes
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple, dataclass
from operator import sub
from pathlib import Path
from typing import Any, Self

import asyncpg
import psutil

from bench.requests import counted_requests

_libc = ctypes.CDLL(None)
_SIZES = """
SELECT pg_current_wal_insert_lsn() - '0/0',
       (SELECT coalesce(sum(pg_total_relation_size(relid)), 0) FROM pg_stat_user_tables),
       pg_snapshot_xmax(pg_current_snapshot())::text
"""


@dataclass(frozen=True, slots=True)
class Usage:
    """What was used so far, in seconds and bytes.

    Attributes:
        requests: of Tidelog to Kafka.
        transactions: those of Kafka, or without any, those of Postgres that wrote.
    """

    cpu: float
    wal: int
    disk: int
    requests: int
    transactions: int

    def __sub__(self, earlier: Self) -> Usage:
        return Usage(*map(sub, astuple(self), astuple(earlier), strict=True))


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
        cpu = sum(cpu_seconds(psutil.Process(pid)) for pid in self.roots)
        wal, disk, writes = map(int, await self.database.fetchrow(_SIZES))
        for file in files:
            with suppress(FileNotFoundError):  # it was compacted meanwhile
                disk += file.stat().st_size
        requests, commits = counted_requests()
        return Usage(cpu, wal, disk, requests, commits or writes)


def cpu_seconds(root: psutil.Process) -> float:
    """Of a process and its descendants, also of those that have ended."""
    seconds = 0.0
    for process in (root, *root.children(recursive=True)):
        clock = ctypes.c_int()
        with suppress(psutil.NoSuchProcess, OSError):
            times = process.cpu_times()  # in steps of 10 ms, which is too coarse for an idle process
            if _libc.clock_getcpuclockid(process.pid, ctypes.byref(clock)) == 0:
                seconds += time.clock_gettime(clock.value) + times.children_user + times.children_system
    return seconds


async def postmaster(dsn: str) -> psutil.Process:
    """The first process of a Postgres on this machine."""
    connection = await asyncpg.connect(dsn)
    try:
        return psutil.Process(connection.get_server_pid()).parent()
    finally:
        await connection.close()
