"""What the limits of a queue allow: an exact token bucket, and the demand (docs/how-to/queues.md)."""

from typing import Any, Final, Self

import msgspec

from tidelog.core.state.starts import RecentStarts
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.limits import Rate
from tidelog_events.wire import Message

_MARGIN_PERCENT: Final = 2
_MAX_MARGIN: Final = SECOND


class TokenBucket(Message, omit_defaults=True):
    """A token bucket in integers. A token is worth `window` units, and each microsecond adds `limit` units.

    It refills while its burst is spent, so its tokens alone would let a window exceed `limit`. The bucket of
    a strict rate therefore withholds them while the last window holds `limit` starts.

    Attributes:
        limit: the tokens per window.
        window: the length of the window, in microseconds.
        burst: the most tokens that it holds.
        units: what it held at `at`.
        at: when a token was last taken, or the limit was set.
        starts: every bucket counts them, since its rate may become a strict one.
    """

    limit: int
    window: Micros
    burst: int
    units: int
    at: Instant
    starts: RecentStarts | None = msgspec.field(default=None, name="_starts")

    @classmethod
    def full(cls, rate: Rate, now: Instant, **fields: Any) -> Self:
        """A bucket for a new limit. `fields` are those of a subclass."""
        limit, window, burst = rate.limit, rate.window_seconds, rate.burst
        return cls(limit=limit, window=window, burst=burst, units=burst * window, at=now, **fields)

    @property
    def rate(self) -> Rate:
        """The limit that it enforces."""
        return Rate(self.limit, self.window, self.burst)

    def succeed(self, previous: TokenBucket, *, keeps_tokens: bool) -> None:
        """Let a new bucket count the starts of the one that it replaces, and perhaps hold no more tokens."""
        self.starts = previous.starts and previous.starts.for_window(self.at, self._counted)
        if not keeps_tokens:
            return
        kept = previous._units_at(self.at)
        if previous.rate != self.rate:
            # Otherwise a change would release all the tokens that a full window withholds.
            kept = min(kept, (previous.tokens(self.at) + 1) * previous.window)
        self.units = min(self.units, kept * self.window // previous.window)

    def _units_at(self, now: Instant) -> int:
        return min(self.units + (now - self.at) * self.limit, self.burst * self.window)

    @property
    def _counted(self) -> Micros:
        """For how long a start counts.

        Handlers begin after a delay that varies, so a burst could reach a service within the window of the
        burst before it. A margin prevents that. Jobs that start one by one need none.
        """
        margin = 0 if self.burst == 1 else min(self.window * _MARGIN_PERCENT // 100, _MAX_MARGIN)
        return Micros(self.window + margin)

    def tokens(self, now: Instant) -> int:
        """How many jobs may be granted now."""
        tokens = self._units_at(now) // self.window
        if tokens > 0 and self.starts is not None and self.rate.is_strict:
            return min(tokens, max(self.limit - self.starts.count(now, self._counted), 0))
        return tokens

    def next_token(self, now: Instant) -> Instant:
        """When the next job may be granted."""
        missing = max(self.window - self._units_at(now), 0)
        refilled = Instant(now - (-missing // self.limit))
        if self.starts is not None and self.rate.is_strict:
            return self.starts.below(self.limit, refilled, self._counted)
        return refilled

    @property
    def full_at(self) -> Instant:
        """When it holds `burst` tokens again."""
        return Instant(self.at - (self.units - self.burst * self.window) // self.limit)

    @property
    def unused_at(self) -> Instant:
        """From when on it does not differ from a new bucket."""
        return self.full_at if self.starts is None else max(self.full_at, self.starts.forgotten_at)

    def take(self, now: Instant) -> None:
        """Take a token for a job that was granted."""
        self.units = self._units_at(now) - self.window
        self.at = now
        if self.starts is None:
            self.starts = RecentStarts.first(now, self._counted)
        else:
            self.starts = self.starts.with_start(now, self._counted)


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
