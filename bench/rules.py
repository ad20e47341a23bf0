"""Measures the rules of the core alone: no log, no processes."""

import time
from collections.abc import Sequence
from statistics import median

from bench.figures import MeasureFailed
from bench.jobs import QUEUE
from tidelog.core.decide import decide
from tidelog.core.decision import OutgoingReply
from tidelog.core.state.partition import PartitionState
from tidelog.runtime.engine_role import tune_collector
from tidelog_events.bounds import MAX_CLAIMED_JOBS, MAX_PRIORITY, MAX_RATE
from tidelog_events.commands import (
    Claim,
    Command,
    Enqueue,
    Report,
    SetConcurrencyLimit,
    SetKeyLimit,
    SetRateLimit,
    Success,
)
from tidelog_events.identity import ClientId, CommandId, JobId, Partition, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.replies import ClaimReply, Grant

_NOW = Instant(1_767_225_600_000_000)
_CLIENT = ClientId("client")
_WORKER = WorkerId("worker")
_BATCH = 1_000
_TURNS = 9


class Rules:
    """A partition in memory. Counts its commands, and the time that they took."""

    def __init__(self) -> None:
        self._state = PartitionState(Partition(0), partitions=1)
        self.commands = 0
        self.seconds = 0.0

    def decide(self, commands: Sequence[Command]) -> list[Grant]:
        """Decide commands in batches, as engines do. Returns the granted jobs."""
        grants: list[Grant] = []
        for first in range(0, len(commands), _BATCH):
            batch = commands[first : first + _BATCH]
            began = time.perf_counter()
            decisions = [
                decide(self._state, command, _NOW, (0, position))
                for position, command in enumerate(batch, self.commands)
            ]
            self.seconds += time.perf_counter() - began
            self.commands += len(batch)
            grants += (
                grant
                for decision in decisions
                for output in decision.outputs
                if isinstance(output, OutgoingReply) and isinstance(output.answer, ClaimReply)
                for grant in output.answer.jobs
            )
        return grants


def run_jobs(jobs: int, *, batch: int) -> tuple[float, float]:
    """Enqueue, claim and report jobs. Returns commands and jobs a second.

    Args:
        batch: how many jobs each claim and each report contain. An enqueue is always for one job.

    Raises:
        MeasureFailed: not all jobs were granted.
    """
    tune_collector()  # as engines do
    rules = Rules()
    rules.decide(
        [
            Enqueue(reply_to=_CLIENT, wire_name="noop", job_id=JobId(f"{QUEUE}/{number}"))
            for number in range(jobs)
        ]
    )
    grants = rules.decide(
        [
            Claim(
                command_id=CommandId(str(first)),
                reply_to=ClientId(_WORKER),
                worker_id=_WORKER,
                queue=QUEUE,
                max_jobs=batch,
            )
            for first in range(0, jobs, batch)
        ]
    )
    if len(grants) != jobs:
        raise MeasureFailed(f"{len(grants)} of {jobs} jobs were granted")
    rules.decide([_report(grants[first : first + batch]) for first in range(0, jobs, batch)])
    return rules.commands / rules.seconds, jobs / rules.seconds


def compare_claims(jobs: int) -> float:
    """Compare a queue that uses priorities and all limits with a plain one.

    There are ten jobs for each concurrency key, and half of the keys are at their limit. The two queues take
    turns, so a busy machine slows down both.

    Args:
        jobs: how many are due in each queue.

    Returns:
        How many times as long a claim takes. Each is for one job, which ends before the next claim.
    """
    tune_collector()
    plain, limited = Rules(), Rules()
    keys = max(jobs // 10, 2)
    running = range(0, keys, 2)
    limited.decide(
        [
            SetKeyLimit(queue=QUEUE, limit=1),
            SetConcurrencyLimit(queue=QUEUE, limit=jobs),
            SetRateLimit(queue=QUEUE, limit=MAX_RATE),
            *(Enqueue(wire_name="noop", queue=QUEUE, concurrency_key=str(key)) for key in running),
        ]
    )
    plain.decide([Enqueue(wire_name="noop", queue=QUEUE) for _ in running])
    for rules in (plain, limited):
        other = Claim(worker_id=WorkerId("other"), queue=QUEUE, max_jobs=MAX_CLAIMED_JOBS)
        rules.decide([other] * -(-len(running) // MAX_CLAIMED_JOBS))
    plain.decide([Enqueue(wire_name="noop", queue=QUEUE) for _ in range(jobs)])
    limited.decide(
        [
            Enqueue(
                wire_name="noop",
                queue=QUEUE,
                priority=number // 7 % (MAX_PRIORITY + 1),
                concurrency_key=str(number % keys),
                unique_key=str(number),
            )
            for number in range(jobs)
        ]
    )
    return median(
        claim_seconds(limited, jobs // 100) / claim_seconds(plain, jobs // 100) for _ in range(_TURNS)
    )


def claim_seconds(rules: Rules, claims: int) -> float:
    """Claim and report one job after another. Returns the seconds that the claims took."""
    seconds = 0.0
    for _ in range(claims):
        began = rules.seconds
        grants = rules.decide([Claim(reply_to=ClientId(_WORKER), worker_id=_WORKER, queue=QUEUE)])
        seconds += rules.seconds - began
        if not grants:
            raise MeasureFailed("no job was granted, although some are due")
        rules.decide([_report(grants)])
    return seconds


def _report(grants: Sequence[Grant]) -> Report:
    return Report(
        reply_to=ClientId(_WORKER),
        worker_id=_WORKER,
        outcomes=[Success(job_id=grant.job_id, attempt=grant.attempt, lease=grant.lease) for grant in grants],
    )
