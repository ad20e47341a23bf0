"""What applies to each concurrency key: its own controls, or else the limits of its queue.

A key takes memory only while it has controls of its own, or has recently started a job under a rate.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from tidelog.core.state.entities import QueueSettings, Table
from tidelog.core.state.limits import TokenBucket
from tidelog.core.state.timers import Timers
from tidelog_events.bounds import MAX_RATE
from tidelog_events.identity import ALL_QUEUES, QueueName
from tidelog_events.instants import Instant, Micros
from tidelog_events.key_controls import KeyControls
from tidelog_events.limits import Rate
from tidelog_events.wire import Message

NO_RATE: Final = Rate(MAX_RATE, Micros(1), MAX_RATE)
"""The rate of a bucket whose limit was removed. It only keeps its starts, in case a rate is set again."""
_WHOLE_QUEUE: Final = ""
"""The key under which a queue keeps such a bucket of its own. No concurrency key is empty."""


class KeyBucket(TokenBucket, tag_field="version", tag=1):
    """The bucket of one key. Its `name` is `<queue>/<key>`."""

    name: str


class KeyBuckets(Table[str, KeyBucket]):
    """The buckets that differ from new ones, of all queues of a partition.

    Attributes:
        timers: when each bucket is as good as new.
    """

    __slots__ = ("timers",)

    def __init__(self) -> None:
        super().__init__(KeyBucket, "~", attrgetter("name"))
        self.timers: Timers[str] = Timers()

    def put(self, bucket: KeyBucket) -> None:
        """Store a new or changed bucket."""
        self[bucket.name] = bucket
        self.changed[bucket.name] = None
        self.timers.set(bucket.name, bucket.unused_at)

    def forget(self, name: str) -> None:
        """Delete a bucket."""
        del self[name]
        self.changed[name] = None
        self.timers.set(name, None)

    def forget_unused(self, now: Instant, limit: int) -> None:
        """Delete some of the buckets that are as good as new."""
        for name in self.timers.take_due(now, limit):
            self.forget(name)

    def reindex(self) -> None:
        """Set the timers after a takeover."""
        for name, bucket in self.items():
            self.timers.set(name, bucket.unused_at)


class KeyEntry(Message, tag_field="version", tag=1):
    """The entry of a key's controls. Its `name` is `<queue>/<key>`."""

    name: str
    controls: KeyControls


class KeyTable(Table[str, KeyEntry]):
    """The keys with controls of their own, of all queues of a partition.

    Attributes:
        by_queue: the same by queue and key. It always has `ALL_QUEUES`.
        timers: the end of each timed pause, by queue and key.
    """

    __slots__ = ("by_queue", "timers")

    def __init__(self) -> None:
        super().__init__(KeyEntry, "=", attrgetter("name"))
        self.by_queue: dict[QueueName, dict[str, KeyControls]] = {ALL_QUEUES: {}}
        self.timers: Timers[tuple[QueueName, str]] = Timers()

    def find(self, queue: QueueName, key: str) -> KeyControls | None:
        """The controls of a key in a queue, or in `ALL_QUEUES`."""
        entry = self.get(f"{queue}/{key}")
        return None if entry is None else entry.controls

    def save(self, controls: KeyControls) -> None:
        """Write the changed controls of a key with the next transaction."""
        queue, key = controls.queue, controls.concurrency_key
        name = f"{queue}/{key}"
        self.changed[name] = None
        self._index(controls)
        if not controls.is_default:
            self[name] = KeyEntry(name=name, controls=controls)
            return
        self.pop(name, None)
        del self.by_queue[queue][key]
        if not self.by_queue[queue] and queue != ALL_QUEUES:
            del self.by_queue[queue]

    def reindex(self) -> None:
        """Build the indexes after a takeover."""
        for entry in self.values():
            self._index(entry.controls)

    def _index(self, controls: KeyControls) -> None:
        self.by_queue.setdefault(controls.queue, {})[controls.concurrency_key] = controls
        self.timers.set((controls.queue, controls.concurrency_key), controls.paused_until)


