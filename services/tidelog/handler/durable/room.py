"""Keeps the records of a durable job within their bounds, however often its steps fail or snooze.

A failed try is *superseded* by the next record of its step, and a pause is superseded once it is over. No
replay needs such records. They stay for operators until the job is short of room, and are then dropped. So a
step needs only one place, which holds its newest failure until it holds its value.
"""

from collections.abc import Container
from operator import attrgetter
from typing import Final

from tidelog.handler.durable.step_records import StepRecords
from tidelog_events.bounds import MAX_ALL_STEPS_BYTES, MAX_STEPS
from tidelog_events.replies import Grant
from tidelog_events.steps import SNOOZE_NAME, NamedWait, StepKind, StepMark, StepValue, is_failure_record
from tidelog_events.undos import NO_UNDOS, Undos

_SPARE_PLACES: Final = 100
"""For signals, and for the calls that the engine begins."""
_FEW_BYTES: Final = 4_096
"""Superseded records of this size are not worth dropping."""
_MAX_MESSAGES_BYTES: Final = 16_384
"""For the newest failures of the steps that an attempt will try again."""
_MAX_PAUSES: Final = 100


class Room:
    """The places and bytes that a job's records take.

    Args:
        own_names: the names that the handler has used, since it may call a sleep `snooze#1` itself.

    Attributes:
        claims: the places that running operations will need, by their names.
    """

    def __init__(self, grant: Grant, records: StepRecords, own_names: Container[str]) -> None:
        self._records, self._own_names = records, own_names
        self.claims: dict[str, int] = {}
        self._open_waits = set(grant.open_waits or ())
        self._calls: dict[str, bool] = {}
        """Whether each call is open. The engine reserves a place for its end, as for that of a wait."""
        self._sizes: dict[str, int] = {}
        self._bytes = 0
        self._newest_failures: dict[str, str] = {}
        self._superseded: dict[str, int] = {}
        self._messages: dict[str, int] = {}
        self._undos = NO_UNDOS

    def add(self, step: StepValue) -> None:
        """Count a record. Repeats are ignored."""
        if step.name in self._sizes:
            return
        (name, _), sizes = step.origin, self._sizes
        sizes[step.name] = len(step.name) + self._records.stored_size(step.value)
        self._bytes += sizes[step.name]
        self._open_waits.discard(step.name)
        if StepMark.ON_CANCEL in (marks := step.marks or ()):
            self._undos = Undos((name, *self._undos.pending))
        elif StepMark.NO_RETURN in marks:
            self._undos = NO_UNDOS
        is_failure = is_failure_record(step.name, step.kind)
        if step.child:
            self._calls[name] = step.kind is StepKind.CALL
        elif name in self._calls:  # the timeout and the failure of a call decide its result
            return
        elif step.kind is StepKind.SLEEP and (is_failure or SNOOZE_NAME.fullmatch(name)):
            self._superseded[step.name] = sizes[step.name]
        elif step.kind is StepKind.STEP:
            if (earlier := self._newest_failures.pop(name, None)) in sizes:
                self._superseded[earlier] = sizes[earlier]
            if is_failure:
                self._newest_failures[name] = step.name
            else:
                self.forget_message(name)

    def remove(self, name: str) -> None:
        """Stop counting a record that was dropped."""
        self._bytes -= self._sizes.pop(name)
        self._superseded.pop(name, None)

    def check(self, name: str, places: int) -> None:
        """Dead-letter the job unless an operation's records fit beside those of the running ones."""
        if places and name not in self._open_waits:
            self._records.check_room(name, self._reserved - len(self._superseded) + places - 1)

    def drops(self, replaced: str | None = None, *, places: int = 1) -> tuple[str, ...]:
        """The records to drop before `places` are taken. `replaced` is the step that records next."""
        failure = self._newest_failures.get(replaced or "")
        if not (failure or self._superseded) or not self._is_short(places):
            return ()
        return tuple(name for name in (*self._superseded, failure) if name and name not in self._own_names)

    def may_drop(self, replaced: str | None, *, places: int) -> bool:
        """Whether `drops` could name a record, once the records in flight have superseded others."""
        return bool(self._superseded or replaced in self._newest_failures) and (
            self._is_short(places) or self._is_over_half_of_bytes
        )

    def allow_message(self, step: str, message: str) -> bool:
        """Whether a failed try that is not the last one may keep its message. Many may be unsent."""
        self._messages[step] = 0
        failures = sum(self._messages.values()) + len(message.encode())
        if failures > _MAX_MESSAGES_BYTES or self._is_over_half_of_bytes:
            return False
        self._messages[step] = len(message.encode())
        return True

    def forget_message(self, step: str) -> None:
        """A step is not tried again, so others may use the room of its message."""
        self._messages.pop(step, None)

    @property
    def is_ample(self) -> bool:
        """Whether any one record fits, with room to spare for signals that the attempt does not know of."""
        return not (self._is_over_half_of_bytes or self._is_short(1))

    @property
    def is_full(self) -> bool:
        """Whether no further wait would fit."""
        return len(self._sizes) + self._reserved - len(self._superseded) >= MAX_STEPS

    def spare_pauses(self, pauses: list[NamedWait], waits: int) -> list[NamedWait]:
        """The pauses that a suspension leaves out. The first wakes the job for all that are due."""
        return sorted(pauses, key=attrgetter("until"))[1 if self._is_short(waits) else _MAX_PAUSES :]

    @property
    def _reserved(self) -> int:
        running = len(self._open_waits) + sum(self._calls.values()) + sum(self.claims.values())
        return running + self._undos.room()[0]

    @property
    def _is_over_half_of_bytes(self) -> bool:
        return self._bytes + self._undos.room()[1] > MAX_ALL_STEPS_BYTES // 2

    def _is_short(self, places: int) -> bool:
        return len(self._sizes) + self._reserved + places > MAX_STEPS - _SPARE_PLACES or (
            self._is_over_half_of_bytes and sum(self._superseded.values()) > _FEW_BYTES
        )
