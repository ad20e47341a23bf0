"""What an event adds to the usage of its job's queue, type and concurrency key (docs/protocol/events.md).

Usage is a sum over events, so the figures of adjacent periods add up to those of both together. The projector
and the reader of the log both count by this rule.
"""

from typing import Final

import msgspec

from tidelog_events.instants import Instant
from tidelog_events.states import REQUEUEABLE_STATES, SUCCEEDED, JobState
from tidelog_events.transitions import (
    AttemptEnd,
    DeadLettered,
    Enqueued,
    JobEvent,
    JobTransition,
    LeaseExpired,
    Quarantined,
    RetryScheduled,
    Returned,
)

_FAILURES: Final = frozenset({RetryScheduled.TYPE, LeaseExpired.TYPE, DeadLettered.TYPE, Quarantined.TYPE})
_ENQUEUED: Final = Enqueued.TYPE
_CANCELLED: Final = JobState.CANCELLED


class Usage(msgspec.Struct, gc=False):
    """What one event adds, or the sum of that.

    Attributes:
        succeeded, failed, cancelled: the job has entered that state. `failed` means dead-lettered or
            quarantined. A job that is requeued or revived ends again, and then counts again.
        attempts: an attempt has ended, even with a snooze or a durable wait.
        failed_attempts: that attempt has failed, or its lease has expired.
        wait, work: the whole wait and work of that attempt, in microseconds.
    """

    enqueued: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    attempts: int = 0
    failed_attempts: int = 0
    wait: int = 0
    work: int = 0

    def add(self, other: Usage) -> None:
        """Add the figures of another event."""
        self.enqueued += other.enqueued
        self.succeeded += other.succeeded
        self.failed += other.failed
        self.cancelled += other.cancelled
        self.attempts += other.attempts
        self.failed_attempts += other.failed_attempts
        self.wait += other.wait
        self.work += other.work


def due_since(event: JobEvent, due_time: Instant) -> Instant:
    """When the wait of a job begins that an event has made due at `due_time`.

    A job that is due at once has waited since the arrival of the command, however late the engine was.
    """
    arrived_at = event.arrived_at or event.at
    return arrived_at if due_time == event.at else max(due_time, arrived_at)


def has_usage_facts(event: JobTransition) -> bool:
    """Whether the event has its job's concurrency key and its durations, as `usage_of` requires."""
    return event.enqueued_at is not None or type(event) is Enqueued


def usage_of(event: JobTransition) -> Usage | None:
    """What a transition adds. None if it adds nothing."""
    if not isinstance(event, AttemptEnd):
        return usage_from(event.TYPE, event.state, 0, 0, ends_attempt=False)
    ends_attempt = event.started_at is not None and not (type(event) is Returned and event.unstarted)
    wait, work = event.wait_seconds or 0, event.work_seconds or 0
    return usage_from(event.TYPE, event.state, wait, work, ends_attempt=ends_attempt)


def usage_from(kind: str, state: JobState, wait: int, work: int, *, ends_attempt: bool) -> Usage | None:
    """As `usage_of`, for a reader that decodes only some fields. `kind` is the type of the transition."""
    if ends_attempt:
        usage = Usage(attempts=1, wait=wait, work=work)
        if kind in _FAILURES:
            usage.failed_attempts = 1
    elif kind == _ENQUEUED:
        usage = Usage(1)
    elif state.is_terminal:
        usage = Usage()
    else:
        return None
    if state is SUCCEEDED:
        usage.succeeded = 1
    elif state is _CANCELLED:
        usage.cancelled = 1
    elif state in REQUEUEABLE_STATES:
        usage.failed = 1
    return usage
