"""`Keeper`: the job for whose repair another job is kept (docs/adr/0021)."""

from tidelog_events.identity import JobId, Sequence
from tidelog_events.instants import Instant
from tidelog_events.states import JobState
from tidelog_events.wire import Message


class Keeper(Message):
    """A job whose repair may need other jobs, as they have last heard of it.

    It is a job that has failed, or the caller of a failed or cancelled child. The others stay for the
    retention time of `state`, counted from `at`. Then they ask whether the keeper has changed.

    Attributes:
        sequence: its enqueue sequence, since its id may be reused.
        state: how it has ended. None if its retention time has not begun.
    """

    job_id: JobId
    sequence: Sequence
    state: JobState | None
    at: Instant
