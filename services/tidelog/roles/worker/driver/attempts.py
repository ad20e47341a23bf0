"""The attempts of a worker, each from the grant of its job until an engine has confirmed the outcome.

Handles cancellations, timeouts, lost leases and handlers that do not stop. An attempt whose lease is lost is
not reported, since the job may run elsewhere.
"""

from collections.abc import Iterable
from math import inf
from typing import assert_never

from tidelog.handler.failure import FailureText
from tidelog.handler.readers import ReadCursor, ReadNotes, ReadProgress
from tidelog.retry import BY_POLICY, NextDue
from tidelog.roles.worker import outcomes
from tidelog.roles.worker.driver.leases import Heartbeats, HeldLease, Phase
from tidelog.roles.worker.driver.reports import ReportedRow, Reports, UnconfirmedRow
from tidelog.roles.worker.driver_port import (
    SHUTDOWN_CANCEL_SECONDS,
    Action,
    Began,
    Extend,
    LeaseKey,
    Outgoing,
    Start,
    Stop,
    StopReason,
    StopUnstarted,
)
from tidelog.roles.worker.outcomes import job_fields, log_failure, log_lost_lease, logger
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.util.formatting import first_few
from tidelog_events.commands import Failure, Outcome, ReturnedOutcome, Success
from tidelog_events.identity import CommandId, JobId, Partition, Sequence, partition_of, queue_of
from tidelog_events.instants import Instant, from_seconds
from tidelog_events.replies import Grant, HeartbeatReply, RowResult

CANCEL_SECONDS = 5.0
"""How long a handler may take to stop after its timeout, before the attempt fails without it."""
_MIN_SHARE_LEFT = 0.05
"""A job that arrives with less of its lease left does not start, since its heartbeat might come too late."""
_BLOCKED_SECONDS = 60.0
"""If one handler hangs and another one has not started after this time, the event loop counts as blocked."""


