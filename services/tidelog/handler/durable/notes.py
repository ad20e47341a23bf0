"""Collects the notes of an attempt until a record, a heartbeat or a suspension takes them along."""

from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Any, Final

from msgspec.structs import replace

from tidelog_events.instants import Instant
from tidelog_events.step_notes import MAX_NOTES, OperationKind, StepNote
from tidelog_events.wire import encode

_MAX_BYTES: Final = 8_192
"""For the notes of one command or row. A heartbeat with these and the cursors must fit into a record."""


class Notes:
    """The notes that have not been sent.

    They give ages instead of times, so that all times of a job come from the engine's clock.
    """

    def __init__(self, now: Callable[[], Instant]) -> None:
        self._now = now
        self._unsent: dict[str, tuple[StepNote, Instant | None]] = {}

    def add(self, name: str, kind: OperationKind, began: Instant | None = None, **fields: Any) -> None:
        """Add to the note of an operation."""
        note, earlier = self._unsent.get(name) or (StepNote(name=name, kind=kind), None)
        self._unsent[name] = replace(note, **fields), began or earlier

    def take(self, first: str | None = None) -> tuple[StepNote, ...]:
        """Remove and return as many notes as fit into a command, beginning with that of `first`."""
        if len(self._unsent) <= 1:  # one note always fits
            return (_aged(*self._unsent.popitem()[1], self._now()),) if self._unsent else ()
        names = dict.fromkeys(chain([first or ""], islice(self._unsent, MAX_NOTES)))
        notes = self._fitting(filter(None, map(self._unsent.get, names)))
        for note in notes:
            del self._unsent[note.name]
        return notes

    def take_alone(self, name: str) -> tuple[StepNote, ...]:
        """As `take`, for a record that goes ahead. Its note says so by having no age: see `StepNote`."""
        self._unsent.setdefault(name, (StepNote(name=name, kind=OperationKind.STEP, ran=0), None))
        own, *others = self.take(name)
        return own if own.number else replace(own, age=None), *others

    def for_heartbeat(self) -> tuple[StepNote, ...]:
        """Say what has begun, from any thread. A heartbeat may overtake a record, so it has no results."""
        notes = self._fitting(list(self._unsent.values()))
        return tuple(StepNote(name=each.name, kind=each.kind, race=each.race, age=each.age) for each in notes)

    def _fitting(self, unsent: Iterable[tuple[StepNote, Instant | None]]) -> tuple[StepNote, ...]:
        notes, now, size = [], self._now(), 0
        for note, began in islice(unsent, MAX_NOTES):
            notes.append(_aged(note, began, now))
            if (size := size + len(encode(notes[-1]))) > _MAX_BYTES:
                return tuple(notes[:-1])
        return tuple(notes)


def _aged(note: StepNote, began: Instant | None, now: Instant) -> StepNote:
    return note if began is None else replace(note, age=max(now - began, 0))
