"""What an event adds to the usage of its job's queue, type and concurrency key (docs/protocol/events.md).

Usage is a sum over events, so the figures of adjacent periods add up to those of both together. The projector
and the reader of the log both count by this rule. `old_data.py` has the rule for events that lack the facts.
"""

from typing import Final

import msgspec

from tidelog_events.states import REQUEUEABLE_STATES, SUCCEEDED, JobState
from tidelog_events.transitions import (
    AttemptEnd,
    DeadLettered,
    Enqueued,
    JobTransition,
    LeaseExpired,
    Quarantined,
    RetryScheduled,
    Returned,
)

_FAILURES: Final = frozenset({RetryScheduled, LeaseExpired, DeadLettered, Quarantined})
_CANCELLED: Final = JobState.CANCELLED


class Usage(msgspec.Struct, gc=False):
    """What one event adds. Each count is 0 or 1.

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


def has_usage_facts(event: JobTransition) -> bool:
    """Whether the event has its job's concurrency key and its durations, as `usage_of` requires."""
    return event.enqueued_at is not None or type(event) is Enqueued


def usage_of(event: JobTransition) -> Usage | None:
    """What a transition adds. None if it adds nothing."""
    if type(event) is Enqueued:
        usage = Usage(1)
    elif isinstance(event, AttemptEnd):
        usage = Usage()
        if event.started_at is not None and not (type(event) is Returned and event.unstarted):
            usage.attempts = 1
            usage.wait = event.wait_seconds or 0
            usage.work = event.work_seconds or 0
            if type(event) in _FAILURES:
                usage.failed_attempts = 1
        elif not event.state.is_terminal:
            return None
    else:
        return None
    state = event.state
    if state is SUCCEEDED:
        usage.succeeded = 1
    elif state is _CANCELLED:
        usage.cancelled = 1
    elif state in REQUEUEABLE_STATES:
        usage.failed = 1
    return usage
