"""Keeps apart the jobs that may kill their process (docs/how-to/workers.md#crashes).

The leases of a dead process expire together, so one claim gets its jobs again, and they would die together
until none has an attempt left. A *suspect* is a job that has lost two leases in a row. Most suspects are
healthy, so they run together while they can afford more losses. In its last two leases a suspect runs alone:
its process releases all other suspects, since any of them may be the poison job.

A suspect loses an attempt even if it is only leased when the process dies, and the long poll of a dead
process is still granted jobs. So the chosen ones start when the engine has the others back and no claim is
open, and no long poll is sent while they run. The process also claims nothing for a moment, so that idle
workers get the other suspects. That moment is longer if a suspect cannot afford another loss.
"""

from math import inf
from typing import Final

from msgspec import UNSET

from tidelog.roles.worker import outcomes
from tidelog.roles.worker.driver.attempts import Attempts
from tidelog.roles.worker.driver.leases import Phase
from tidelog.roles.worker.driver_port import LeaseKey
from tidelog.roles.worker.outcomes import job_fields, logger
from tidelog_events.bounds import SUSPECT_SECONDS
from tidelog_events.instants import Instant, from_seconds, later
from tidelog_events.replies import Grant

_YIELD_SECONDS: Final = 0.25
"""Longer than the head start of the other workers that the engine has told of due jobs."""
_QUIET_SECONDS: Final = 5.0
"""Most crashes come soon. A longer pause of the claims would let one long job block its process."""
_PROBATION_SECONDS: Final = 600.0
"""A suspect that has run for this long no longer keeps the others out."""
_SPARE_SECONDS: Final = 30.0
"""A job is returned only if it then has this long to get a slot before its deadline."""
_MAX_RELEASES: Final = 16
"""They take up to about two hours. Many long suspects would otherwise wait for days."""
_REASON: Final = "it has lost two leases in a row, and its worker already runs such a job"


class Suspects:
    """The suspects of one worker.

    Attributes:
        chosen: the suspects that run, or are about to start.
        waiting: the grants of those that have not started, with the times at which their claims were sent.
    """

    def __init__(self, attempts: Attempts, lease_seconds: float) -> None:
        self._attempts = attempts
        self._lease_seconds = lease_seconds
        self._leased: list[LeaseKey] = []
        self._starts_at = inf
        self._quiet_seconds = _YIELD_SECONDS
        self._runs_alone = False
        self._last_due = -inf
        self.chosen: list[LeaseKey] = []
        self.waiting: list[tuple[Grant, float]] = []

    def includes(self, grant: Grant, now: float) -> bool:
        """Whether a job with lost leases must wait until it is chosen. An outage would explain its losses."""
        returns = outcomes.returns_of(grant)
        back_by = self._granted_at(grant) + from_seconds(2 * outcomes.average_delay(returns) + _SPARE_SECONDS)
        can_wait = returns < _MAX_RELEASES and back_by < (grant.deadline or inf)
        return (can_wait or self._admits(grant)) and now > self._attempts.outlived_at + SUSPECT_SECONDS

    def add(self, grant: Grant, sent_at: float, now: float) -> None:
        """Choose a granted suspect, or release it if it must not run beside the chosen ones."""
        key = LeaseKey(grant.job_id, grant.lease)
        if key in self.chosen:
            return
        if _spare_leases(grant) <= 0:
            self._quiet_seconds = _QUIET_SECONDS
        if self._admits(grant):
            self._runs_alone = _must_run_alone(grant)
            self.chosen.append(key)
            self.waiting.append((grant, sent_at))
            # At the latest, since nothing renews the leases of those that wait.
            self._starts_at = min(at for _, at in self.waiting) + self._lease_seconds / 2
        else:
            self._leased.append(key)
            returned = outcomes.unstarted(grant, due=self._next_due(grant, now), reason=_REASON)
            self._attempts.add(grant, sent_at, now, instead=returned)

    def advance(self, now: float, *, has_claims: bool, is_stopping: bool) -> list[tuple[Grant, float]]:
        """Call this while one is chosen. Returns `waiting` once, when its wait is over."""
        phase = self._attempts.phase
        self._leased = [key for key in self._leased if phase(key) is not Phase.CLOSED]
        if not self.waiting:
            running = [key for key in self.chosen if phase(key) is Phase.RUNNING]
            self.chosen = running if now < self._cleared_at else []
            return []
        has_reports = any(phase(key) is Phase.REPORTED for key in self._leased)
        if (has_claims or has_reports) and now < self._starts_at and not is_stopping:
            return []
        ready, self.waiting, self._starts_at = self.waiting, [], now
        for grant, _ in ready:
            self._leased.append(LeaseKey(grant.job_id, grant.lease))
            logger.warning(
                "Job %s (%s) has lost %d leases in a row. If this process dies now, that job may be the"
                " cause.",
                grant.job_id,
                grant.wire_name,
                grant.lost_leases,
                extra=job_fields(grant),
            )
        return ready

    def cancel(self, key: LeaseKey) -> None:
        """Note that a job was cancelled, in case it still waits."""
        for grant, _ in self.waiting:
            grant.cancel_requested |= key == LeaseKey(grant.job_id, grant.lease)

    def stops_claims(self, now: float) -> bool:
        """Whether the worker must claim nothing. Call this while one is chosen."""
        return now < self._starts_at + self._quiet_seconds

    def next_wake(self, now: float) -> float:
        """When something changes by itself. Call this while one is chosen."""
        times = self._starts_at, self._starts_at + self._quiet_seconds, self._cleared_at
        return next((each for each in times if each > now), now)

    @property
    def _cleared_at(self) -> float:
        return self._starts_at + _PROBATION_SECONDS

    def _granted_at(self, grant: Grant) -> Instant:
        return Instant(grant.lease_expiry - from_seconds(self._lease_seconds))

    def _admits(self, grant: Grant) -> bool:
        return not self.chosen or not (self._runs_alone or _must_run_alone(grant))

    def _next_due(self, grant: Grant, now: float) -> Instant:
        """Move a job back, so that the next claim gets others. In a backlog, it stays near the front.

        Each grant takes a token of a rate limit. So released jobs come back one by one, and the longer the
        chosen one has run, the further apart they are.
        """
        gap = 2 * max(now - self._starts_at, 0.0)
        self._last_due = min(max(self._last_due, now) + gap, now + _PROBATION_SECONDS)
        granted_at, delay = self._granted_at(grant), max(self._last_due - now, outcomes.return_delay(grant))
        due = min(later(granted_at, from_seconds(delay)), later(grant.due_time, from_seconds(10 * delay)))
        return min(due, Instant(grant.deadline - from_seconds(_SPARE_SECONDS))) if grant.deadline else due


def _spare_leases(grant: Grant) -> int:
    """How many leases the job has after this one, if it loses them all."""
    if grant.retry.max_expiries is UNSET:
        return grant.retry.max_attempts - grant.charged
    return grant.retry.max_expiries - (grant.expired or 0)


def _must_run_alone(grant: Grant) -> bool:
    return _spare_leases(grant) <= 1
