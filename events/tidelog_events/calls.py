"""How events, records and grants describe a job that calls another job (docs/protocol/steps.md)."""

from msgspec import UNSET, UnsetType

from tidelog_events.identity import JobId, QueueName, Sequence
from tidelog_events.states import JobState
from tidelog_events.wire import Message


class Caller(Message, omit_defaults=True):
    """The job that has called this one, and waits for its output.

    Attributes:
        sequence: the `enqueue_sequence` of the caller, since its id may be reused.
        name: the name of the call.
        began: as in `Child`.
        depth: 1 if no job has called the caller.
        order_keys: the queues and order keys that the caller and the jobs above it hold.
    """

    job_id: JobId
    sequence: Sequence
    name: str
    began: Sequence
    depth: int
    order_keys: tuple[tuple[QueueName, str], ...] = ()


def depth_below(caller: Caller | None) -> int:
    """How many callers are above the job that has this `caller`."""
    return 0 if caller is None else caller.depth


class Child(Message):
    """The job that a call has started. Its output is encrypted for its queue and wire name.

    `began` is the sequence of the caller's step that first named the child. If a requeue drops a call, the
    call that replaces it may use the same job id, and `began` tells the two children apart. `digest` comes
    from the `record_step` command that began the call.
    """

    job_id: JobId
    wire_name: str
    began: Sequence
    digest: str | UnsetType = UNSET


class CallFailure(Message, omit_defaults=True):
    """The value of a step of the kind `CallFailed`.

    Attributes:
        state: how the child has ended. Absent if it could not be created, or is gone.
        cause: its terminal cause, or the reason. Truncated, or absent if the steps have no room for it.
        lost: its work may have been done, but there is no output for the caller. No handler may go on.
        has_worked: the child is half done or has finished. Once it is purged, another try would repeat its
            work.
    """

    state: JobState | None = None
    cause: str | None = None
    lost: bool = False
    has_worked: bool = False
