"""The headers from which clients and `tidelog doctor` learn of wrong clocks. No decision depends on them."""

from __future__ import annotations

from typing import Final, NamedTuple, Self

from tidelog.log.port import Record
from tidelog_events.instants import Instant

_DECIDED_AT: Final = "decided-at"
_WRONG_CLOCK: Final = "wrong-clock"


def decided_at_header(now: Instant) -> tuple[str, bytes]:
    """For replies: the partition's time, at a moment between their decision and their commit."""
    return _DECIDED_AT, b"%d" % now


def decided_at(record: Record) -> Instant | None:
    """The time in that header, if the record has it."""
    text = dict(record.headers).get(_DECIDED_AT) or b""
    return Instant(int(text)) if text.isdigit() else None


class WrongClock(NamedTuple):
    """Simultaneous readings of the sender's clock and of another clock that disagrees with it.

    An engine compares with the log's server, and a worker with an engine.
    """

    own: Instant
    other: Instant

    def header(self) -> tuple[str, bytes]:
        """For an engine's position, or a worker's command."""
        return _WRONG_CLOCK, b"%d %d" % self

    @classmethod
    def read(cls, record: Record) -> Self | None:
        """The readings in that header, if the record has it."""
        own, _, other = (dict(record.headers).get(_WRONG_CLOCK) or b"").partition(b" ")
        return cls(Instant(int(own)), Instant(int(other))) if own.isdigit() and other.isdigit() else None
