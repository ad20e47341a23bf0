"""How many jobs the rates of queues and keys allow, as their events state them.

The tokens are counted here, in fractions. The engine's own class groups the recent starts, since the manual
leaves open where a group ends. `test_rates.py` checks that class against the manual.
"""

from dataclasses import dataclass, field, replace
from fractions import Fraction
from math import inf

from tidelog.core.evolve import rate_of
from tidelog.core.state.starts import RecentStarts
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import Rate
from tidelog_events.transitions import KeyEvent, KeyRateLimitSet, KeySet, RateLimitSet

Subject = tuple[QueueName, str | None]
"""A key of a queue, or with None the whole queue."""


def _counted(rate: Rate) -> int:
    """The window and its margin."""
    return rate.window_seconds + (min(rate.window_seconds // 50, SECOND) if rate.burst > 1 else 0)


@dataclass(slots=True)
class Bucket:
    """The tokens of a rate limit."""

    rate: Rate
    held: Fraction
    at: Instant

    def tokens(self, now: Instant) -> Fraction:
        gained = Fraction(self.rate.limit * (now - self.at), self.rate.window_seconds)
        return min(self.held + gained, Fraction(self.rate.burst))


@dataclass(slots=True)
class RateChecker:
    """Follows the events that set rates, and the leases."""

    _rates: dict[Subject, Rate | None] = field(default_factory=dict)
    _key_rates: dict[QueueName, Rate | None] = field(default_factory=dict)
    _buckets: dict[Subject, Bucket] = field(default_factory=dict)
    _starts: dict[Subject, RecentStarts | None] = field(default_factory=dict)

    def limits(self, queue: QueueName) -> bool:
        """Whether a queue or any of its keys has a rate."""
        own = (rate for (name, _), rate in self._rates.items() if name == queue)
        return any([self._key_rates.get(queue), *own])

    def tokens(self, queue: QueueName, key: str | None, now: Instant) -> float:
        """How many jobs of a key, or of the whole queue, may start now."""
        bucket, starts = self._bucket((queue, key), now), self._starts.get((queue, key))
        if bucket is None:
            return inf
        if starts is None or not bucket.rate.is_strict:
            return int(bucket.tokens(now))
        room = bucket.rate.limit - starts.count(now, _counted(bucket.rate))
        return min(int(bucket.tokens(now)), max(room, 0))

    def take(self, queue: QueueName, key: str | None, now: Instant) -> None:
        """Count a lease."""
        for subject in {(queue, None), (queue, key)}:
            if (bucket := self._bucket(subject, now)) is not None:
                self._buckets[subject] = replace(bucket, held=bucket.tokens(now) - 1, at=now)
                starts, window = self._starts.get(subject), _counted(bucket.rate)
                self._starts[subject] = (
                    RecentStarts.first(now, window) if starts is None else starts.with_start(now, window)
                )

    def see(self, event: RateLimitSet | KeyRateLimitSet | KeyEvent) -> None:
        """Apply a change of the settings."""
        queue, now = event.queue, event.at
        if isinstance(event, RateLimitSet):
            self._change((queue, None), now, rate_of(event), keeps_tokens=event.keeps_tokens)
            self._rates[queue, None] = rate_of(event)
        elif isinstance(event, KeyRateLimitSet):
            for subject in list(self._buckets.keys() | self._starts.keys()):
                if subject[0] == queue and subject[1] is not None and not self._rates.get(subject):
                    self._change(subject, now, rate_of(event), keeps_tokens=event.keeps_tokens)
            self._key_rates[queue] = rate_of(event)
        elif isinstance(event, KeySet):
            subject = queue, event.concurrency_key
            self._change(subject, now, event.rate or self._key_rates.get(queue), keeps_tokens=True)
            self._rates[subject] = event.rate

    def _rate(self, subject: Subject) -> Rate | None:
        queue, key = subject
        return self._rates.get(subject) or (None if key is None else self._key_rates.get(queue))

    def _bucket(self, subject: Subject, now: Instant) -> Bucket | None:
        rate = self._rate(subject)
        return rate and (self._buckets.get(subject) or Bucket(rate, Fraction(rate.burst), now))

    def _change(self, subject: Subject, now: Instant, rate: Rate | None, *, keeps_tokens: bool) -> None:
        """Give a subject another rate. Call it before the settings change."""
        before, usable = self._bucket(subject, now), self.tokens(*subject, now)
        self._buckets.pop(subject, None)
        if rate is None:
            return
        held = Fraction(rate.burst)
        is_idle_key = subject[1] is not None and before is not None and usable == before.rate.burst
        if keeps_tokens and before and not is_idle_key:
            held = min(held, before.tokens(now), inf if rate == before.rate else usable + 1)
        self._buckets[subject] = Bucket(rate, held, now)
        if (starts := self._starts.get(subject)) is not None:
            self._starts[subject] = starts.for_window(now, _counted(rate))
