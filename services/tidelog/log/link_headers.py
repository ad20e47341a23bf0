"""The headers that say when a record of `links` was sent. 0.12.0 ignores them."""

from collections.abc import Iterable
from typing import Final

from tidelog.log.port import NewRecord
from tidelog_events.instants import Instant

_AFTER: Final = "after-commands"
AFTER_COMMANDS_BYTES: Final = len(_AFTER) + 20
"""The most that the header adds to a record."""
_ARRIVED_AT: Final = "arrived-at"
ARRIVAL_BYTES: Final = len(_ARRIVED_AT) + 20


def after_commands(record: NewRecord, end: int) -> NewRecord:
    """The record, to be decided after the commands before an offset. With 0, it waits for none."""
    headers = tuple(header for header in record.headers if header[0] != _AFTER)
    return record._replace(headers=(*headers, (_AFTER, b"%d" % end)) if end else headers)


def commands_before(headers: Iterable[tuple[str, bytes | None]]) -> int:
    """The offset before which commands go first. It is 0 for a link that waits for none."""
    return _number_in(headers, _AFTER)


def arrival_header(arrived_at: Instant) -> tuple[str, bytes]:
    """For a command that is forwarded late: when it arrived in `commands`."""
    return _ARRIVED_AT, b"%d" % arrived_at


def first_arrival(headers: Iterable[tuple[str, bytes | None]]) -> Instant | None:
    """The time in that header, if there is one."""
    return Instant(_number_in(headers, _ARRIVED_AT)) or None


def _number_in(headers: Iterable[tuple[str, bytes | None]], wanted: str) -> int:
    for name, value in headers:
        if name == wanted and value is not None and value.isdigit():
            return int(value)
    return 0
