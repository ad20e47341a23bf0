"""Writes the past day of a shop into a new installation, and then runs it, to try the dashboard."""

# ruff: noqa: S311  chance, not cryptography
import asyncio
import os
import random
import shutil
from heapq import heappop, heappush
from itertools import count
from typing import Final

from tidelog import NewJob
from tidelog.cli.admin import initialise
from tidelog.cli.console import print_line
from tidelog.cli.demo.run import make_home
from tidelog.cli.roles import up
from tidelog.core.changelog import InputPositions
from tidelog.core.decide import decide, end_parked_waits, fire_timers
from tidelog.core.decision import Decision, OutgoingReply
from tidelog.core.state.partition import PartitionState
from tidelog.demo import shop
from tidelog.handler.failure import failure_text
from tidelog.roles.engine.commit_batch import CommitBatch
from tidelog.roles.worker.outcomes import failed, succeeded
from tidelog.runtime.connections import open_log
from tidelog.settings import PREFIX, Settings
from tidelog_events.commands import (
    Claim,
    Command,
    Outcome,
    PauseQueue,
    Report,
    ResumeQueue,
    SetConcurrencyLimit,
)
from tidelog_events.identity import Partition, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant, from_seconds
from tidelog_events.jsontext import NULL
from tidelog_events.replies import ClaimReply, Grant

_DAY: Final = 86_400.0
_BUSY_SECONDS: Final = 10_800.0
"""How long ago the first customers came. Before that, only schedules enqueued jobs."""
_WORKERS: Final = {"mail": 4, "billing": 3, "images": 4, "reports": 2, "imports": 2}
"""How many workers served each queue. Each ran one job at a time."""
_LATE_JOB: Final = "invoice-acme"
_QUESTIONS: Final = {
    "Why was it late?": f"why billing/{_LATE_JOB}",
    "Is this deploy safe?": "check tidelog.demo.next_release:app",
    "What if?": "what-if --queue billing --since 2h --limit 3",
}
_PARTITION: Final = Partition(0)
_TRANSACTION_BYTES: Final = 2_000_000


async def run_incident(port: int | None = None) -> None:
    """Create an installation in a temporary folder, and run it until it is stopped."""
    home = await asyncio.to_thread(make_home)
    # The user's settings may name a real installation. Only those of the dashboard stay.
    os.chdir(home)
    for name in list(os.environ):
        if name.upper().startswith(PREFIX) and not name.upper().startswith(f"{PREFIX}MONITOR_"):
            del os.environ[name]
    # In the environment, because the application and the dashboard read their own settings.
    addresses = {f"{PREFIX}{name}": f"embedded:{home}/postgres" for name in ("POSTGRES", "LOG")}
    os.environ |= addresses | {f"{PREFIX}STORE": f"{home}/store", f"{PREFIX}PARTITIONS": "1"}
    try:
        settings = Settings()
        await initialise(settings)
        print_line("Writing the jobs of the last 24 hours.")
        await _write_day(settings)
        exports = " ".join(f"{name}={value}" for name, value in addresses.items())
        print_line(f"For commands in another terminal: export {exports}")
        print_line("The application is tidelog.demo.shop:app. Three questions to try:")
        for question, command in _QUESTIONS.items():
            print_line(f"  {question:<21} tidelog {command}")
        # A short grace time: at the end, all jobs are deleted.
        await up(
            "tidelog.demo.shop:app",
            queues=",".join(_WORKERS.keys() - {"reports"}),
            grace_seconds=0.1,
            port=port,
        )
    finally:
        await asyncio.to_thread(shutil.rmtree, home, ignore_errors=True)


