"""`--hard-timeout`: the supervisor kills a worker whose handler holds the interpreter lock past its timeout.

Silence alone proves nothing: the lock's holder may be within its timeout, while its neighbours starve past
theirs. Checks are counted instead of seconds, so that a suspended host gets its time to recover.
"""

import asyncio
import logging
import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import DecodeError, json

from tidelog.handler.failure import keep_head_and_tail
from tidelog.roles.worker.driver.attempts import CANCEL_SECONDS
from tidelog.roles.worker.driver_port import LeaseKey
from tidelog.roles.worker.runner.scoreboard import SLOT_BYTES, TICK_SECONDS, AttemptEntry, Entry, ThreadEntry
from tidelog.runtime.supervisor import RoleProcess
from tidelog.util.formatting import escape
from tidelog.util.redaction import Redact, redacted
from tidelog_events.causes import attempt_timed_out
from tidelog_events.commands import Failure, Outcome, ReturnedOutcome
from tidelog_events.identity import queue_of
from tidelog_events.instants import Instant, Micros, from_seconds

logger = logging.getLogger("tidelog.worker")

_CHECK_SECONDS: Final = 2 * TICK_SECONDS
_DUMP_SECONDS: Final = 1.0
_FEW_SLEEPS: Final = 10


class _StuckWorker(NamedTuple):
    """The last look at a worker: all entries of its scoreboard, and the attempts that are to blame."""

    entries: list[Entry]
    culprits: list[AttemptEntry]

    @property
    def attempts(self) -> list[AttemptEntry]:
        """All attempts of the worker."""
        return [entry for entry in self.entries if isinstance(entry, AttemptEntry)]

    def must_fail(self, attempt: AttemptEntry) -> bool:
        """Whether an attempt is to blame, or had failed already. The job of any other attempt is released."""
        return attempt in self.culprits or attempt.has_failed

    def work_of(self, attempt: AttemptEntry) -> Micros:
        """An attempt that must fail has worked for its whole timeout. The jobs of a chunk share that time."""
        call = attempt.served_by or attempt.key
        jobs = [each for each in self.attempts if (each.served_by or each.key) == call]
        return from_seconds((attempt.timeout or 0) / len(jobs))


async def kill_if_stuck(
    worker: RoleProcess, redact: Redact, lease_seconds: float
) -> tuple[list[Outcome], list[bytes]] | None:
    """Watch a worker. If it is killed, return the outcomes of its attempts, and the repeats of its claims."""
    stuck = await _wait_until_stuck(worker, lease_seconds)
    if stuck is None:
        return None
    tracebacks = _redacted_tracebacks(stuck, await _kill_with_dump(worker), redact)
    outcomes: list[Outcome] = []
    for attempt in stuck.attempts:
        if stuck.must_fail(attempt):
            failure = _fail(attempt, tracebacks[attempt.key], is_culprit=attempt in stuck.culprits)
            failure.worked = stuck.work_of(attempt)
            outcomes.append(failure)
        else:
            outcomes.append(_release(attempt))
    return outcomes, [entry for entry in stuck.entries if isinstance(entry, bytes)]


async def _wait_until_stuck(worker: RoleProcess, lease_seconds: float) -> _StuckWorker | None:
    """Return once the worker has been stuck for longer than a cancel may take. None if it ends before."""
    tick = b""
    threads: dict[int, tuple[str, int]] = {}
    checks_in_a_row = 0
    while True:
        await asyncio.sleep(_CHECK_SECONDS)
        if worker.returncode is not None:
            return None
        earlier_tick = tick
        earlier_threads = threads
        tick = os.pread(worker.files[0], SLOT_BYTES, 0) if worker.files else b""
        if tick != earlier_tick or not any(tick):  # it still ticks, or has not begun to
            threads = {}
            checks_in_a_row = 0
            continue
        threads = dict(_threads(worker.pid))
        entries = list(_entries(worker.files[0]))
        culprits = _stuck(entries, earlier_threads, threads, lease_seconds)
        checks_in_a_row = checks_in_a_row + 1 if culprits else 0
        if checks_in_a_row * _CHECK_SECONDS > CANCEL_SECONDS:
            return _StuckWorker(entries, culprits)


async def _kill_with_dump(worker: RoleProcess) -> dict[int, str]:
    """Kill the worker, and return the stack of each of its threads by the thread's `ident`."""
    # A dump without the lock can crash or hang the process, so only a doomed one is asked for it.
    with suppress(ProcessLookupError):
        os.kill(worker.pid, signal.SIGRTMAX)
    await worker.end(timeout=_DUMP_SECONDS, kill_group=True)
    dump = os.pread(worker.files[1], os.fstat(worker.files[1]).st_size, 0).decode(errors="replace")
    return {int(ident, 16): lines for ident, lines in re.findall(r"hread (0x\w+).*\n((?:  .*\n)*)", dump)}


