"""Says when a record has arrived in the log, if the engine decides it late (docs/protocol/log.md#time).

A record's own time is not enough. On Kafka it is whatever its producer has set, and in Postgres it precedes
the commit of the application's transaction. So it counts only within what the engine knows: a record has
arrived after those before it, and after the engine had last read its input to the end. So a wrong clock
cannot make a healthy engine look late. The price is that a stall within one wait for input goes unnoticed.
"""

from typing import Final

from tidelog.log.port import Record
from tidelog_events.instants import SECOND, Instant

_LATE: Final = SECOND // 10
"""An engine that decides a record sooner is not behind."""


class Arrivals:
    """The arrivals of one input, during one term. No undecided record has arrived before `earliest`."""

    def __init__(self, earliest: int) -> None:
        self._earliest = earliest

    def note_drained(self, at: int) -> None:
        """At this time, the input had none of the records that are undecided now."""
        self._earliest = max(self._earliest, at)

    def late_arrival(self, record: Record, now: Instant) -> Instant | None:
        """When the next record has arrived. None if that was just now, or if its time is of no use."""
        if now - self._earliest < _LATE:
            return None
        claimed = 1_000 * (record.appended_at or record.written_at or 0)
        if not 0 < claimed <= now:
            return None
        self._earliest = max(self._earliest, claimed)
        return self.behind_since(now)

    def behind_since(self, now: Instant) -> Instant | None:
        """The earliest arrival of the undecided records. None if that is about now."""
        return Instant(self._earliest) if now - self._earliest >= _LATE else None
