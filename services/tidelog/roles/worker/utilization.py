"""Notices that a worker's slots mostly wait for the engine's replies, and says so once."""

from __future__ import annotations

from math import inf

from tidelog.roles.worker.outcomes import logger

_ENOUGH_SLOTS = 100
"""With so many, CPU time limits short jobs, and not the round trips."""
_SAMPLE_SECONDS = 5.0
_SAMPLE_JOBS = 200
_LONGEST_ROUND_TRIP = 0.25
"""A longer wait is an outage, which more slots do not shorten."""


class Utilization:
    """Compares the time that slots run handlers with the time that they wait, while jobs are due."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._is_watching = concurrency < _ENOUGH_SLOTS
        self._at = inf
        self._busy = self._waiting = 0.0
        self._started_before = 0

    def count(self, now: float, running: int, started: int, *, has_backlog: bool) -> None:
        """Count the time since the last call, during which the arguments were true."""
        seconds, self._at = max(0.0, now - self._at), now
        if not self._is_watching:
            return
        if has_backlog:
            self._busy += running * seconds
            self._waiting += (self._concurrency - running) * min(seconds, _LONGEST_ROUND_TRIP)
            total = self._busy + self._waiting
            if total < _SAMPLE_SECONDS * self._concurrency or started - self._started_before < _SAMPLE_JOBS:
                return
            if self._waiting > self._busy:
                self._is_watching = False
                logger.info(
                    "Jobs are due, but the handlers are so short that this worker's slots wait for the "
                    "engine %.0f %% of the time. A --concurrency above %d would run more jobs, if the "
                    "handlers' databases and services can take them.",
                    100 * self._waiting / total,
                    self._concurrency,
                )
        self._busy = self._waiting = 0.0
        self._started_before = started
