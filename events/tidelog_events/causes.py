"""Why a job or an attempt ended, as far as code depends on it.

Events and tables store a cause as text, so the strings here must never change. Only this module writes or
parses them. All other code uses `CancelCause`, or the functions at the end.
"""

import re
from enum import Enum
from typing import Final, NamedTuple

from tidelog_events.states import JobState


class CancelKind(Enum):
    """Why a job was cancelled. The value is the stored text, or its prefix if it ends with a colon."""

    UNNAMED = "operator-cancel"
    """A command without an actor, or a worker that gave no cause."""
    PARENT_FAILURE = "parent-failure:"
    """A parent did not succeed. The detail is its state."""
    NO_PARENT_FAILED = "no-parent-failed"
    """The job was to run after a failure, and all of its parents ended without one."""
    MEMBER_FAILURE = "member-failure:"
    """A member of the batch did not succeed. The detail is its state."""
    NO_MEMBER_FAILED = "no-member-failed"
    """The batch was to run after a failure, and all of its members ended without one."""
    REPLACED = "replaced-by:"
    """A job with the same unique key replaced it. The detail is the id of that job."""
    DEADLINE_PASSED = "deadline-passed"
    """The job had not started at its deadline, or waited for another attempt."""
    CALLER_ENDED = "caller-ended:"
    """The job that had called it no longer waits for it. The detail is the id of that job."""
    REFUSED = "enqueue-refused:"
    """It stands for a follow-up or a member that was refused. The detail is the reason, for people."""
    NAMED = ""
    """The detail is the actor of a command, or the cause that a worker gave."""


_PREFIXES: Final = tuple(kind for kind in CancelKind if kind.value.endswith(":"))
_WHOLE_TEXTS: Final = {kind.value: kind for kind in CancelKind if kind not in _PREFIXES}


class CancelCause(NamedTuple):
    """The `terminal_cause` of a Cancelled job."""

    kind: CancelKind
    detail: str = ""

    @classmethod
    def parse(cls, text: str | None) -> CancelCause:
        """The inverse of `text`."""
        text = text or ""
        for kind in _PREFIXES:
            if text.startswith(kind.value):
                return cls(kind, text.removeprefix(kind.value))
        return cls(_WHOLE_TEXTS[text]) if text in _WHOLE_TEXTS else cls(CancelKind.NAMED, text)

    @classmethod
    def given(cls, text: str | None) -> CancelCause:
        """The cause for an actor, or for a string that a worker reports.

        It never parses as a cause of the engine, because those decide whether a job can be revived.
        """
        if text is None:
            return cls(CancelKind.UNNAMED)
        cause = cls.parse(text)
        return cls(CancelKind.NAMED, f"by {text}") if cause.is_automatic else cause

    @property
    def text(self) -> str:
        """The stored text."""
        return f"{self.kind.value}{self.detail}"

    @property
    def is_automatic(self) -> bool:
        """Whether the engine cancelled the job: because of other jobs, or its deadline."""
        return self.kind not in (CancelKind.UNNAMED, CancelKind.NAMED)

    @property
    def is_revivable(self) -> bool:
        """Whether the job may wait for its parents or members again."""
        return self.kind in (CancelKind.PARENT_FAILURE, CancelKind.MEMBER_FAILURE)


DEADLINE_PASSED: Final = CancelCause(CancelKind.DEADLINE_PASSED)
UNFINISHED_AT_DEADLINE: Final = "The deadline passed after some of the steps."
"""The terminal cause of a job whose deadline passed after it had recorded steps.

Such a job is dead-lettered instead of cancelled, so that it can be requeued.
"""


def is_unfinished_at_deadline(cause: str | None) -> bool:
    """Whether a terminal cause says that a job was dead-lettered at its deadline because of its steps."""
    return cause == UNFINISHED_AT_DEADLINE


def is_replaced(state: JobState, cause: str | None) -> bool:
    """Whether a job with this state and this terminal cause was cancelled in favour of a newer job."""
    return state is JobState.CANCELLED and CancelCause.parse(cause).kind is CancelKind.REPLACED


def is_dropped(event: object) -> bool:
    """Whether a Cancelled event was caused by the job's deadline."""
    return getattr(event, "terminal_cause", None) == DEADLINE_PASSED.text


# Errors of attempts

