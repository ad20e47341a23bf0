"""`--hard-timeout`: a worker exits to end its hanging handlers, and its supervisor reports their attempts.

If the worker reported them itself, the next attempt could start while the handler or its programs still ran.
If the reports are lost on the way, the leases expire.
"""

import asyncio
import faulthandler
import logging
import os
import signal
import threading
from concurrent.futures import Future
from contextlib import suppress
from math import ceil
from typing import Final, TypeAlias, cast

from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from tidelog.app import App
from tidelog.client.sending.inbox import Inbox
from tidelog.log.command_headers import Header, split_command
from tidelog.log.port import Log, NewRecord
from tidelog.roles.worker.driver.attempts import CANCEL_SECONDS
from tidelog.roles.worker.driver.driver import WorkerHangs
from tidelog.roles.worker.outcomes import returned
from tidelog.roles.worker.runner.scoreboard import Scoreboard
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.connections import open_log
from tidelog.runtime.stopping import flush_logs
from tidelog.runtime.supervisor import EXIT_RETIRED, RoleProcess, pass_files
from tidelog.runtime.watchdog import kill_if_stuck
from tidelog.settings import Settings
from tidelog_events.codec import encode_command
from tidelog_events.commands import Claim, Report
from tidelog_events.errors import TidelogError
from tidelog_events.identity import ClientId, JobId, QueueName, partition_of, queue_of
from tidelog_events.instants import Micros
from tidelog_events.parsing import parse_command, read_object
from tidelog_events.replies import ClaimReply

logger = logging.getLogger("tidelog.cli")

_CLOSE_ON_EXEC: Final = 1
_REPORT_SECONDS: Final = 10.0
_EXIT_SECONDS: Final = 2.0
"""The limit for flushing the logs, whose locks a hanging handler may hold."""

_Command: TypeAlias = tuple[QueueName, bytes, tuple[Header, ...]]
"""The key, the value and the headers of a record."""


def warn_of_short_lease(app: App, settings: WorkerSettings) -> None:
    """No lease is renewed while a handler holds the interpreter lock, so each must outlast the timeouts."""
    served = settings.policy(app.registry.queues).queues
    timeouts = ((job.timeout or 0, job.wire_name) for job in app.registry if job.queue in served)
    timeout, name = max(timeouts, default=(0, ""))
    if timeout and settings.lease_seconds < (needed := 2 * (timeout + CANCEL_SECONDS)):
        logger.warning(
            "The job type %r has a timeout of %g s. If it holds the interpreter lock, the leases of its "
            "process expire before --hard-timeout ends it. Set --lease-seconds %.0f, or lower the timeout. "
            "After a crash, jobs wait for as long as their leases last.",
            name,
            timeout,
            ceil(needed),
        )


def share_scoreboard(lifeline: int, ended: Future[list[JobId]]) -> Scoreboard | None:
    """Pass a scoreboard and a file for stacks to the supervisor. Only Linux has what the watchdog needs."""
    import ctypes  # conda's builds of Python lack `os.memfd_create`

    create = getattr(ctypes.CDLL(None), "memfd_create", lambda *_: -1)
    if -1 in (files := [create(name, _CLOSE_ON_EXEC) for name in (b"tidelog-scoreboard", b"tidelog-stacks")]):
        logger.warning("On this system, --hard-timeout cannot end a handler that holds the interpreter lock.")
        return None
    faulthandler.register(signal.SIGRTMAX, files[1], chain=True)  # the signal then ends the process
    pass_files(lifeline, *files)
    scoreboard = Scoreboard(files[0])
    ended.add_done_callback(lambda _: scoreboard.put("tick", None))
    return scoreboard


def exit_if_hanging(lifeline: int, ended: Future[list[JobId]]) -> None:
    """Pass the withheld reports to the supervisor, and exit at once: nothing renews their leases any more."""
    error = ended.exception()
    if isinstance(error, WorkerHangs):
        try:
            if reports := [(report.queue, *split_command(report.command)) for report in error.reports]:
                with os.fdopen(lifeline, "wb", closefd=False) as parent:
                    parent.write(msgpack.encode(reports))
            threading.Timer(_EXIT_SECONDS, os._exit, [EXIT_RETIRED]).start()
            flush_logs()
        finally:
            os._exit(EXIT_RETIRED)


async def send_reports(settings: Settings, message: bytes) -> None:
    """Append the reports that a worker has passed on. Call this once its process group was killed."""
    try:
        reports = msgpack.decode(message, type=list[_Command])
        async with asyncio.timeout(_REPORT_SECONDS), open_log(settings) as log:
            await _append(log, settings.topics.commands, reports)
    except (TidelogError, TimeoutError, DecodeError) as error:
        logger.warning(
            "Could not report the attempts of a replaced worker, so their leases expire: %r", error
        )


async def watch_worker(app: App, lease_seconds: float, worker: RoleProcess) -> bool:
    """Kill a worker if it is stuck, and report its attempts. Returns whether it was killed."""
    if (left := await kill_if_stuck(worker, app.registry.redact, lease_seconds)) is None:
        return False
    outcomes, claims = left[0], [cast("Claim", parse_command(read_object(claim))) for claim in left[1]]
    worker_id, topics = claims[0].worker_id, app.settings.topics
    rows, unanswered = (
        {(row.job_id, row.lease): row for row in outcomes},
        {claim.command_id for claim in claims},
    )
    # The repeats show the jobs that the worker has never seen. They also end its parked claims, which would
    # get the jobs that are reported here. If this fails, those leases expire.
    with suppress(TidelogError, TimeoutError):
        async with asyncio.timeout(_REPORT_SECONDS), open_log(app.settings) as log:
            await (inbox := Inbox(log, topics, ClientId(worker_id))).start()
            await _append(
                log, topics.commands, [(claim.queue, encode_command(claim), ()) for claim in claims]
            )
            while unanswered:
                for reply in await inbox.read(timeout=_REPORT_SECONDS):
                    if isinstance(reply, ClaimReply):
                        for job in reply.jobs:
                            rows.setdefault((job.job_id, job.lease), replace(returned(job), worked=Micros(0)))
                        unanswered -= set() if reply.more else {reply.command_id}
    reports = [(queue_of(row.job_id), Report(worker_id=worker_id, outcomes=[row])) for row in rows.values()]
    await send_reports(
        app.settings, msgpack.encode([(queue, *split_command(each)) for queue, each in reports])
    )
    return True


async def _append(log: Log, topic: str, commands: list[_Command]) -> None:
    count, producer = await log.partitions(topic), await log.producer()
    records = [
        NewRecord(topic, partition_of(q, count), q.encode(), value, headers) for q, value, headers in commands
    ]
    await producer.append(records, timeout=_REPORT_SECONDS)
