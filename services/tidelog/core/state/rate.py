"""The rate limit of a queue or a key: an exact token bucket (contract section 3, Limits)."""

from __future__ import annotations

from tidelog_events.instants import Instant, Micros
from tidelog_events.wire import Message


class TokenBucket(Message):
    """A token bucket. A token has as many units as the window has microseconds. Each one adds `limit` units.

    Attributes:
        limit: tokens for each window.
        window: microseconds.
        burst: the most tokens that it holds.
        units: what it held at `at`.
        at: when a token was last taken, or the limit was set.
    """

    limit: int
    window: Micros
    burst: int
    units: int
    at: Instant

    @classmethod
    def full(cls, limit: int, window: Micros, burst: int, now: Instant) -> TokenBucket:
        """A bucket for a new limit."""
        return cls(limit=limit, window=window, burst=burst, units=burst * window, at=now)

    def _units_at(self, now: Instant) -> int:
        return min(self.units + (now - self.at) * self.limit, self.burst * self.window)

    def tokens(self, now: Instant) -> int:
        """How many jobs may be granted now."""
        return self._units_at(now) // self.window

    def next_token(self, now: Instant) -> Instant:
        """When the next job may be granted."""
        missing = max(self.window - self._units_at(now), 0)
        return Instant(now - (-missing // self.limit))

    @property
    def full_at(self) -> Instant:
        """When it holds `burst` tokens again."""
        return Instant(self.at - (self.units - self.burst * self.window) // self.limit)

    def take(self, now: Instant) -> None:
        """Take a token for a job that was granted."""
        self.units = self._units_at(now) - self.window
        self.at = now
