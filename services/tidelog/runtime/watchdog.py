"""`--hard-timeout`: the supervisor kills a worker whose handler holds the interpreter lock past its timeout.

Silence alone proves nothing: the lock's holder may be within its timeout, while its neighbours starve past
theirs. Checks are counted instead of seconds, so that a suspended host gets its time to recover.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec import DecodeError, json

from tidelog.handler.failure import keep_head_and_tail
from tidelog.roles.worker.driver.attempts import CANCEL_SECONDS
from tidelog.roles.worker.runner.scoreboard import SLOT_BYTES, TICK_SECONDS, AttemptEntry, Entry, ThreadEntry
from tidelog.runtime.supervisor import RoleProcess
from tidelog.util.formatting import escape
from tidelog.util.redaction import Redact, redacted
from tidelog_events.causes import attempt_timed_out
from tidelog_events.commands import Failure, Outcome, ReturnedOutcome
from tidelog_events.identity import queue_of
from tidelog_events.instants import Instant

logger = logging.getLogger("tidelog.worker")

_CHECK_SECONDS: Final = 2 * TICK_SECONDS
_DUMP_SECONDS: Final = 1.0
_FEW_SLEEPS: Final = 10


async def kill_if_stuck(
    worker: RoleProcess, redact: Redact, lease_seconds: float
) -> tuple[list[Outcome], list[bytes]] | None:
    """Watch a worker. If it is killed, return the outcomes of its attempts, and the repeats of its claims."""
    checks, tick, threads = 0, b"", dict[int, tuple[str, int]]()
    entries: list[Entry] = []
    stuck: list[AttemptEntry] = []
    while checks * _CHECK_SECONDS <= CANCEL_SECONDS:
        await asyncio.sleep(_CHECK_SECONDS)
        if worker.returncode is not None:
            return None
        earlier_tick, tick = tick, os.pread(worker.files[0], SLOT_BYTES, 0) if worker.files else b""
        is_silent = tick == earlier_tick and any(tick)
        earlier, threads = threads, dict(_threads(worker.pid) if is_silent else ())
        entries = list(_entries(worker.files[0]) if is_silent else ())
        stuck = _stuck(entries, earlier, threads, lease_seconds)
        checks = checks + 1 if stuck else 0
    # A dump without the lock can crash or hang the process, so only a doomed one is asked for it.
    with suppress(ProcessLookupError):
        os.kill(worker.pid, signal.SIGRTMAX)
    await worker.end(timeout=_DUMP_SECONDS, kill_group=True)
    dump = os.pread(worker.files[1], os.fstat(worker.files[1]).st_size, 0).decode(errors="replace")
    stacks = {int(ident, 16): lines for ident, lines in re.findall(r"hread (0x\w+).*\n((?:  .*\n)*)", dump)}
    outcomes: list[Outcome] = []
    for each in (entry for entry in entries if isinstance(entry, AttemptEntry)):
        row: dict[str, Any] = {"job_id": each.key.job_id, "attempt": each.attempt}
        if each not in stuck and not each.has_failed:
            outcomes.append(ReturnedOutcome(**row, lease=each.key.lease, next_due=Instant(each.due_time)))
            continue
        key = each.served_by or each.key
        own = "".join(stacks.get(t.ident, "") for t in entries if isinstance(t, ThreadEntry) and t.key == key)
        error = attempt_timed_out(each.timeout or 0, hangs=True)
        text = error + redacted(redact, "".join(f"\n{line}" for line in reversed(own.splitlines())), "")
        message = (
            "Killed the worker of job %s (%s), because a call did not release the interpreter lock. Run long "
            "calls into C, such as slow regular expressions, in a child process. Error: %s"
        )
        fields = row | {"queue": queue_of(each.key.job_id), "wire_name": each.wire_name}
        if each in stuck:
            logger.critical(message, each.key.job_id, escape(each.wire_name), text, extra=fields)
        detail = None if each.is_encrypted else keep_head_and_tail(text)  # only the worker had the job's key
        outcomes.append(Failure(**row, lease=each.key.lease, error=error, failure_detail=detail))
    return outcomes, [entry for entry in entries if isinstance(entry, bytes)]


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
