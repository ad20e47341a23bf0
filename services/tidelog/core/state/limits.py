"""What the limits of a queue allow: an exact token bucket, and the demand (docs/how-to/queues.md)."""

from tidelog_events.instants import Instant, Micros
from tidelog_events.limits import Rate
from tidelog_events.wire import Message


class TokenBucket(Message):
    """A token bucket in integers. A token is worth `window` units, and each microsecond adds `limit` units.

    Attributes:
        limit: the tokens per window.
        window: the length of the window, in microseconds.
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

    @property
    def rate(self) -> Rate:
        """The limit that it enforces."""
        return Rate(self.limit, self.window, self.burst)

    def keep_tokens(self, previous: TokenBucket) -> None:
        """Let a new bucket hold no more tokens than the one that it replaces."""
        self.units = min(self.units, previous._units_at(self.at) * self.window // previous.window)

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


def demand(running: int, startable: int, *, paused: bool, limit: int | None, tokens: int | None) -> int:
    """How many worker slots a queue can use. Autoscalers read it.

    It counts the running jobs, and the due ones that the limits of the queue allow to start.

    Args:
        running: the leased jobs.
        startable: the due jobs, as far as the limit for each key allows.
        paused: whether the queue is paused.
        limit: its concurrency limit.
        tokens: how many starts its rate limit allows.
    """
    if paused:
        return running
    if limit is not None:
        startable = min(startable, max(limit - running, 0))
    return running + (startable if tokens is None else min(startable, tokens))
