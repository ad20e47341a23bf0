"""Finds the fields or options that several sections of a page have in common."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

_WORTH_A_LOOKUP: Final = 40
"""How many repeated characters justify sending the reader to another section. Two bare types do not."""


@dataclass(frozen=True, slots=True, order=True)
class Entry:
    """A field or an option, with all that a page says about it."""

    name: str
    text: str


def shared_entries(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries that a page describes once for all sections, sorted by name.

    A section refers to such an entry by its name alone. So if a name has several texts, only the most
    frequent one is shared, and the others stay in their sections.
    """
    shared: dict[str, Entry] = {}
    for entry, count in Counter(entries).most_common():
        if (count - 1) * len(entry.text) >= _WORTH_A_LOOKUP:
            shared.setdefault(entry.name, entry)
    return sorted(shared.values())


def in_code_font(names: Iterable[str]) -> str:
    """Return the names as a list in a sentence."""
    return ", ".join(f"`{name}`" for name in names)
