"""Counts the starts in every window of a strict rate, as docs/how-to/queues.md#rates states the rule."""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from tidelog_events.identity import QueueName
from tidelog_events.limits import Rate
from tidelog_events.transitions import KeyRateLimitSet, KeySet, Leased, RateLimitSet, Transition

Subject = tuple[QueueName, str | None]
"""A key of a queue, or with None the whole queue."""


class Start(NamedTuple):
    """A lease, and the window of the rate under which it was granted."""

    at: int
    window: int


class Windows:
    """Follows the events."""

    def __init__(self) -> None:
        self._rates: dict[Subject, Rate | None] = {}
        self._key_rates: dict[QueueName, Rate | None] = {}
        self._starts: defaultdict[Subject, list[Start]] = defaultdict(list)

    def see_setting(self, event: Transition) -> None:
        """Note the rate that an event sets, if it is such an event."""
        if isinstance(event, KeySet):
            self._rates[event.queue, event.concurrency_key] = event.rate
        elif isinstance(event, RateLimitSet):
            self._rates[event.queue, None] = event.limit and _rate(event)
        elif isinstance(event, KeyRateLimitSet):
            self._key_rates[event.queue] = event.limit and _rate(event)

    def check(self, event: Leased, key: str | None) -> Iterator[str]:
        """Find the rates whose window was full before this lease."""
        queue = event.queue
        if self._is_too_many((queue, None), self._rates.get((queue, None)), event.at):
            yield f"{event.job_id} started although the window of its queue was full"
        key_rate = self._rates.get((queue, key)) or self._key_rates.get(queue)
        if key is not None and self._is_too_many((queue, key), key_rate, event.at):
            yield f"{event.job_id} started although the window of its key was full"

    def _is_too_many(self, subject: Subject, rate: Rate | None, now: int) -> bool:
        if rate is None:
            return False
        remembered = [start for start in self._starts[subject] if now - start.at < start.window]
        self._starts[subject] = [*remembered, Start(now, rate.window_seconds)]
        in_window = sum(now - start.at < rate.window_seconds for start in remembered)
        return rate.is_strict and in_window >= rate.limit


def _rate(event: RateLimitSet | KeyRateLimitSet) -> Rate:
    return Rate(event.limit, event.window_seconds, event.burst)
