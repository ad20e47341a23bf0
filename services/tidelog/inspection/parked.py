"""Tells parked claims from commands that an engine has not read. Neither has a committed offset."""

from contextlib import aclosing, suppress

from tidelog.log.port import Log, TopicPartition
from tidelog.log.scan import scan
from tidelog_events.codec import values_in
from tidelog_events.declarations import LONGEST_WATCH
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import NotJson, loads


async def are_parked(log: Log, commands: TopicPartition, begin: int, end: int, now: Instant) -> bool:
    """Whether all commands between two offsets are claims whose wait has not ended. Raises `LogUnavailable`.

    An engine commits the offset of such a claim only with its reply.
    """
    firsts: dict[float, int] = {}  # the first offset with each wait
    async with aclosing(scan(log, commands, end, begin=begin)) as parts:
        async for records, _ in parts:
            for record in records:
                for value in values_in(record.value):
                    wait = _wait_of(value)
                    if wait <= 0:
                        return False
                    firsts.setdefault(wait, record.offset)
    for wait, first in firsts.items():
        if await log.offset_at(commands, now / SECOND - wait) > first:
            return False
    return True


def _wait_of(command: bytes | None) -> float:
    """How many seconds a command may be parked without a commit."""
    with suppress(NotJson):
        match loads(command or b""):
            case {"type": "claim", "wait_seconds": int(wait) | float(wait)}:
                return min(wait, LONGEST_WATCH / SECOND)
    return 0