class QueueKeys:
    """The keys of one queue.

    Attributes:
        own: the keys with controls in this queue.
        everywhere: the keys that are paused in all queues.
        own_rates, own_weights: how many keys have a rate or a weight of their own.
    """

    __slots__ = ("_buckets", "_settings", "everywhere", "own", "own_rates", "own_weights")

    def __init__(self, settings: QueueSettings, table: KeyTable, buckets: KeyBuckets) -> None:
        self._settings = settings
        self._buckets = buckets
        self.own = table.by_queue.get(settings.name, {})
        self.everywhere = table.by_queue[ALL_QUEUES]
        self.own_rates = sum(each.rate is not None for each in self.own.values())
        self.own_weights = sum(each.weight != 1 for each in self.own.values())

    @property
    def has_rates(self) -> bool:
        """Whether any key has a rate."""
        return self._settings.key_rate is not None or self.own_rates > 0

    def is_paused(self, key: str) -> bool:
        """Whether a key is paused in this queue, or in all."""
        own = self.own.get(key)
        return (own is not None and own.paused_at is not None) or key in self.everywhere

    def limit(self, key: str) -> int | None:
        """How many jobs of a key may be leased at once."""
        own = self.own.get(key)
        return self._settings.key_limit if own is None or own.limit is None else own.limit

    def weight(self, key: str) -> int:
        """The share of a key in fair turns."""
        own = self.own.get(key)
        return 1 if own is None else own.weight

    def rate(self, key: str) -> Rate | None:
        """The rate of a key."""
        own, usual = self.own.get(key), self._settings.key_rate
        if own is not None and own.rate is not None:
            return own.rate
        return None if usual is None else usual.rate

    def bucket(self, key: str) -> TokenBucket | None:
        """The bucket of a key. None if the key has started no job lately."""
        return self._buckets.get(f"{self._settings.name}/{key}")

    def next_token(self, key: str, now: Instant) -> Instant:
        """When the rate of a key lets it start a job."""
        bucket = self.bucket(key)
        return now if bucket is None else bucket.next_token(now)

    def take_token(self, key: str, now: Instant) -> None:
        """Count a job that was granted, if its key has a rate."""
        name = f"{self._settings.name}/{key}"
        bucket = self._buckets.get(name)
        if (rate := self.rate(key)) is None:
            return
        if bucket is None:
            bucket = KeyBucket.full(rate, now, name=name)
        bucket.take(now)
        self._buckets.put(bucket)

    def with_usual_buckets(self) -> list[str]:
        """The keys that have a bucket, and no rate of their own."""
        prefix = f"{self._settings.name}/"
        keys = (name.removeprefix(prefix) for name in self._buckets if name.startswith(prefix))
        usual = (key for key in keys if key not in self.own or self.own[key].rate is None)
        return [key for key in usual if key != _WHOLE_QUEUE]

    def change_rates(self, keys: Iterable[str], now: Instant, *, keeps_tokens: bool) -> None:
        """Give the buckets of some keys the rates that apply now."""
        for key in keys:
            name = f"{self._settings.name}/{key}"
            if (previous := self._buckets.get(name)) is not None:
                bucket = KeyBucket.full(self.rate(key) or NO_RATE, now, name=name)
                succeed_for_key(bucket, previous, keeps_tokens=keeps_tokens)
                self._buckets.put(bucket)

    def change_queue_rate(self, rate: Rate | None, now: Instant, *, keeps_tokens: bool) -> None:
        """Replace the bucket of the whole queue. While the queue has no rate, its starts are kept here."""
        name, previous = f"{self._settings.name}/{_WHOLE_QUEUE}", self._settings.rate
        bucket = self._settings.rate = None if rate is None else TokenBucket.full(rate, now)
        if bucket is not None and previous is not None:
            bucket.succeed(previous, keeps_tokens=keeps_tokens)
        elif bucket is not None and name in self._buckets:
            bucket.succeed(self._buckets[name], keeps_tokens=False)
            self._buckets.forget(name)
        elif previous is not None and previous.starts is not None:
            kept = KeyBucket.full(NO_RATE, now, name=name)
            kept.succeed(previous, keeps_tokens=False)
            self._buckets.put(kept)


def succeed_for_key(bucket: TokenBucket, previous: TokenBucket, *, keeps_tokens: bool) -> None:
    """As `TokenBucket.succeed`, but a full bucket stays full, since an idle key has none to tell it by."""
    is_full = previous.tokens(bucket.at) == previous.burst
    bucket.succeed(previous, keeps_tokens=keeps_tokens and not is_full and bucket.rate != NO_RATE)