LEASE_EXPIRED: Final = "Lease expired"
"""The beginning of every error for an expired lease."""


def lease_expired(attempt: int, *, is_last: bool = False) -> str:
    """The error of an attempt whose lease expired. If `is_last`, it is the terminal cause of the job."""
    return f"{LEASE_EXPIRED} on attempt {attempt}{' (attempt ceiling reached)' if is_last else ''}."


def too_many_expiries(expired: int, limit: int) -> str:
    """The terminal cause of a job whose leases expired more often than its `max_expiries`."""
    return f"{LEASE_EXPIRED} {expired} times (at most {limit})."


def no_time_for_retry(attempt: int) -> str:
    """The terminal cause of a job whose lease expired too late for another attempt before its deadline."""
    return f"{LEASE_EXPIRED} on attempt {attempt} (no retry before the deadline)."


def is_lease_expiry(error: str) -> bool:
    """Whether an error says that a lease has expired."""
    return error.startswith(LEASE_EXPIRED)


def data_key_erased(name: str) -> str:
    """The terminal cause of a job that was quarantined because nobody can decrypt it."""
    return f"its data key {name!r} was erased"


def is_erasure(cause: str | None) -> bool:
    """Whether a terminal cause was written by `data_key_erased`."""
    return cause is not None and cause.startswith("its data key ") and cause.endswith(" was erased")


_CHANGED_VALUE: Final = (
    "as it was sent, but a validator changes that value. Enqueue the job again with the value that the "
    "validator returns"
)


def changed_by_validator(option: str, job_type: str, name: str) -> str:
    """The terminal cause of a job that was quarantined because an option came from an unvalidated value."""
    return f"the {option} of {job_type} came from {name} {_CHANGED_VALUE}"


def is_changed_by_validator(cause: str | None) -> bool:
    """Whether a terminal cause was written by `changed_by_validator`."""
    return cause is not None and cause.endswith(_CHANGED_VALUE)


_HANGS: Final = ", and its handler did not stop"
HANGING_PATTERN: Final = f"TimedOut: %{_HANGS}."
"""Matches the error of an attempt whose handler hangs, with SQL's LIKE. A partial index has the same text."""


def attempt_timed_out(seconds: float, *, hangs: bool) -> str:
    """The error of an attempt that took longer than its timeout. If `hangs`, its handler still runs."""
    return f"TimedOut: the attempt took longer than {seconds:g} s{_HANGS if hangs else ''}."


_EXCEPTION: Final = re.compile(r"[\w.<>]+(?=: |$)")


def exception_class(error: str) -> str | None:
    """The class with which the error of an exception begins. None for other errors."""
    return found[0] if (found := _EXCEPTION.match(error)) else None


def is_signal_timeout(cause: str | None) -> bool:
    """Whether a terminal cause is the error of a `SignalTimeout` that the handler did not catch."""
    return exception_class(cause or "") == "tidelog.SignalTimeout"


def unfit_value(name: str, reason: object) -> str:
    """Why a worker returns or quarantines a job that has recorded a value of the wrong type."""
    return f"the recorded value of {name!r} {reason}"


def is_unfit_value(cause: str | None, name: str) -> bool:
    """Whether a cause was written by `unfit_value` for this name."""
    return cause is not None and cause.startswith(unfit_value(name, "does not fit"))


def is_unstored_success(cause: str | None) -> bool:
    """Whether a terminal cause says that the handler has finished, but its success could not be stored."""
    return exception_class(cause or "") in ("OutputNotStored", "OutputTooLarge", "FollowUpRefused")


def is_call_failure(cause: str | None) -> bool:
    """Whether an error or a terminal cause is a `CallFailed` that the handler did not catch."""
    return exception_class(cause or "") == "tidelog.CallFailed"


_LOST_CALL: Final = re.compile(r"(tidelog\.InvalidStep: The call .*? gets no result from )([^/]*)")


def lost_call(name: str, child_id: str, reason: str) -> str:
    """Why a worker dead-letters a job whose call can get no result. It is the message of an `InvalidStep`."""
    return f"The call {name!r} gets no result from {child_id}: {reason.rstrip('.')}."


def split_lost_call(error: str) -> tuple[str, str] | None:
    """The words before the child's id and the child's queue, if `lost_call` has written the error."""
    return (found[1], found[2]) if (found := _LOST_CALL.match(error)) else None