def _redacted_tracebacks(stuck: _StuckWorker, stacks: dict[int, str], redact: Redact) -> dict[LeaseKey, str]:
    """For each attempt that must fail, the frames of its threads, with the most recent call last."""
    threads = [entry for entry in stuck.entries if isinstance(entry, ThreadEntry)]
    tracebacks: dict[LeaseKey, str] = {}
    for attempt in filter(stuck.must_fail, stuck.attempts):
        key = attempt.served_by or attempt.key
        frames = "".join(stacks.get(thread.ident, "") for thread in threads if thread.key == key).splitlines()
        tracebacks[attempt.key] = redacted(redact, "".join(f"\n{frame}" for frame in reversed(frames)), "")
    return tracebacks


def _fail(attempt: AttemptEntry, traceback: str, *, is_culprit: bool) -> Failure:
    """The outcome of an attempt that has timed out. If the worker was killed because of it, log that."""
    job_id = attempt.key.job_id
    row: dict[str, Any] = {"job_id": job_id, "attempt": attempt.attempt}
    error = attempt_timed_out(attempt.timeout or 0, hangs=True)
    text = error + traceback
    if is_culprit:
        message = (
            "Killed the worker of job %s (%s), because a call did not release the interpreter lock. Run long "
            "calls into C, such as slow regular expressions, in a child process. Error: %s"
        )
        fields = row | {"queue": queue_of(job_id), "wire_name": attempt.wire_name}
        logger.critical(message, job_id, escape(attempt.wire_name), text, extra=fields)
    detail = None if attempt.is_encrypted else keep_head_and_tail(text)  # only the worker had the job's key
    return Failure(**row, lease=attempt.key.lease, error=error, failure_detail=detail)


def _release(attempt: AttemptEntry) -> ReturnedOutcome:
    """The outcome of a bystander, whose job keeps its place in the queue. The measure of its work is lost."""
    return ReturnedOutcome(
        job_id=attempt.key.job_id,
        attempt=attempt.attempt,
        lease=attempt.key.lease,
        next_due=Instant(attempt.due_time),
        worked=Micros(0),
    )


def _stuck(
    entries: list[Entry],
    earlier: dict[int, tuple[str, int]],
    threads: dict[int, tuple[str, int]],
    lease_seconds: float,
) -> list[AttemptEntry]:
    """The attempts that may hold the lock, if all of them are past their timeout."""
    # A thread that waits for the lock wakes and sleeps every few milliseconds. Its holder hardly ever does.
    in_call = {each for each in threads.keys() & earlier if threads[each][1] - earlier[each][1] < _FEW_SLEEPS}
    computing = {each for each in in_call if threads[each][0] == earlier[each][0] == "R"}
    if not computing and threads == earlier:  # the process is stopped
        return []
    holders = computing or in_call
    keys = {each.key for each in entries if isinstance(each, ThreadEntry) and each.native_id in holders}
    now = time.monotonic()
    # The holder may belong to no handler. The worker then gets the time in which its jobs can still succeed.
    is_lost = not keys and any(isinstance(tick, float) and now > tick + lease_seconds for tick in entries)
    attempts = (each for each in entries if isinstance(each, AttemptEntry))
    suspects = [each for each in attempts if {each.key, each.served_by} & keys or (is_lost and each.began_at)]
    are_overdue = (each.began_at and each.timeout and now > each.began_at + each.timeout for each in suspects)
    return suspects if all(are_overdue) else []


def _entries(file: int) -> Iterator[Entry]:
    for offset in range(0, os.fstat(file).st_size, SLOT_BYTES):
        with suppress(DecodeError):  # the slot is free
            yield json.decode(os.pread(file, SLOT_BYTES, offset).rstrip(b"\0"), type=Entry)


def _threads(pid: int) -> Iterator[tuple[int, tuple[str, int]]]:
    """The state of each thread, and how often it has gone to sleep."""
    with suppress(OSError):  # a thread has ended, so the lock was free
        for folder in Path(f"/proc/{pid}/task").iterdir():
            text = (folder / "status").read_text(encoding="latin-1")
            for state, sleeps in re.findall(r"(?s)\nState:\s+(\w).*\nvoluntary_ctxt_switches:\s+(\d+)", text):
                yield int(folder.name), (state, int(sleeps))
