"""Debounces: a change replaces the waiting one, and one run covers both (docs/how-to/keys.md#debounces).

Only a job to which nothing has happened since its enqueue is replaced. So no attempt, delay, record or edit
of an operator has to be copied to another job. Any other job finishes first, and the change waits for it.
"""

from typing import NamedTuple

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.state.entities import Job
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import Enqueue
from tidelog_events.instants import Instant, later
from tidelog_events.specs import DebounceSpec
from tidelog_events.states import OnConflict


class DebouncedChange(NamedTuple):
    """What the debounce of an enqueue stands for.

    Attributes:
        command: the enqueue with its unique key and its priority, due at the end of the quiet time.
        until: the end of its longest wait.
        replaced: the waiting change whose place it takes.
    """

    command: Enqueue
    until: Instant
    replaced: Job | None


def is_replaceable_change(job: Job) -> bool:
    """Whether a debounced job has had no event since its enqueue. A call waits for its own child."""
    return job.debounce_until is not None and job.sequence == job.enqueue_sequence and job.caller is None


def debounced(decision: Decision, command: Enqueue, debounce: DebounceSpec) -> DebouncedChange:
    """A change gets the earlier limit and the higher priority of its own and those of the replaced one."""
    key = debounce.unique_key(command.wire_name)
    holders = decision.state.queue(command.target_queue).holders(key)
    newest = decision.state.jobs.whole(holders[-1].job_id) if holders else None
    replaced = newest if newest is not None and is_replaceable_change(newest) else None
    until = later(decision.now, debounce.at_most_seconds)
    priority = command.priority
    if replaced is not None:
        until = min(until, replaced.debounce_until or until)
        priority = max(priority, replaced.priority)
    due_time = later(decision.now, debounce.quiet_seconds)
    command = replace(
        command, unique_key=key, on_conflict=OnConflict.REPLACE, due_time=due_time, priority=priority
    )
    return DebouncedChange(command, until, replaced)


def cover(decision: Decision, replaced: Job, new: Job) -> None:
    """Cancel a change, whose dependents then wait for the new job.

    The new job exists already. So its concurrency key is never without a job, and keeps its place in turns.
    """
    retained = decision.state.retained
    retained.bursts.extend(replaced, new)
    decision.size += replaced.size
    decision.cancel(replaced, CancelCause(CancelKind.REPLACED, new.job_id))
    if retained.is_needed(replaced):
        retained.bursts.add_parent(replaced)
