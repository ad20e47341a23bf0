"""The controls of one concurrency key, and how events change them (docs/how-to/tenants.md).

The engine and the projector both use this code, so their records are the same.
"""

from typing import Final

from tidelog_events.identity import Partition, QueueName
from tidelog_events.instants import Instant
from tidelog_events.limits import Rate
from tidelog_events.transitions import KeyEvent, KeyPaused, KeySet
from tidelog_events.wire import Message

KEY_TARGET: Final = "concurrency_key:"
"""In the audit, the target of a key is this prefix, its queue, a slash and the key."""


class KeyControls(Message, omit_defaults=True):
    """The pause, limit, rate and weight that one concurrency key has of its own.

    Attributes:
        queue: the queue, or `*` for a pause in all queues of the partition.
        paused_at: when its pause was last set. None if it is not paused.
        paused_by: the actor or the worker that has set it.
        paused_until: when the pause ends by itself.
        limit, rate: they replace the `key_limit` and the `key_rate` of the queue.
        weight: its share of the queue's fair turns.
        set_at, set_by: when and by whom the limit, the rate or the weight was last changed.
    """

    queue: QueueName
    concurrency_key: str
    partition: Partition
    paused_at: Instant | None = None
    paused_by: str | None = None
    paused_until: Instant | None = None
    limit: int | None = None
    rate: Rate | None = None
    weight: int = 1
    set_at: Instant | None = None
    set_by: str | None = None

    @classmethod
    def before(cls, event: KeyEvent) -> KeyControls:
        """The record of an event's key, if that has no controls yet."""
        return cls(queue=event.queue, concurrency_key=event.concurrency_key, partition=event.partition)

    @property
    def paused(self) -> bool:
        """Whether it is paused."""
        return self.paused_at is not None

    @property
    def is_default(self) -> bool:
        """Whether the key is treated like any other, so that its record can go."""
        return not self.paused and self.set_at is None

    def apply(self, event: KeyEvent) -> None:
        """Apply a later event of the key."""
        if isinstance(event, KeySet):
            self.limit, self.rate, self.weight = event.limit, event.rate, event.weight
            is_set = event.limit is not None or event.rate is not None or event.weight != 1
            self.set_at, self.set_by = (event.at, event.actor) if is_set else (None, None)
        elif isinstance(event, KeyPaused):
            self.paused_at, self.paused_until = event.at, event.until
            self.paused_by = event.actor or event.worker_id
        else:
            self.paused_at = self.paused_by = self.paused_until = None
