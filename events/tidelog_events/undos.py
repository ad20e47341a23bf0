"""Reads a job's undos from its steps, for engines, workers and operators alike (docs/how-to/undo.md).

A job that books a hotel and is then cancelled has these steps:

    on-cancel:hotel     marked `on_cancel`; its value describes the undo
    hotel               the work
    cancelled           marked `cancelled`, by the engine; its value is the cause
    call#1:undo:hotel   the undo has begun, as an ordinary call
    undo:hotel          it has succeeded

If the handler or a signal has used such names, the engine picks a number: `cancelled2` and `undo2:hotel`.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import count
from typing import Final, NamedTuple

from tidelog_events.jsontext import dumps
from tidelog_events.steps import CANCEL_MARKS, StepMark, StepValue, TryName

ON_CANCEL: Final = "on-cancel:"
UNDO_CALL: Final = "^undo[0-9]*:"
"""Matches the names that `Undos.call_name` gives."""
MAX_UNDO_NAME_CHARS: Final = 170
_CANCELLED: Final = "cancelled"
_CALL_STEP_BYTES: Final = 350
"""A step of a call without its name, with the longest names of a queue and a job type."""
_SPARE_PLACES, _SPARE_BYTES = 23, 16_384
"""For the cancellation, and for about ten further tries of undos."""


class Undos(NamedTuple):
    """What a job has to undo.

    Attributes:
        pending: the names of the undos that have not succeeded, newest first.
        cancellation: the name of the step after which its handler never runs again, or None.
        pinned: how many of its first steps a requeue must keep.
    """

    pending: tuple[str, ...] = ()
    cancellation: str | None = None
    pinned: int = 0

    @classmethod
    def of(cls, steps: Iterable[StepValue]) -> Undos:
        """The undos of a job with these steps. Their values are not read."""
        marks = {step.name: step.marks or () for step in steps}
        return cls.marked(marks, marks)

    @classmethod
    def marked(cls, names: Collection[str], marks: Mapping[str, Collection[str]]) -> Undos:
        """The same from the names of all steps in their order, and the marks of those that have some."""
        if all(map(CANCEL_MARKS.isdisjoint, marks.values())):
            return NO_UNDOS
        recorded, pinned = list[str](), 0
        for position, name in enumerate(names, 1):
            if not (own := marks.get(name)) or CANCEL_MARKS.isdisjoint(own):
                continue
            if StepMark.CANCELLED in own:
                call_name = cls(cancellation=name).call_name
                return cls(tuple(each for each in recorded if call_name(each) not in names), name, len(names))
            recorded = [] if StepMark.NO_RETURN in own else [name.removeprefix(ON_CANCEL), *recorded]
            pinned = position
        return cls(tuple(recorded), None, pinned)

    @property
    def are_unfinished(self) -> bool:
        """Whether a live job or a dead letter needs a worker to become Cancelled."""
        return bool(self.pending or self.cancellation)

    def call_name(self, name: str) -> str:
        """The name of the call that runs an undo."""
        return f"undo{(self.cancellation or '').removeprefix(_CANCELLED)}:{name}"

    def is_call(self, step: str) -> bool:
        """Whether a step belongs to such a call."""
        return self.cancellation is not None and self.call_name("") in step

    def room(self, new: Collection[str] = ()) -> tuple[int, int]:
        """The places and the bytes that `new` steps must leave free, so that a full job can still undo.

        Each undo has room for a try that fails, and for its success after an operator has requeued it.
        """
        if not self.pending:
            return 0, 0
        places = 3 * len(self.pending)
        size = 3 * len(dumps(list(self.pending))) + places * _CALL_STEP_BYTES
        if self.cancellation is None:
            return places + _SPARE_PLACES, size + _SPARE_BYTES
        call = self.call_name(self.pending[0])
        return (0, 0) if call in new or TryName.CALL.of(call, 1) in new else (places, size)


NO_UNDOS: Final = Undos()


def cancellation_name(taken: Collection[str]) -> str:
    """A name for a job's cancellation with which neither it nor the calls of the undos take one of these."""
    names = (f"{_CANCELLED}{number if number > 1 else ''}" for number in count(1))
    return next(n for n in names if n not in taken and not any(map(Undos(cancellation=n).is_call, taken)))
