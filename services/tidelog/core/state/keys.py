"""What applies to each concurrency key: its own controls, or else the limits of its queue.

A key takes memory only while it has controls of its own, or a token bucket that is not full.
"""

from collections.abc import Iterable
from operator import attrgetter

from tidelog.core.state.entities import QueueSettings, Table
from tidelog.core.state.limits import TokenBucket
from tidelog.core.state.timers import Timers
from tidelog_events.identity import ALL_QUEUES, QueueName
from tidelog_events.instants import Instant
from tidelog_events.key_controls import KeyControls
from tidelog_events.limits import Rate
from tidelog_events.wire import Message


class KeyBucket(TokenBucket, tag_field="version", tag=1):
    """The bucket of one key. Its `name` is `<queue>/<key>`."""

    name: str

    @classmethod
    def of(cls, name: str, rate: Rate, now: Instant) -> KeyBucket:
        """A full bucket."""
        limit, window, burst = rate.limit, rate.window_seconds, rate.burst
        return cls(name=name, limit=limit, window=window, burst=burst, units=burst * window, at=now)


class KeyBuckets(Table[str, KeyBucket]):
    """The buckets that are not full, of all queues of a partition.

    Attributes:
        timers: when each bucket is full again.
    """

    __slots__ = ("timers",)

    def __init__(self) -> None:
        super().__init__(KeyBucket, "~", attrgetter("name"))
        self.timers: Timers[str] = Timers()

    def put(self, bucket: KeyBucket) -> None:
        """Store a new or changed bucket."""
        self[bucket.name] = bucket
        self.changed[bucket.name] = None
        self.timers.set(bucket.name, bucket.full_at)

    def fill(self, name: str) -> None:
        """Delete a bucket, so that its key has all its tokens."""
        del self[name]
        self.changed[name] = None
        self.timers.set(name, None)

    def forget_full(self, now: Instant, limit: int) -> None:
        """Delete some of the buckets that are full again."""
        for name in self.timers.take_due(now, limit):
            self.fill(name)

    def reindex(self) -> None:
        """Set the timers after a takeover."""
        for name, bucket in self.items():
            self.timers.set(name, bucket.full_at)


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
        """The bucket of a key. None if it is full, or the key has no rate."""
        return self._buckets.get(f"{self._settings.name}/{key}")

    def next_token(self, key: str, now: Instant) -> Instant:
        """When the rate of a key lets it start a job."""
        bucket = self.bucket(key)
        return now if bucket is None else bucket.next_token(now)

    def take_token(self, key: str, now: Instant) -> None:
        """Count a job that was granted, if its key has a rate."""
        name = f"{self._settings.name}/{key}"
        bucket = self._buckets.get(name)
        if bucket is None:
            if (rate := self.rate(key)) is None:
                return
            bucket = KeyBucket.of(name, rate, now)
        bucket.take(now)
        self._buckets.put(bucket)

    def with_usual_buckets(self) -> list[str]:
        """The keys that have used tokens of the queue's `key_rate`."""
        prefix = f"{self._settings.name}/"
        keys = (name.removeprefix(prefix) for name in self._buckets if name.startswith(prefix))
        return [key for key in keys if key not in self.own or self.own[key].rate is None]

    def change_rates(self, keys: Iterable[str], now: Instant, *, keeps_tokens: bool) -> None:
        """Give the buckets of some keys the rates that apply now."""
        for key in keys:
            name, rate = f"{self._settings.name}/{key}", self.rate(key)
            if name not in self._buckets:
                continue
            if rate is None or not keeps_tokens:
                self._buckets.fill(name)
            else:
                bucket = KeyBucket.of(name, rate, now)
                bucket.keep_tokens(self._buckets[name])
                self._buckets.put(bucket)
