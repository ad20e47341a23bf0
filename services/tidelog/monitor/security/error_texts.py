"""What users without the scope `sensitive` see of errors: the first line without secrets, or only the class.

Workers redact errors before they store them. Earlier releases and workers in other languages do not, so the
monitor redacts again. Pages and lists pass whole results through here, so that a new column cannot forget it.
"""

import re
from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import Any, Final, TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace as replace_fields

from tidelog.admin.doctor.findings import Finding
from tidelog.explain.why.ending import cancelled_because
from tidelog.monitor.security.access import Access, Scope
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog_events.causes import CancelCause, CancelKind, is_call_failure, split_lost_call
from tidelog_events.schedule_record import ScheduleRecord
from tidelog_events.specs import Progress
from tidelog_events.states import JobState
from tidelog_projections.tables.schedules import ScheduleSummary

T = TypeVar("T")

ERROR_FIELDS: Final = frozenset({"error", "last_error", "sample_error", "terminal_cause", "cause", "failing"})
"""The attributes of rows that have the text of an error."""

_SCHEDULES: Final = (ScheduleRecord, ScheduleSummary)
"""Their errors are written by Tidelog, so they have no secrets."""
_HIDDEN: Final = "(hidden)"
_TRY: Final = re.compile(r"(?:try \d+ of event [\d-]+ failed: )?")
"""What an observer puts before the error of the event that it retries."""
_CLASS: Final = re.compile(
    r"(?:[A-Za-z_][\w<>]*+(?:\.[\w<>]++)++|[A-Z]\w*+)(?=: |$)|Lease expired|the lease expired$", re.ASCII
)


def visible_error(access: Access, text: str, queue: str | None, *, state: object = None) -> str:
    """An error, a reason or a terminal cause as the user may see it. `queue` and `state` are the job's."""
    cause, sees_messages = CancelCause.parse(text), access.sees_messages
    caller_queue = cause.detail.partition("/")[0] if cause.kind is CancelKind.CALLER_ENDED else None
    if caller_queue and not access.allows(Scope.VIEW, caller_queue):
        return cause._replace(detail=_HIDDEN).text
    if (lost := split_lost_call(text)) and not access.allows(Scope.VIEW, lost[1]):
        text = f"{lost[0]}{_HIDDEN}."
    if is_call_failure(text):  # it quotes the ids and errors of jobs below, which may be in any queue
        queue, sees_messages = None, sees_messages and access.allows(Scope.VIEW)
    is_cancellation = state == JobState.CANCELLED  # it names an actor, or other jobs
    if access.allows(Scope.SENSITIVE, queue) or (is_cancellation and cancelled_because(text)):
        return text
    error = _TRY.sub("", text, count=1).strip()
    kind = _CLASS.match(error)
    head = text.rstrip().removesuffix(error).lstrip() + ("" if kind is None else kind[0])
    if not (sees_messages or is_cancellation):
        return head if kind else head + _HIDDEN
    # A class such as `InvalidToken` is no name of a secret, but `Password` and `API_KEY` are.
    is_class = kind is not None and re.search("[a-z][A-Z.]", kind[0]) is not None
    start = len(head) if is_class else 0
    text = text.strip()
    return (text[:start] + DEFAULT_REDACTOR(text[start:])).partition("\n")[0].rstrip()


def visible_progress(access: Access, message: str | None, queue: str | None) -> str | None:
    """The message of a job's progress, as the user may see it."""
    if message is None or access.allows(Scope.SENSITIVE, queue):
        return message
    return DEFAULT_REDACTOR(message).partition("\n")[0] if access.sees_messages else None


def visible_errors(access: Access, value: T, queue: str | None = None) -> T:
    """A row, or any collection of rows, with each error as the user may see it. The value is not changed.

    Args:
        access: the user.
        value: anything. Only attributes of rows count as errors, not keys of dictionaries such as payloads.
        queue: the queue to assume for rows that name no job.
    """
    return value if access.allows(Scope.SENSITIVE) else cast("T", _visible(access, value, queue))


def _visible(access: Access, value: Any, queue: str | None) -> Any:
    kind: type = type(value)
    if kind is list or kind is tuple:
        return kind(_visible(access, item, queue) for item in value)
    if kind is dict:
        return {key: _visible(access, item, queue) for key, item in value.items()}
    if kind is Progress:
        return _changed(value, {"message": visible_progress(access, value.message, queue)})
    if kind is Finding:
        if not value.error:
            return value
        error = visible_error(access, value.error, None)
        return replace(value, error=error, message=value.message.removesuffix(value.error) + error)
    names = _fields(kind)
    if not names:
        return value
    job_id = getattr(value, "job_id", None) or getattr(value, "sample_job_id", None)
    queue = job_id.partition("/")[0] if job_id else queue
    changes = {}
    for name in names:
        field = getattr(value, name)
        if not isinstance(field, str):
            shown = _visible(access, field, queue)
        elif name in ERROR_FIELDS and not isinstance(value, _SCHEDULES):
            shown = visible_error(access, field, queue, state=getattr(value, "state", None))
        else:
            continue
        if shown is not field and shown != field:
            changes[name] = shown
    return _changed(value, changes) if changes else value


@cache
def _fields(kind: Any) -> tuple[str, ...]:
    """The attributes of a dataclass, a message or a named tuple."""
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    return tuple(kind.__struct_fields__ if issubclass(kind, Struct) else getattr(kind, "_fields", ()))


def _changed(row: Any, changes: dict[str, Any]) -> Any:
    if isinstance(row, tuple):
        return row._replace(**changes)  # type: ignore[attr-defined]
    if isinstance(row, Struct):
        return replace_fields(row, **changes)
    return replace(row, **changes)