async def _write_day(settings: Settings) -> None:
    """Write what an engine would have written."""
    day = _Day(Instant(round(shop.NOW * SECOND)))
    for schedule in shop.app.schedules:
        day.plan(0, schedule.command(actor="app"))
    for queue, workers in _WORKERS.items():
        for number in range(1, workers + 1):
            day.plan(0, _claim(WorkerId(f"shop-{number}-{queue}"), QueueName(queue)))
    for job in shop.nightly_import().jobs:
        day.plan(_DAY - 7_000, job.command())
    for wire_name, per_minute in shop.PER_MINUTE.items():
        moment, numbers = _DAY - _BUSY_SECONDS, count(1)
        while (moment := moment + random.expovariate(per_minute / 60)) < _DAY:
            key = f"invoice-{next(numbers)}" if wire_name == "send-invoice" else None
            day.plan(moment, shop.order(wire_name, key).command())
    for moment, limit in ((_DAY - 9_000, 3), (_DAY - 3_000, 1)):
        day.plan(moment, SetConcurrencyLimit(queue=QueueName("billing"), limit=limit, actor="ann"))
    day.plan(_DAY - 3_720, PauseQueue(queue=QueueName("billing"), actor="ann"))
    day.plan(_DAY - 3_540, NewJob(shop.send_invoice.job(order=1017, amount=49.0), key=_LATE_JOB).command())
    day.plan(_DAY - 3_000, ResumeQueue(queue=QueueName("billing"), actor="ann"))

    async with open_log(settings) as log:
        replies = await log.partitions(settings.topics.replies)
        writer = await log.writer(settings.topics.transactional_id(_PARTITION))
        try:
            while day.state.now < day.end:
                batch = CommitBatch(settings.topics, _PARTITION, 1, replies)
                day.run(batch)
                await writer.append(batch.records(day.state, InputPositions(0, 0)), timeout=30)
        finally:
            await writer.close()


def _claim(worker_id: WorkerId, queue: QueueName) -> Claim:
    return Claim(worker_id=worker_id, queue=queue, wait_seconds=from_seconds(_DAY))


class _Day:
    """Decides the commands of a day in the past, and plays the workers.

    Attributes:
        state: the state of the only partition.
        end: when the day ends, which is now.
    """

    def __init__(self, end: Instant) -> None:
        self.end = end
        self.state = PartitionState(_PARTITION, 1, now=Instant(end - from_seconds(_DAY)))
        self._start = self.state.now
        self._numbers = count()
        self._planned: list[tuple[Instant, int, Command]] = []

    def plan(self, seconds: float, command: Command) -> None:
        """Send a command this many seconds after the start."""
        heappush(self._planned, (Instant(self._start + from_seconds(seconds)), next(self._numbers), command))

    def run(self, batch: CommitBatch) -> None:
        """Continue until the day is over or the batch is full."""
        while batch.size < _TRANSACTION_BYTES and self.state.now < self.end:
            planned = self._planned[0][0] if self._planned else self.end
            timer = self.state.next_timer()
            if timer is not None and timer < planned:
                self._add(batch, fire_timers(self.state, timer))
                self._add(batch, end_parked_waits(self.state, timer))
            elif planned < self.end:
                now, number, command = heappop(self._planned)
                self._add(batch, decide(self.state, command, now, (number,)))
            else:
                self.state.now = self.end

    def _add(self, batch: CommitBatch, decision: Decision) -> None:
        batch.add(decision)
        for output in decision.outputs:
            if isinstance(output, OutgoingReply) and isinstance(output.answer, ClaimReply):
                for grant in output.answer.jobs:
                    self._work(grant)

    def _work(self, grant: Grant) -> None:
        """Plan how the worker ends an attempt, and its next claim."""
        job = self.state.jobs.whole(grant.job_id)
        if job.lease_owner is None:
            raise ValueError(f"{job.job_id} has no worker")
        now = (self.state.now - self._start) / SECOND
        outcome: Outcome
        try:
            seconds = shop.attempt(job.wire_name, job.job_id, self.state.now / SECOND)
            outcome = succeeded(grant, NULL)
        except (LookupError, TimeoutError, ValueError) as error:
            seconds, outcome = 5.0, failed(grant, failure_text(error))
        seconds *= random.uniform(0.7, 1.6)
        self.plan(now + seconds, Report(worker_id=job.lease_owner, outcomes=[outcome]))
        is_leaving = job.queue == "reports" and self.end - self.state.now < 900 * SECOND
        if not is_leaving:
            self.plan(now + seconds, _claim(job.lease_owner, job.queue))
