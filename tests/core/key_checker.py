"""The pauses, limits, rates and weights of single concurrency keys, as their events state them."""

from dataclasses import dataclass, field

from tidelog_events.transitions import KeyEvent, KeyPaused, KeyResumed, KeySet


@dataclass(slots=True)
class OwnControls:
    """Follows the events of any partitions.

    Attributes:
        pauses: when each pause ends by itself, by partition, queue and key.
        values: the last `key_set`, by queue and key.
    """

    pauses: dict = field(default_factory=dict)
    values: dict = field(default_factory=dict)

    def see(self, event: KeyEvent) -> bool:
        """Take an event. Returns False if it ends a timed pause too early."""
        pause = event.partition, event.queue, event.concurrency_key
        match event:
            case KeyPaused():
                self.pauses[pause] = event.until
            case KeyResumed():
                until = self.pauses.pop(pause, None)
                return not event.automatic or (until is not None and until <= event.at)
            case KeySet():
                self.values[event.queue, event.concurrency_key] = event
        return True

    def is_paused(self, partition, queue, key) -> bool:
        return (partition, queue, key) in self.pauses or (partition, "*", key) in self.pauses

    def value(self, queue, key, name):
        """The `limit`, `rate` or `weight` of a key, or None if it has none of its own."""
        return getattr(self.values.get((queue, key)), name, None)

    def has_weights(self, queue) -> bool:
        return any(event.weight != 1 for (name, _), event in self.values.items() if name == queue)
