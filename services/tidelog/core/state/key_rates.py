"""The token buckets of concurrency keys (contract section 3, Limits).

A key has a bucket only from a grant until the bucket is full again. So idle keys take no memory.
"""

from __future__ import annotations

from operator import attrgetter

from tidelog.core.state.entities import Table
from tidelog.core.state.rate import TokenBucket
from tidelog.core.state.timers import Timers
from tidelog_events.identity import QueueName
from tidelog_events.instants import Instant
from tidelog_events.wire import derive


class KeyBucket(TokenBucket, tag_field="version", tag=1):
    """The bucket of one key. Its `name` is `<queue>/<key>`."""

    name: str


class KeyBuckets(Table[str, KeyBucket]):
    """The buckets that are not full, of all queues of a partition.

    Attributes:
        timers: when each is full again.
    """

    __slots__ = ("timers",)

    def __init__(self) -> None:
        super().__init__(KeyBucket, "~", attrgetter("name"))
        self.timers: Timers[str] = Timers()

    def bucket(self, queue: QueueName, key: str, full: TokenBucket) -> TokenBucket:
        """The bucket of a key; `full` if it has none."""
        return self.get(f"{queue}/{key}", full)

    def take(self, queue: QueueName, key: str, full: TokenBucket, now: Instant) -> None:
        """Take a token for a job that was granted."""
        name = f"{queue}/{key}"
        bucket = self.get(name)
        if bucket is None:
            bucket = self[name] = derive(KeyBucket, full, name=name)
        bucket.take(now)
        self.changed[name] = None
        self.timers.set(name, bucket.full_at)

    def refill(self, queue: QueueName) -> None:
        """Fill all buckets of a queue, because its limit was set."""
        for name in [name for name in self if name.startswith(f"{queue}/")]:
            self._forget(name)

    def forget_full(self, now: Instant, limit: int) -> None:
        """Delete some of the buckets that are full again."""
        for name in self.timers.take_due(now, limit):
            self._forget(name)

    def reindex(self) -> None:
        """Set the timers after a takeover."""
        for name, bucket in self.items():
            self.timers.set(name, bucket.full_at)

    def _forget(self, name: str) -> None:
        del self[name]
        self.changed[name] = None
        self.timers.set(name, None)
