"""What a worker tells operators about the steps of a durable handler, beyond their records.

Notes travel with commands that are sent anyway, and the engine only copies them into its events. No decision
and no replay depends on them, so a worker may leave some out.
"""

from enum import StrEnum
from typing import Annotated, Final, TypeAlias

from tidelog_events.fields import list_of, object_of, text, whole_number
from tidelog_events.steps import StepNameField
from tidelog_events.wire import Message

MAX_NOTES: Final = 100
MAX_NOTE_CHARS: Final = 200

_MicrosField: TypeAlias = Annotated[int, whole_number(0, 10**15)]
_TextField: TypeAlias = Annotated[str, text(0, MAX_NOTE_CHARS)]


class OperationKind(StrEnum):
    """What a handler has asked its context for."""

    STEP = "step"
    SLEEP = "sleep"
    SIGNAL = "signal"
    CALL = "call"
    RACE = "race"


class StepNote(Message, omit_defaults=True):
    """News of a step, a wait, a call or a race. An absent field leaves what earlier notes have said.

    Attributes:
        race: the innermost race to which it belongs.
        age: the microseconds since it began, or since the newest try of a step began. A step whose record
            does not wait for the engine has none, because that record is decided at an unknown later time.
        ran: the microseconds that this try has taken.
        number: the number of that try, unless it is the first.
        error: why a step has failed that will be tried again. An empty string withdraws the error.
        is_lost: whether it has lost its race.
        winner: the branch that has won this race.
    """

    name: StepNameField
    kind: OperationKind
    race: StepNameField | None = None
    age: _MicrosField | None = None
    ran: _MicrosField | None = None
    number: Annotated[int, whole_number(1, 2**31 - 1)] | None = None
    error: _TextField | None = None
    is_lost: bool | None = None
    winner: _TextField | None = None


NotesField: TypeAlias = Annotated[tuple[StepNote, ...], list_of(object_of(StepNote), max_items=MAX_NOTES)]
