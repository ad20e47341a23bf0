"""The limits at which a worker retires: it finishes its jobs and ends, so that a new process replaces it."""

from __future__ import annotations

import mmap
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidelog_events.errors import TidelogError


class WorkerRetired(TidelogError):
    """The worker has reached a limit and finished its jobs. Start a new process."""


@dataclass(frozen=True, slots=True)
class WorkerLimits:
    """When a worker retires. None is no limit.

    Attributes:
        jobs: how many attempts it starts.
        memory: bytes of resident memory. It is checked when an attempt ends, so even a process that is over
            the limit from its start gets work done.
    """

    jobs: int | None = None
    memory: int | None = None


NO_LIMITS: Final = WorkerLimits()


def resident_bytes() -> int:
    """The resident memory of this process. On systems without /proc, its peak so far."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        import resource  # Windows lacks it, and the harness imports this module

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1_024)
