"""Kills the programs of the handlers that a stopping worker gives up. Their jobs will run again.

The process group cannot be killed, as a supervisor does it, since it includes this process and perhaps a
web server. So each program that a handler starts with `subprocess` is recorded. If the process is the
worker's own, every other child that is younger than such a handler counts too, like one of `os.system`.

A program in a session of its own is meant to outlive its parent, and survives. The embedded Postgres is one.
Only Linux shows the descendants of a program, and the children that were not recorded.
"""

import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from tidelog.handler.context import running_job
from tidelog.roles.worker.outcomes import logger
from tidelog.roles.worker.runner.execution import first_of_chunk
from tidelog.util.formatting import first_few, plural
from tidelog_events.identity import JobId

_HELPERS: Final = (b"multiprocessing.resource_tracker", b"multiprocessing.forkserver")
"""These serve the whole process, whichever handler has caused their start, and end with it."""

_started_by: Final[WeakKeyDictionary[subprocess.Popen[Any], JobId]] = WeakKeyDictionary()


class _Process(NamedTuple):
    """A running process. It has started before `started_by`, on the monotonic clock."""

    pid: int
    parent: int
    started_by: float


@cache
def record_programs() -> None:
    """From now on, record which job starts each program. An audit hook would not learn the process id."""
    start = subprocess.Popen.__init__

    @wraps(start)
    def start_and_record(self: subprocess.Popen[Any], *args: Any, **options: Any) -> None:
        start(self, *args, **options)
        if (context := running_job.get() or first_of_chunk.get()) is not None:
            _started_by[self] = JobId(context.job_id)

    subprocess.Popen.__init__ = start_and_record  # type: ignore[method-assign]


def kill_programs(handlers: Mapping[JobId, float], *, owns_process: bool) -> None:
    """Kill the programs of handlers, each of which began at the given time of the monotonic clock."""
    children = defaultdict[int, list[_Process]](list)
    for process in _processes():
        children[process.parent].append(process)
    recorded = dict(_recorded())
    pids = {pid for pid, job_id in recorded.items() if job_id in handlers}
    helpers = {child.pid for child in children[os.getpid()] if _is_helper(child.pid)}
    if owns_process:
        since = min(handlers.values())
        parents = os.getpid(), *helpers  # the fork server starts the processes of `multiprocessing`
        unknown = [child for parent in parents for child in children[parent] if child.pid not in recorded]
        pids.update(child.pid for child in unknown if child.started_by >= since)
    left, spared, killed = sorted(pids), helpers | _pooled(), 0
    while left:  # parents first, so that no script continues with its next command
        pid = left.pop()
        with suppress(OSError):  # it has ended, or belongs to another account
            if os.getsid(pid) == os.getsid(0):
                left += [child.pid for child in children[pid]]
                if pid not in spared:
                    os.kill(pid, signal.SIGKILL)
                    killed += 1
    if killed:
        logger.warning(
            "Killed %s that these interrupted jobs had started: %s.",
            plural(killed, "program"),
            first_few(list(handlers)),
        )


def _recorded() -> Iterator[tuple[int, JobId]]:
    for reference in _started_by.keyrefs():  # a copy, since handlers may add programs meanwhile
        program = reference()
        if program is not None and program.returncode is None:
            yield program.pid, _started_by[program]


def _pooled() -> set[int]:
    """The daemons of `multiprocessing`. Its exit handler ends them, and needs the locks that they hold."""
    multiprocessing = sys.modules.get("multiprocessing")
    children = [] if multiprocessing is None else multiprocessing.active_children()
    return {child.pid for child in children if child.daemon}


def _is_helper(pid: int) -> bool:
    with suppress(OSError):
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
        return any(helper in command for helper in _HELPERS)
    return False


def _processes() -> Iterator[_Process]:
    if not hasattr(time, "CLOCK_BOOTTIME"):  # only Linux has it
        return
    booted_at = time.monotonic() - time.clock_gettime(time.CLOCK_BOOTTIME)
    tick_seconds = 1 / os.sysconf("SC_CLK_TCK")
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):  # it has ended
            # The fields follow the name, which may contain anything. See proc_pid_stat(5).
            state, parent, *others = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            if state != b"Z":
                yield _Process(
                    int(folder.name), int(parent), booted_at + (int(others[17]) + 1) * tick_seconds
                )
