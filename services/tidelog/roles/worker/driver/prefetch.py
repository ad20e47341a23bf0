"""Holds the jobs that a worker has leased beyond its free slots, so that short jobs share transactions.

A claim asks for as many more jobs as the worker has lately run from that queue within `_WINDOW_SECONDS`, so
long jobs cause none. The engine decides which jobs may wait. While some wait, the successes of their claim
are held back, and then reported together.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from math import inf
from typing import Final

from tidelog.roles.worker.driver.reports import Reports
from tidelog.roles.worker.driver_port import Action, LeaseKey, Start
from tidelog.roles.worker.outcomes import cancelled, returned
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.commands import Outcome, ReturnedOutcome, Success
from tidelog_events.identity import QueueName, queue_of
from tidelog_events.replies import Grant

_WINDOW_SECONDS: Final = 0.1
_HOLD_SECONDS: Final = 0.25
"""A job that has no slot after this time is returned, so that it never waits behind a slow one."""


class Prefetched:
    """The jobs that wait for a slot. Their leases are not renewed, so they wait for less than half of one."""

    def __init__(self, settings: WorkerSettings, reports: Reports) -> None:
        self._reports = reports
        self._lease_seconds = settings.lease_seconds
        self._waiting: dict[LeaseKey, tuple[Grant, float]] = {}
        self._return_at = inf
        self._may_wait: set[LeaseKey] = set()
        self._started_at: dict[LeaseKey, float] = {}
        self._recent: dict[QueueName, deque[float]] = defaultdict(lambda: deque(maxlen=settings.prefetch))
        """When the latest jobs of each queue had started, in the order of their ends."""
        self._ended_at: dict[QueueName, float] = {}

    @property
    def return_at(self) -> float:
        """When the waiting jobs must be returned; `inf` if there are none."""
        return self._return_at if self._waiting else inf

    def wanted(self, queue: QueueName) -> int:
        """How many more jobs the next claim may get."""
        since = self._ended_at.get(queue, inf) - _WINDOW_SECONDS
        return 0 if self._waiting else sum(started_at > since for started_at in self._recent[queue])

    def add(self, grants: tuple[Grant, ...], with_slot: int, sent_at: float, now: float) -> None:
        """Hold the jobs of a claim that was sent at `sent_at`, except for the first `with_slot`."""
        self._return_at = min(self.return_at, now + _HOLD_SECONDS, sent_at + self._lease_seconds / 2)
        if not self._waiting:
            self._may_wait.clear()
        for number, grant in enumerate(grants):
            self._may_wait.add(key := LeaseKey(grant.job_id, grant.lease))
            if number >= with_slot:
                self._waiting[key] = grant, sent_at

    def take(self) -> tuple[Grant, float] | None:
        """Remove the next job in claim order, and return it with the time at which its claim was sent."""
        return self._waiting.pop(next(iter(self._waiting))) if self._waiting else None

    def delays(self, outcome: Outcome) -> bool:
        """Whether the report of an outcome can wait for more."""
        return type(outcome) is Success and (outcome.job_id, outcome.lease) in self._may_wait

    def count_starts(self, actions: Iterable[Action], now: float) -> None:
        """Note when jobs get their slots."""
        for action in actions:
            if type(action) is Start:
                self._started_at[LeaseKey(action.grant.job_id, action.grant.lease)] = now

    def count_end(self, key: LeaseKey, outcome: Outcome | None, now: float) -> None:
        """Note that a handler has ended. If it pauses its queue, no waiting job may start."""
        self._recent[queue := queue_of(key.job_id)].append(self._started_at.pop(key, -inf))
        self._ended_at[queue] = now
        if type(outcome) is ReturnedOutcome and outcome.pause_queue:
            self._return_at = now

    def cancel(self, key: LeaseKey, now: float) -> None:
        """Report a job as cancelled, if it still waits."""
        if (held := self._waiting.pop(key, None)) is not None:
            self._reports.add(cancelled(held[0]), give_up_at=now + self._lease_seconds)

    def return_all(self, now: float) -> None:
        """Return the waiting jobs uncharged."""
        for grant, _ in self._waiting.values():
            self._reports.add(returned(grant), give_up_at=now + self._lease_seconds)
            self._recent[grant.queue].clear()
        self._waiting.clear()
