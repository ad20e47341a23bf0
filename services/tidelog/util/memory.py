"""How much memory this process uses, and how much it may use."""

import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUPS: Final = Path("/sys/fs/cgroup")
_MEMBERSHIPS: Final = Path("/proc/self/cgroup")


def resident_bytes() -> int:
    """The resident memory of this process. On systems without /proc, its peak so far."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        import resource  # Windows lacks it, and the harness imports this module

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1_024)


def memory_limit(cgroups: Path = _CGROUPS, memberships: Path = _MEMBERSHIPS) -> int:
    """The lowest limit of this process's control groups, as of a container, or else the host's memory."""
    limits = [os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE]
    with suppress(OSError):
        for line in memberships.read_text().splitlines():
            _, controller, group = line.split(":", 2)
            name = "memory.limit_in_bytes" if controller else "memory.max"
            # A container may see its own group as the root.
            for each in (Path(group), *Path(group).parents) if controller in ("", "memory") else ():
                with suppress(OSError, ValueError):  # the file says "max" if there is no limit
                    limits.append(int((cgroups / controller / each.relative_to("/") / name).read_text()))
    return min(limits)
