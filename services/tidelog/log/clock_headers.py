"""The headers from which clients and `tidelog doctor` learn of wrong clocks. No decision depends on them."""

import re
from typing import Final, NamedTuple, Self

from tidelog.log.port import Record
from tidelog_events.instants import SECOND, Instant

_DECIDED_AT: Final = "decided-at"
_WRONG_CLOCK: Final = "wrong-clock"
_OF_WORKER: Final = "wrong-clock-of:"
WORKER_NAMED_FOR: Final = 300 * SECOND
"""How long after the grant that showed it a worker's wrong clock is reported."""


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

    def header(self, worker: str | None = None) -> tuple[str, bytes]:
        """For a worker's command, or an engine's position. A position also passes on that of a `worker`."""
        return _WRONG_CLOCK if worker is None else _OF_WORKER + worker, b"%d %d" % self

    @classmethod
    def read(cls, record: Record, name: str = _WRONG_CLOCK) -> Self | None:
        """The readings in that header, if the record has it."""
        match = re.fullmatch(rb"(\d{1,18}) (\d{1,18})", dict(record.headers).get(name) or b"")
        return None if match is None else cls(Instant(int(match[1])), Instant(int(match[2])))

    @classmethod
    def of_workers(cls, position: Record) -> dict[str, Self]:
        """The readings that an engine has passed on, by worker."""
        names = [name for name, _ in position.headers if name.startswith(_OF_WORKER)]
        return {name.removeprefix(_OF_WORKER): clock for name in names if (clock := cls.read(position, name))}
