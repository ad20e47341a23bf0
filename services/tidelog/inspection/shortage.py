"""The header in which an engine tells `tidelog doctor` that its jobs fill its memory or its disk."""

from typing import Final, Self

import msgspec

from tidelog.log.port import Record

_HEADER: Final = "shortages"


class Shortage(msgspec.Struct, frozen=True):
    """A resource that an engine's jobs will soon use up. `runbook` is the page with the steps to take."""

    what: str
    advice: str
    runbook: str

    @classmethod
    def all_in(cls, position: Record) -> tuple[Self, ...]:
        """The shortages that the record of a position names."""
        text = dict(position.headers).get(_HEADER) or b"[]"
        return tuple(msgspec.convert(each, cls) for each in msgspec.json.decode(text))


def shortage_headers(shortages: tuple[Shortage, ...]) -> tuple[tuple[str, bytes], ...]:
    """The headers for the record of a position."""
    return ((_HEADER, msgspec.json.encode(shortages)),) if shortages else ()
