"""Keeps apart the jobs that may kill their process (docs/contract/handlers.md#crashes).

The leases of a dead process expire together, so one claim gets its jobs again, and they would die together
until none has an attempt left. A *suspect* is a job that has lost two leases in a row. A process runs one,
and returns the others.

A suspect loses an attempt even if it is only leased when the process dies, and the parked claim of a dead
process is still granted jobs. So the chosen one starts when the engine has the others back and no claim is
open, and no claim is parked while it runs. If a suspect cannot afford another loss, the process also claims
nothing for a moment.
"""

from __future__ import annotations

from math import inf
from typing import Final

from msgspec import UNSET

from tidelog.roles.worker import outcomes
from tidelog.roles.worker.attempts import Attempts
from tidelog.roles.worker.driver_port import LeaseKey
from tidelog.roles.worker.leases import Phase
from tidelog.roles.worker.outcomes import job_fields, logger
from tidelog_events.bounds import SUSPECT_SECONDS
from tidelog_events.instants import Instant, from_seconds, later
from tidelog_events.replies import Grant

_QUIET_SECONDS: Final = 5.0
"""Most crashes come soon. A longer pause of the claims would let one long job block its process."""
_PROBATION_SECONDS: Final = 600.0
_SPARE_SECONDS: Final = 30.0
"""A job is returned only if it then has this long to get a slot before its deadline."""
MAX_SUSPECT_RETURNS: Final = 120
"""They take up to two hours. Most suspects are healthy, and many long ones would otherwise wait for days."""
_REASON: Final = "it has lost two leases in a row, and its worker already runs such a job"


class Suspects:
    """The suspects of one worker.

    Attributes:
        chosen: the suspect that runs, or is about to start.
        waiting: its grant and the time at which its claim was sent, until it starts.
    """

    def __init__(self, attempts: Attempts, lease_seconds: float) -> None:
        self._attempts = attempts
        self._lease_seconds = lease_seconds
        self._leased: list[LeaseKey] = []
        self._starts_at = inf
        self._quiet_seconds = 0.0
        self.chosen: LeaseKey | None = None
        self.waiting: tuple[Grant, float] | None = None

    def includes(self, grant: Grant, now: float) -> bool:
        """Whether a job with lost leases must wait for its turn. An outage would explain its losses."""
        returns = outcomes.returns_of(grant)
        back_by = self._granted_at(grant) + from_seconds(2 * outcomes.average_delay(returns) + _SPARE_SECONDS)
        can_wait = returns < MAX_SUSPECT_RETURNS and back_by < (grant.deadline or inf)
        return (can_wait or self.chosen is None) and now > self._attempts.outlived_at + SUSPECT_SECONDS

    def add(self, grant: Grant, sent_at: float, now: float) -> None:
        """Choose a granted suspect, or return it if there is one already."""
        key = LeaseKey(grant.job_id, grant.lease)
        if _is_last_lease(grant):
            self._quiet_seconds = _QUIET_SECONDS
        if self.chosen is None:
            self.chosen, self.waiting = key, (grant, sent_at)
            self._starts_at = sent_at + self._lease_seconds / 2  # at the latest, since nothing renews it
        elif key != self.chosen:
            self._leased.append(key)
            returned = outcomes.returned(grant, due=self._next_due(grant), reason=_REASON)
            self._attempts.add(grant, sent_at, now, instead=returned)

    def advance(self, now: float, *, has_claims: bool, is_stopping: bool) -> tuple[Grant, float] | None:
        """Call this while one is chosen. Returns `waiting` once, when its wait is over."""
        self._leased = [key for key in self._leased if self._attempts.phase(key) is not Phase.CLOSED]
        if self.waiting is None:
            is_running = self.chosen is not None and self._attempts.phase(self.chosen) is Phase.RUNNING
            if not is_running or now >= self._cleared_at:
                self.chosen = None
            return None
        has_reports = any(self._attempts.phase(key) is Phase.REPORTED for key in self._leased)
        if (has_claims or has_reports) and now < self._starts_at and not is_stopping:
            return None
        (grant, sent_at), self.waiting, self._starts_at = self.waiting, None, now
        self._leased.append(LeaseKey(grant.job_id, grant.lease))
        logger.warning(
            "Job %s (%s) has lost %d leases in a row. If this process dies now, that job may be the cause.",
            grant.job_id,
            grant.wire_name,
            grant.lost_leases,
            extra=job_fields(grant),
        )
        return grant, sent_at

    def cancel(self, key: LeaseKey) -> None:
        """Note that a job was cancelled, in case it still waits."""
        if self.waiting is not None and key == self.chosen:
            self.waiting[0].cancel_requested = True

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

    def _next_due(self, grant: Grant) -> Instant:
        """Move a job back, so that the next claim gets others. In a backlog, it stays near the front."""
        granted_at, delay = self._granted_at(grant), outcomes.return_delay(grant)
        return min(later(granted_at, from_seconds(delay)), later(grant.due_time, from_seconds(10 * delay)))


def _is_last_lease(grant: Grant) -> bool:
    if grant.retry.max_expiries is UNSET:
        return grant.retry.is_exhausted(grant.charged)
    return (grant.expired or 0) >= grant.retry.max_expiries
