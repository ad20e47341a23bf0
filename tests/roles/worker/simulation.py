"""Runs a driver without I/O: the test replies as the engines do, and time is a number."""

from collections.abc import Collection, Sequence
from math import inf
from typing import Any, Literal, TypeVar

from tests.roles.worker.grants import granted

from tidelog.roles.worker.dispatch import DispatchPolicy, Strict
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.driver_port import (
    Action,
    Answered,
    Began,
    Ended,
    Event,
    LeaseKey,
    Outgoing,
    Start,
    Stop,
)
from tidelog.roles.worker.outcomes import succeeded
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.codec import encode_command
from tidelog_events.commands import Claim, Heartbeat, Outcome, Report
from tidelog_events.identity import CommandId, JobId, Partition, WorkerId, partition_of
from tidelog_events.identity import Sequence as EventSequence
from tidelog_events.jsontext import loads
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.replies import (
    CancelRequestedPush,
    ClaimReply,
    Grant,
    HeartbeatReply,
    Hello,
    InvalidReply,
    LeaseResult,
    ReportReply,
    Result,
    RowResult,
)

PARTITIONS = 4
WORKER = WorkerId("worker-1")
_EARLY = 1e-6
_HEADER: dict[str, Any] = {"result": Result.OK, "partition": Partition(0), "sequence": EventSequence(1)}
C = TypeVar("C", Claim, Heartbeat, Report)