class Attempts:
    """The attempts of one worker.

    Args:
        reports: takes the outcomes.
        heartbeats: renews the leases.
        settings: the worker's settings.
        partitions: the partition count of the commands topic.
        hard_timeout: see `WorkerLimits`.
    """

    def __init__(
        self,
        reports: Reports,
        heartbeats: Heartbeats,
        settings: WorkerSettings,
        partitions: int,
        *,
        hard_timeout: bool,
    ) -> None:
        self._reports = reports
        self._heartbeats = heartbeats
        self._concurrency = settings.concurrency
        self._lease_seconds = settings.lease_seconds
        self._hard_timeout = hard_timeout
        self._max_hanging = max(settings.max_hanging, settings.concurrency)
        self._partitions = partitions
        self._held: dict[LeaseKey, HeldLease] = {}
        self._newest: dict[JobId, LeaseKey] = {}
        self._actions: list[Action] = []
        self._check_at = inf
        """When the first lease needs attention, so that most checks need not look at hundreds of leases."""
        self.running = 0
        """Occupied slots."""
        self.started = 0
        """How many attempts got a slot so far."""
        self.outlived_at = -inf
        """When this process last outlived one of its leases, as in an outage of the log."""
        self.withheld: list[Outgoing] = []
        """Reports to send only after this process has ended. Their leases are renewed until then."""

    @property
    def is_empty(self) -> bool:
        """Whether no lease is held and no handler runs."""
        return not self._held

    @property
    def are_reported(self) -> bool:
        """Whether every attempt has an outcome."""
        return all(lease.phase is not Phase.RUNNING for lease in self._held.values())

    def unfinished(self) -> list[JobId]:
        """The jobs whose handlers still run."""
        return [lease.grant.job_id for lease in self._held.values() if not lease.has_ended]

    def phase(self, key: LeaseKey) -> Phase:
        """How far an attempt is."""
        return self._held[key].phase if key in self._held else Phase.CLOSED

    def started_at(self, key: LeaseKey) -> float | None:
        """When an attempt got its slot. None if it is over."""
        return self._held[key].received_at if key in self._held else None

    def take_actions(self) -> list[Action]:
        """The actions since the last call."""
        actions, self._actions = self._actions, []
        return actions

    def take_heartbeats(self, now: float) -> list[Outgoing]:
        """The heartbeats that are due."""
        return self._heartbeats.take(self._held.values(), now) if now >= self._check_at else []

    def next_wake(self, now: float) -> float:
        """When `check` or `take_heartbeats` should be called even if nothing happens; `inf` for never."""
        if now >= self._check_at:
            self._check_at = min(map(self._due_at, self._held.values()), default=inf)
        return self._check_at

    # Grants and handlers

    def add(
        self, grant: Grant, requested_at: float, now: float, *, instead: Outcome | None, waited: float = 0.0
    ) -> None:
        """Start a job that was granted, or report the outcome `instead`.

        `requested_at` is when its claim was sent. An extra job has `waited` for its slot for some seconds.
        """
        key = LeaseKey(grant.job_id, grant.lease)
        if key in self._held:
            return
        older = self._held.get(self._newest.get(grant.job_id, key))
        if older is not None and older.phase is not Phase.CLOSED:
            self._lose(older, "the job was granted again")
        valid_until = requested_at + self._lease_seconds
        if valid_until - now < _MIN_SHARE_LEFT * self._lease_seconds:
            # A takeover or a backlog may have delayed the claim. Then the engine's lease is still valid, and
            # if the worker let it expire, the attempt would count.
            logger.warning(
                "Returned job %s (%s) to its queue: it arrived after its lease may have expired, or just "
                "before. The attempt is not charged.",
                grant.job_id,
                grant.wire_name,
                extra=job_fields(grant),
            )
            self._reports.add(outcomes.unstarted(grant), give_up_at=now + self._lease_seconds)
            return
        lease = self._held[key] = HeldLease(
            grant=grant,
            key=key,
            partition=partition_of(grant.queue, self._partitions),
            received_at=now,
            requested_at=requested_at,
            valid_until=valid_until,
            answered_until=valid_until,
            waited=waited,
        )
        self._newest[grant.job_id] = key
        self._schedule_check(lease)
        if grant.cancel_requested:
            self._report(lease, outcomes.cancelled(grant))
        elif instead is not None or self.running >= self._concurrency:
            # If an abandoned claim is granted after all, there are more jobs than slots.
            self._report(lease, instead or outcomes.unstarted(grant))
        else:
            lease.occupies_slot = True
            self.running += 1
            self.started += 1
            self._actions.append(Start(grant, lease.holds))

    def begin(self, began: Began, now: float) -> None:
        """A handler started."""
        lease = self._held.get(began.key)
        if lease is not None:
            seconds_left = inf if began.timeout is None else began.timeout
            if lease.timeout == inf:  # later events pause the timeout, or continue it
                lease.began_at = now
                lease.timeout = seconds_left
            lease.began = began
            lease.timeout_at = now + seconds_left
            self._schedule_check(lease)

    def progress(self, key: LeaseKey, read: ReadProgress) -> None:
        """A handler reported progress, which `read` returns. Send it soon."""
        lease = self._held.get(key)
        if lease is not None and lease.phase is Phase.RUNNING:
            lease.read_progress, lease.has_news = read, True
            self._schedule_check(lease)

    def cursor(self, key: LeaseKey, read: ReadCursor) -> None:
        """A handler saved a cursor, which `read` returns. Send it soon, and with the outcome."""
        lease = self._held.get(key)
        if lease is not None and lease.phase is Phase.RUNNING:
            lease.read_cursor, lease.has_news = read, True
            self._schedule_check(lease)

    def notes(self, key: LeaseKey, read: ReadNotes) -> None:
        """Send a handler's notes with the heartbeats that are due anyway."""
        if (lease := self._held.get(key)) is not None:
            lease.read_notes = read

    def end(self, key: LeaseKey, outcome: Outcome | None) -> None:
        """A handler ended. Report its outcome, unless the attempt already has one or the lease is lost."""
        lease = self._held.get(key)
        if lease is None or lease.has_ended:
            return
        lease.read_progress, lease.has_news = None, False
        if lease.is_hanging:
            lease.is_hanging = False
            logger.info(
                "The hanging handler of job %s (%s) has stopped after all.",
                lease.grant.job_id,
                lease.grant.wire_name,
                extra=job_fields(lease.grant),
            )
        else:
            lease.occupies_slot = False
            self.running -= 1
        if lease.phase is Phase.RUNNING and outcome is not None:
            self._report(lease, outcome)
        elif lease.phase is not Phase.REPORTED:
            self._close(lease)

    def cancel(self, key: LeaseKey) -> None:
        """The job was cancelled: ask its handler to stop."""
        lease = self._held.get(key)
        if lease is not None and lease.phase is Phase.RUNNING:
            self._stop(lease, StopReason.CANCELLED)

    # Replies

    def renew(self, reply: HeartbeatReply) -> None:
        """Take the reply to a heartbeat."""
        for key, answer, sent_at in self._heartbeats.complete(reply):
            lease = self._held.get(key)
            if lease is None:
                continue
            if answer.renewed:
                lease.answered_until = max(lease.answered_until, sent_at + self._lease_seconds)
                self._extend(lease, sent_at)
                if answer.cancel_requested:
                    self.cancel(lease.key)
            elif lease.phase is Phase.RUNNING:
                self._lose(lease, "the engine did not renew it")

    def renew_by_log(self, command_ids: Iterable[CommandId], now: float) -> None:
        """The log has stored these commands durably. Their heartbeats renew the leases that still hold."""
        for heartbeat in self._heartbeats.unanswered(command_ids):
            if heartbeat.partition not in self._heartbeats.rejecting:
                for lease in map(self._held.get, heartbeat.leases):
                    if lease is not None and lease.phase is not Phase.CLOSED and now < lease.valid_until:
                        self._extend(lease, heartbeat.sent_at)

    def trust_log(self, partition: Partition) -> None:
        """After a grant or a takeover, a partition's heartbeats count again once the log has stored them."""
        self._heartbeats.rejecting.discard(partition)

    def doubt_leases(self, partition: Partition | None = None) -> None:
        """Renew the leases of a partition, or all, at once. A failover may have lost their grants."""
        for lease in self._held.values():
            if lease.phase is Phase.RUNNING and partition in (None, lease.partition):
                lease.is_in_doubt = True
                self._schedule_check(lease)

    def confirm(self, row: ReportedRow, now: float) -> None:
        """Take an engine's result for an outcome."""
        outcome = row.outcome
        lease = self._held.get(_key(outcome))
        match row.result:
            case RowResult.APPLIED:
                self._close(lease)
            case RowResult.STALE_LEASE:
                if row.was_repeated:
                    logger.info(
                        "The engine rejected a repeated report of job %s, attempt %d (%s): it had applied "
                        "the first one, or the lease had expired.",
                        outcome.job_id,
                        outcome.attempt,
                        outcome.TYPE,
                        extra=job_fields(outcome if lease is None else lease.grant),
                    )
                elif not _is_plain_release(outcome):  # a withdrawal may have released the job already
                    logger.warning(
                        "The engine rejected the outcome of job %s, attempt %d (%s): the lease had expired. "
                        "The job may run again.",
                        outcome.job_id,
                        outcome.attempt,
                        outcome.TYPE,
                        extra=job_fields(outcome if lease is None else lease.grant),
                    )
                self._close(lease)
            case RowResult.OUTPUT_TOO_LARGE:
                size = len(outcome.output) if isinstance(outcome, Success) else 0
                self._report_failure(
                    lease,
                    f"OutputTooLarge: the handler finished, but the engine cannot store its output of "
                    f"{size:,} bytes of JSON. Store the data elsewhere and return a reference to it.",
                    now,
                    due=None,
                )
            case RowResult.FOLLOW_UP_REFUSED:
                self._report_failure(
                    lease,
                    "FollowUpRefused: the handler finished, but the engine rejected one of its follow-ups, "
                    "and enqueued none. It may not fit the declaration of its job type, or workers and "
                    "engines have different releases.",
                    now,
                    due=None,
                )
            case RowResult.WAIT_REFUSED:
                reason = row.message or "its records or the names of its waits would exceed a bound"
                error = f"WaitRefused: the job cannot wait: {reason}. To wait in a loop, raise `Snooze`."
                self._report_failure(lease, error, now, due=None)
            case _:
                assert_never(row.result)

    def reject(self, rows: list[Outcome], message: str, now: float) -> None:
        """An engine rejected a report as invalid. Report each row alone, and then as a failure."""
        for row in rows:
            lease = self._held.get(_key(row))
            if lease is None:
                continue
            if len(rows) > 1:
                self._reports.add(row, give_up_at=self._report_deadline(lease), alone=True)
            elif isinstance(row, Failure):
                logger.error(
                    "Could not report that job %s (%s) failed at attempt %d: the engine rejects the report. "
                    "The job runs again when its lease expires.",
                    row.job_id,
                    lease.grant.wire_name,
                    row.attempt,
                    extra=job_fields(lease.grant),
                )
                self._close(lease)
            else:
                # No retry after a success: it would repeat the handler's work.
                self._report_failure(
                    lease,
                    f"ReportRejected: the engine rejected the outcome {row.TYPE}: {message}",
                    now,
                    due=None if isinstance(row, Success) else BY_POLICY,
                )

    def give_up(self, row: UnconfirmedRow, now: float) -> None:
        """Stop waiting for an engine to confirm an outcome."""
        outcome = row.outcome
        lease = self._held.get(_key(outcome))
        fields = job_fields(outcome if lease is None else lease.grant)
        partition = partition_of(queue_of(outcome.job_id), self._partitions)
        has_lapsed = lease is not None and lease.valid_until <= now
        if row.is_stored and partition not in self._heartbeats.rejecting and not has_lapsed:
            logger.warning(
                "The outcome of job %s, attempt %d (%s), waits in the log, and counts once an engine reads "
                "it. The queue's engine is far behind, or none runs: see `tidelog doctor`.",
                outcome.job_id,
                outcome.attempt,
                outcome.TYPE,
                extra=fields,
            )
        else:
            logger.error(
                "The outcome of job %s, attempt %d (%s), was not confirmed before its lease expired, so the "
                "job may run again. This process stalled, the log did not take the report, or the engine "
                "rejected a heartbeat: see `tidelog doctor`.",
                outcome.job_id,
                outcome.attempt,
                outcome.TYPE,
                extra=fields,
            )
        self._close(lease)

    def fail_heartbeat(self, command_id: CommandId) -> bool:
        """A heartbeat was not sent. Returns False if the id is unknown."""
        return self._heartbeats.fail(command_id) is not None

    def reject_heartbeat(self, command_id: CommandId) -> bool:
        """An engine rejected a heartbeat. Returns False if the id is unknown.

        The leases of its partition now last only as long as an engine has confirmed.
        """
        heartbeat = self._heartbeats.fail(command_id)
        if heartbeat is None:
            return False
        self._heartbeats.rejecting.add(heartbeat.partition)
        for lease in self._held.values():
            if lease.partition == heartbeat.partition:
                lease.valid_until = lease.answered_until
                self._schedule_check(lease)
        return True

    # Time

    def check(self, now: float) -> str | None:
        """Do what is due: expired leases, timeouts, handlers that do not stop.

        Returns why the worker has to be restarted, if it has to.
        """
        if now < self._check_at:
            return None
        restart: str | None = None
        for lease in list(self._held.values()):
            if lease.phase is Phase.RUNNING:
                restart = self._check_running(lease, now) or restart
            elif lease.occupies_slot and now >= lease.timeout_at >= lease.abandon_at:
                # The lease was lost. The time to stop counts from now, since the process may have stalled.
                lease.timeout_at, lease.abandon_at = inf, now + CANCEL_SECONDS
            elif lease.occupies_slot and now >= lease.abandon_at:
                restart = self._mark_hanging(lease, now) or restart
        return restart

    def stop_unstarted(self, grace_seconds: float) -> None:
        """The worker stops: return the jobs whose handlers have not started."""
        self._actions.append(StopUnstarted(grace_seconds))

    def stop_all(self, now: float) -> None:
        """The grace time is over: ask all handlers to stop."""
        for lease in self._held.values():
            if lease.phase is Phase.RUNNING:
                self._stop(lease, StopReason.SHUT_DOWN)
                lease.abandon_at = min(lease.abandon_at, now + SHUTDOWN_CANCEL_SECONDS)
                self._schedule_check(lease)

    def too_many_hang(self, threads: int = 0) -> bool:
        """Whether the handlers that hang, together with these threads, require a restart."""
        return self._hanging + threads >= self._max_hanging

    def describe_hanging(self, now: float) -> str:
        """Which handlers hang, and how long they have been running."""
        return first_few(
            [
                f"{lease.grant.job_id} ({lease.grant.wire_name}), running for {now - lease.began_at:.0f} s"
                for lease in self._held.values()
                if lease.is_hanging
            ]
        )

    def _extend(self, lease: HeldLease, sent_at: float) -> None:
        expiry = lease.renew(sent_at, self._lease_seconds)
        self._schedule_check(lease)  # progress may have waited for this
        if lease.occupies_slot:
            self._actions.append(Extend(lease.key, expiry))

    def _check_running(self, lease: HeldLease, now: float) -> str | None:
        if now >= lease.valid_until:
            self.outlived_at = now
            self._lose(lease, "no renewal was confirmed in time")
        elif now >= lease.abandon_at:
            lease.abandon_at = inf
            if lease.stop is StopReason.TIMED_OUT:
                failure = outcomes.timed_out(lease.grant, lease.timeout, hangs=True)
                stack = lease.began.on_hanging() if lease.began and lease.began.on_hanging else ""
                failure.failure_detail = failure.error + stack
                if lease.began and lease.began.log is not None:
                    outcomes.add_log(failure, lease.began.log)
                log_failure(lease.grant, failure.error, self._engine_time(lease, now), stack=stack)
                self._report(lease, failure, withhold=self._hard_timeout)
                return self._mark_hanging(lease, now)
            logger.warning(
                "The handler of job %s (%s) did not stop within the grace time. The job is returned to "
                "its queue; the handler may run until the process ends.",
                lease.grant.job_id,
                lease.grant.wire_name,
                extra=job_fields(lease.grant),
            )
            self._report(lease, outcomes.returned(lease.grant), withhold=bool(self.withheld))
        elif now >= lease.timeout_at:
            lease.timeout_at = inf
            self._stop(lease, StopReason.TIMED_OUT)
            lease.abandon_at = min(lease.abandon_at, now + CANCEL_SECONDS)
        elif lease.began_at == inf and now >= lease.received_at + _BLOCKED_SECONDS and self._hanging:
            return "A handler that does not stop blocks the event loop, so no async handler starts"
        return None

    def _mark_hanging(self, lease: HeldLease, now: float) -> str | None:
        """Free the slot of a handler that still runs after its timeout.

        Returns why the worker has to be restarted, if it has to.
        """
        lease.occupies_slot = False
        lease.is_hanging = True
        self.running -= 1
        if self._hard_timeout:
            return "A handler does not stop after its timeout"
        count = self._hanging
        logger.critical(
            "The handler of job %s (%s) does not stop after its timeout. Another job gets its slot. %d of at "
            "most %d handlers hang: %s. Find what they wait for (a socket, a lock, a child process), and set "
            "a timeout for it. Only a restart of the worker ends them.",
            lease.grant.job_id,
            lease.grant.wire_name,
            count,
            self._max_hanging,
            self.describe_hanging(now),
            extra=job_fields(lease.grant),
        )
        return f"{count} handlers do not stop after their timeout" if self.too_many_hang() else None

    @property
    def _hanging(self) -> int:
        return sum(lease.is_hanging for lease in self._held.values())

    def _due_at(self, lease: HeldLease) -> float:
        """When a lease needs attention if nothing happens before; `inf` for never."""
        match lease.phase:
            case Phase.RUNNING:
                heartbeat_at = self._heartbeats.due_at(lease)
                return min(heartbeat_at, lease.valid_until, lease.timeout_at, lease.abandon_at)
            case Phase.REPORTED:
                return self._heartbeats.due_at(lease)
            case Phase.CLOSED:
                return lease.abandon_at if lease.occupies_slot else inf

    def _schedule_check(self, lease: HeldLease) -> None:
        """Call this when a lease may need attention earlier than before."""
        self._check_at = min(self._check_at, self._due_at(lease))

    # Outcomes

    def _report(self, lease: HeldLease, outcome: Outcome, *, withhold: bool = False) -> None:
        lease.phase = Phase.REPORTED
        _complete(outcome, lease)
        if withhold:
            self.withheld.append(self._reports.command([outcome]))
        else:
            self._reports.add(outcome, give_up_at=self._report_deadline(lease))

    def _report_failure(self, lease: HeldLease | None, error: str, now: float, *, due: NextDue) -> None:
        """Report a failure in place of an outcome that the engine rejected."""
        if lease is not None:
            log_failure(lease.grant, error, self._engine_time(lease, now), due=due)
            failure = outcomes.failed(lease.grant, FailureText(error, error), due=due)
            _complete(failure, lease)
            self._reports.add(failure, give_up_at=self._report_deadline(lease), alone=True)

    def _engine_time(self, lease: HeldLease, now: float) -> Instant:
        """The time of the grant on the engine's clock, plus the time since its arrival."""
        return Instant(lease.grant.lease_expiry + from_seconds(now - lease.received_at - self._lease_seconds))

    def _report_deadline(self, lease: HeldLease) -> float:
        """When an engine has had a whole lease to confirm a report, even if the lease was just renewed."""
        return lease.valid_until + self._lease_seconds

    def _stop(self, lease: HeldLease, reason: StopReason) -> None:
        """Ask a handler to stop, unless it was already asked for the same or a higher reason."""
        if lease.stop is None or lease.stop < reason:
            lease.stop = reason
            self._actions.append(Stop(lease.key, reason))

    def _lose(self, lease: HeldLease, why: str) -> None:
        log_lost_lease(lease.grant, why)
        if lease.occupies_slot:
            self._stop(lease, StopReason.LEASE_LOST)
            lease.abandon_at = min(lease.abandon_at, lease.timeout_at)
        self._close(lease)
        self._schedule_check(lease)

    def _close(self, lease: HeldLease | None) -> None:
        """Report nothing more about a lease, and forget it when its handler has ended."""
        if lease is None:
            return
        lease.phase = Phase.CLOSED
        if lease.has_ended:
            self._held.pop(lease.key, None)
            if self._newest.get(lease.key.job_id) == lease.key:
                del self._newest[lease.key.job_id]


def _complete(outcome: Outcome, lease: HeldLease) -> None:
    """Add the times and the cursor of the attempt. The handler may hang, or never have begun."""
    if lease.waited:
        outcome.waited = from_seconds(lease.waited)
    if outcome.worked is None:
        read_work = None if lease.began is None else lease.began.read_work
        outcome.worked = from_seconds(0 if read_work is None else read_work())
    if lease.read_cursor is not None:
        outcomes.add_cursor(outcome, lease.read_cursor())


def _is_plain_release(outcome: Outcome) -> bool:
    return type(outcome) is ReturnedOutcome and outcome.wait is None and outcome.reason is None


def _key(outcome: Outcome) -> LeaseKey:
    if outcome.lease is None:
        raise ValueError(f"the outcome of {outcome.job_id} has no lease")
    return LeaseKey(outcome.job_id, Sequence(outcome.lease))
