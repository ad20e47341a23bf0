"""What the partitions of an engine share: the memory of the process, and the disk of the stores."""

import logging
import time
from collections import Counter
from collections.abc import Callable
from itertools import islice
from math import inf
from pathlib import Path
from typing import Final

from tidelog.core.state.cold import AnyJob
from tidelog.core.state.partition import PartitionState
from tidelog.inspection.shortage import Shortage
from tidelog.roles.engine import disk
from tidelog.util.clock import Reminder
from tidelog.util.formatting import byte_size
from tidelog.util.memory import memory_limit, resident_bytes
from tidelog_events.errors import TidelogError

logger = logging.getLogger("tidelog.engine")

_CHECK_SECONDS: Final = 5.0
_WARNING_SHARE: Final = 0.75
_BACKLOG_SHARE: Final = 0.5
"""A backlog is named earlier on the disk, because a job that ends is written again before it frees room."""
_COLD_JOB_BYTES: Final = 400
"""The least memory that a waiting job takes."""
_CAUSE_SHARE: Final = 0.25
"""With less of the memory than this, jobs are not to blame. The process may run handlers, too."""
_COPIES_OF_A_DECISION: Final = 8
"""A decision takes about five times its size in memory. The rest is for other partitions, since an engine
that is killed cannot note the failure."""
_COUNTED_SAMPLE: Final = 10_000
_READ_SAMPLE: Final = 100
"""A backlog is estimated from samples of these sizes, because a check holds up the event loop."""
_MEMORY_RUNBOOK: Final = "docs/runbooks/engine-is-down.md#an-engine-is-short-of-memory"
_DISK_RUNBOOK: Final = "docs/runbooks/engine-is-down.md#an-engine-is-short-of-disk-space"


class Capacity:
    """Shares one budget for dirty jobs among partitions, and warns before jobs fill the memory or the disk.

    Args:
        states: returns the states of the partitions that the engine serves.

    Attributes:
        shortages: what the last check has found.
        decision_room: the size of the largest decision that the memory had room for at the last check. It is
            0 once a large transaction has failed.
    """

    def __init__(self, states: Callable[[], list[PartitionState]] = list) -> None:
        self.shortages: tuple[Shortage, ...] = ()
        self.decision_room = 0
        self._has_large_failed = False
        self._states = states
        self._checked_at = -inf
        self._reminder = Reminder()

    def must_checkpoint(self, state: PartitionState, budget: int) -> bool:
        """Whether the dirty jobs of all partitions exceed a budget, and this one has its share or more."""
        size = state.dirty.size
        if size * state.partitions < budget:
            return False
        return size + sum(other.dirty.size for other in self._states() if other is not state) >= budget

    def note_large_failure(self, partition: int) -> None:
        """Make all further decisions small. Otherwise the same command would fail after each takeover."""
        if self._has_large_failed:
            return
        self._has_large_failed, self.decision_room = True, 0
        logger.warning(
            "Partition %d could not complete a large transaction. Until this engine restarts, it splits large"
            " cascades and signals. Set TIDELOG_SMALL_TRANSACTIONS=on to split them from the start.",
            partition,
        )

    def check(self, folder: Path | None, prefix: str) -> None:
        """Look for shortages every few seconds, and log them from time to time."""
        if time.monotonic() < self._checked_at + _CHECK_SECONDS:
            return
        self._checked_at, states = time.monotonic(), self._states()
        if not self._has_large_failed:
            self.decision_room = (memory_limit() - resident_bytes()) // _COPIES_OF_A_DECISION
        found = _short_of_memory(states), None if folder is None else _short_of_disk(states, folder, prefix)
        self.shortages = tuple(filter(None, found))
        if self.shortages:
            text = " ".join(f"This {one.what}. {one.advice} See {one.runbook}." for one in self.shortages)
            logger.log(self._reminder.log_level, "%s", text)


def _short_of_memory(states: list[PartitionState]) -> Shortage | None:
    used = resident_bytes()
    if sum(len(state.jobs) for state in states) * _COLD_JOB_BYTES < _CAUSE_SHARE * used:
        return None
    if used < _WARNING_SHARE * (limit := memory_limit()):
        return None
    return Shortage(
        f"engine uses {byte_size(used)} of its {byte_size(limit)} of memory, with {_backlog(states)}",
        "Stop what enqueues them, let them run or cancel them, or give the engines more memory.",
        _MEMORY_RUNBOOK,
    )


def _short_of_disk(states: list[PartitionState], folder: Path, prefix: str) -> Shortage | None:
    """Copies of other partitions count as room, since they give way."""
    sizes, room = disk.store_sizes(folder, prefix), disk.room(folder)
    used, limit = sum(sizes[state.partition] for state in states), sizes.total() + room.free
    if not room.total or used <= _BACKLOG_SHARE * limit:
        return None
    try:
        sample, step = _sample(states, _READ_SAMPLE)
        waiting = step * sum(state.jobs.peek(job).size for state, job in sample)
    except TidelogError:  # the store is damaged, which its partition deals with
        return None
    what = f"engine's stores take {byte_size(used)} of the {byte_size(limit)} that their disk has room for"
    if 2 * waiting > used:
        what += f", with {_backlog(states)}. These jobs have about {byte_size(waiting)} before compression"
        advice = "stop what enqueues them, and let them run or cancel them. Then purge them"
    elif used > _WARNING_SHARE * limit:
        what, advice = f"{what}, mostly for ended jobs and remembered keys", "shorten their retention"
    else:
        return None
    if 2 * limit < room.total:
        what += f". Other files take {byte_size(room.total - limit)} of that disk"
    return Shortage(what, f"Enlarge the disk of TIDELOG_STORE. Or {advice}.", _DISK_RUNBOOK)


def _backlog(states: list[PartitionState]) -> str:
    """How many jobs have not ended, and the queue with the most."""
    sample, step = _sample(states, _COUNTED_SAMPLE)
    queues = Counter(job.queue for _, job in sample)
    longest = "".join(f", {n * step:,} of them in the queue {name}" for name, n in queues.most_common(1))
    return f"about {len(sample) * step:,} unfinished jobs{longest}"


def _sample(states: list[PartitionState], most: int) -> tuple[list[tuple[PartitionState, AnyJob]], int]:
    """Some of the unfinished jobs, and how many jobs each stands for."""
    step = sum(len(state.jobs) for state in states) // most + 1
    jobs = ((state, job) for state in states for job in islice(state.jobs.values(), step // 2, None, step))
    return [(state, job) for state, job in jobs if not job.state.is_terminal], step