class Simulation:
    """A driver. By default it has the queue `q`, 4 slots, and leases of 60 s.

    Args:
        policy: other queues.
        max_jobs: after how many jobs it retires.
        hard_timeout: see `WorkerLimits`.
        settings: those of `WorkerSettings`.

    Attributes:
        sent: the commands of the last call.
        actions: the actions for handlers of the last call.
        last_watches: the last watch of each queue, until `announce` replies to it.
    """

    def __init__(
        self,
        policy: DispatchPolicy | None = None,
        max_jobs: int | None = None,
        *,
        hard_timeout: bool = False,
        **settings: Any,
    ) -> None:
        settings = {"concurrency": 4, "lease_seconds": 60.0, **settings}
        self.driver = Driver(
            WORKER,
            "s",
            WorkerSettings(**settings),
            policy or Strict(["q"]),
            PARTITIONS,
            max_jobs,
            hard_timeout=hard_timeout,
        )
        self.now = 1_000.0
        self.sent: list[Outgoing] = []
        self.actions: list[Action] = []
        self._leases = 0
        self.last_watches: dict[str, Claim] = {}
        self.step()

    # Time

    def step(self, *events: Event) -> None:
        """Pass events to the driver. Each command that it sends must be valid for an engine."""
        self.actions = self.driver.advance(events, self.now)
        self.sent = self.driver.take_commands()
        self.last_watches |= {watch.queue: watch for watch in self.watches}
        for outgoing in self.sent:
            command = loads(encode_command(outgoing.command))
            assert isinstance(command, dict)
            assert not isinstance(parse_command(command), Invalid), command

    def advance(self, seconds: float) -> None:
        """Let time pass. Calls the driver when it asks for that, and checks that it never asks too late."""
        end = self.now + seconds
        sent, actions = self._run()
        while (wake := self.driver.next_wake()) <= end:
            assert wake >= self.now, "the driver asks for a time in the past"
            self._expect_nothing(max(self.now, wake - _EARLY))
            self.now = wake
            more_sent, more_actions = self._run()
            sent, actions = sent + more_sent, actions + more_actions
        self._expect_nothing(end)
        self.sent, self.actions = sent, actions

    def _run(self) -> tuple[list[Outgoing], list[Action]]:
        """Step until the driver has nothing more to do now."""
        sent: list[Outgoing] = []
        actions: list[Action] = []
        while True:
            self.step()
            if not (self.sent or self.actions):
                return sent, actions
            sent, actions = sent + self.sent, actions + self.actions

    def _expect_nothing(self, now: float) -> None:
        """Check that nothing is due. The driver looks at all leases for this, which it otherwise avoids."""
        self.now = now
        attempts = self.driver._attempts  # noqa: SLF001
        check_at, attempts._check_at = attempts._check_at, -inf  # noqa: SLF001
        self.step()
        attempts._check_at = check_at  # noqa: SLF001
        assert [*self.sent, *self.actions] == [], "due before the time for which the driver asked"

    # What the driver did

    def commands(self, kind: type[C]) -> list[C]:
        return [outgoing.command for outgoing in self.sent if isinstance(outgoing.command, kind)]

    @property
    def claims(self) -> list[Claim]:
        return [claim for claim in self.commands(Claim) if not claim.watch]

    @property
    def watches(self) -> list[Claim]:
        return [claim for claim in self.commands(Claim) if claim.watch]

    @property
    def heartbeats(self) -> list[Heartbeat]:
        return self.commands(Heartbeat)

    @property
    def reports(self) -> list[Report]:
        return self.commands(Report)

    @property
    def reported(self) -> list[tuple[str, str]]:
        """Job id and outcome of each reported row."""
        return [(row.job_id, row.TYPE) for report in self.reports for row in report.outcomes]

    @property
    def started(self) -> list[Grant]:
        return [action.grant for action in self.actions if isinstance(action, Start)]

    @property
    def stopped(self) -> list[tuple[LeaseKey, str]]:
        """The handlers that were asked to stop, and why."""
        return [(action.key, action.reason.name) for action in self.actions if isinstance(action, Stop)]

    def claim(self, queue: str = "q") -> Claim:
        """The only claim for a queue."""
        (claim,) = [claim for claim in self.claims if claim.queue == queue]
        return claim

    # Engines

    def job(self, key: str, queue: str = "q", **fields: Any) -> Grant:
        """A job for `grant`."""
        self._leases += 1
        return granted(JobId(f"{queue}/{key}"), self._leases, **fields)

    def grant(
        self, claim: Claim, *jobs: Grant, more_due: bool = False, more: Literal[True] | None = None
    ) -> None:
        """Reply to a claim. The handlers of its jobs start at once."""
        self.step(granting(claim, *jobs, more_due=more_due, more=more))
        sent, actions = self.sent, self.actions
        for job in self.started:
            self.step(Began(key_of(job), None))
            sent, actions = sent + self.sent, actions + self.actions
        self.sent, self.actions = sent, actions

    def announce(self, queue: str = "q") -> None:
        """Tell the last watch of a queue that a job is due."""
        self.step(granting(self.last_watches.pop(queue), more_due=True))

    def offer(self, *jobs: Grant, more_due: bool = False) -> None:
        """Announce jobs, and grant them to the claim that follows."""
        self.announce(jobs[0].queue)
        self.grant(self.claim(jobs[0].queue), *jobs, more_due=more_due)

    def run(self, *keys: str) -> list[Grant]:
        """Grant jobs for the claim that was just sent."""
        jobs = [self.job(key) for key in keys]
        self.grant(self.claim(), *jobs)
        return jobs

    def confirm(self, report: Report, *results: RowResult) -> None:
        """Reply to a report. By default all rows are applied."""
        results = results or (RowResult.APPLIED,) * len(report.outcomes)
        self.step(
            Answered(ReportReply(**_HEADER, command_id=report.command_id, type="report", results=results))
        )

    def renew(
        self, heartbeat: Heartbeat, *, lost: Collection[str] = (), cancel_requested: Collection[str] = ()
    ) -> None:
        """Reply to a heartbeat."""
        leases = tuple(
            LeaseResult(
                job_id=row.job_id,
                renewed=row.job_id not in lost,
                cancel_requested=row.job_id in cancel_requested,
            )
            for row in heartbeat.leases
        )
        self.step(
            Answered(
                HeartbeatReply(**_HEADER, command_id=heartbeat.command_id, type="heartbeat", leases=leases)
            )
        )

    def renew_all(self) -> None:
        """Reply to all heartbeats that were sent."""
        for heartbeat in self.heartbeats:
            self.renew(heartbeat)

    def reject(self, command: Claim | Report) -> None:
        """Reply that a command is invalid."""
        self.step(
            Answered(
                InvalidReply(
                    command_id=command.command_id,
                    type=command.TYPE,
                    result=Result.INVALID,
                    partition=Partition(0),
                    sequence=EventSequence(1),
                    field="queue",
                    message="queue is invalid",
                )
            )
        )

    def take_over(self, queue: str = "q") -> None:
        """Another engine takes over the partition of a queue."""
        self.step(Answered(Hello(partition=partition_of(queue, PARTITIONS))))

    def request_cancel(self, job: Grant, *, lease: int | None = None) -> None:
        """Notify the worker that a job was cancelled."""
        self.step(
            Answered(
                CancelRequestedPush(
                    worker_id=WORKER,
                    job_id=job.job_id,
                    attempt=job.attempt,
                    lease=EventSequence(job.lease if lease is None else lease),
                    partition=Partition(0),
                    sequence=EventSequence(1),
                )
            )
        )

    # Handlers

    def end(self, *jobs: Grant, outcome: Outcome | None = None, output: bytes = b"1") -> None:
        """Handlers end. By default they succeed."""
        self.step(*(Ended(key_of(job), outcome or succeeded(job, output)) for job in jobs))


def granting(
    claim: Claim, *jobs: Grant, more_due: bool = False, more: Literal[True] | None = None
) -> Answered:
    """The event that a claim was granted, for jobs whose handlers do not start yet."""
    return Answered(
        ClaimReply(
            **_HEADER,
            command_id=claim.command_id,
            type="claim",
            jobs=jobs,
            next_due=None,
            more_due=True if more_due else None,
            more=more,
        )
    )


def key_of(job: Grant) -> LeaseKey:
    return LeaseKey(job.job_id, job.lease)


def id_of(command: Claim | Heartbeat | Report) -> CommandId:
    assert command.command_id is not None
    return command.command_id


def partitions_of(rows: Sequence[Any]) -> set[int]:
    """The partitions of the jobs in a command."""
    return {partition_of(row.job_id.split("/")[0], PARTITIONS) for row in rows}
