"""The header that places a record of `links` among the commands of its partition. 0.12.0 ignores it."""

from collections.abc import Iterable
from typing import Final

from tidelog.log.port import NewRecord

_AFTER: Final = "after-commands"
AFTER_COMMANDS_BYTES: Final = len(_AFTER) + 20
"""The most that the header adds to a record."""


def after_commands(record: NewRecord, end: int) -> NewRecord:
    """The record, to be decided after the commands before an offset. With 0, it waits for none."""
    headers = tuple(header for header in record.headers if header[0] != _AFTER)
    return record._replace(headers=(*headers, (_AFTER, b"%d" % end)) if end else headers)


def commands_before(headers: Iterable[tuple[str, bytes | None]]) -> int:
    """The offset before which commands go first. It is 0 for a link that waits for none."""
    for name, value in headers:
        if name == _AFTER and value is not None and value.isdigit():
            return int(value)
    return 0
