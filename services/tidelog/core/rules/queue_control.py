"""Pauses and limits of queues (docs/contract/queues.md)."""

from __future__ import annotations

from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.state.entities import QueueSettings
from tidelog_events.commands import (
    PauseQueue,
    QueueCommand,
    ResumeQueue,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import Instant, later
from tidelog_events.replies import Result
from tidelog_events.transitions import (
    ConcurrencyLimitSet,
    FairnessSet,
    KeyLimitSet,
    KeyRateLimitSet,
    QueuePaused,
    QueueResumed,
    RateLimitSet,
)


def pause_queue(decision: Decision, command: PauseQueue) -> None:
    """Stop starting jobs from the queue. Running jobs continue."""
    settings, duration = decision.state.queue(command.queue).settings, command.duration_seconds
    until = None if duration is None else later(decision.now, duration)
    if until is not None and _is_paused_until(settings, until):
        until = settings.paused_until
    fields = decision.event_fields()
    decision.emit(QueuePaused(**fields, actor=command.actor, queue=command.queue, until=until))
    _confirm(decision, command)


def _confirm(decision: Decision, command: QueueCommand) -> None:
    """Confirm a pause or a limit only when no worker can start an extra job that it has got before."""
    extra_leases = decision.state.queue(command.queue).extra_leases.values()
    decision.not_before = max((lease.start_by for lease in extra_leases), default=None)
    decision.reply(command, Result.OK)


def pause_for_worker(decision: Decision, queue: QueueName, until: Instant, worker_id: WorkerId) -> None:
    """Pause a queue for as long as one of its jobs is snoozed, unless it is paused for that long anyway."""
    if until > decision.now and not _is_paused_until(decision.state.queue(queue).settings, until):
        decision.emit(QueuePaused(**decision.event_fields(), queue=queue, until=until, worker_id=worker_id))


def _is_paused_until(settings: QueueSettings, until: Instant) -> bool:
    return settings.paused and (settings.paused_until is None or settings.paused_until >= until)


def resume_queue(decision: Decision, command: ResumeQueue) -> None:
    """Start jobs from the queue again."""
    decision.emit(QueueResumed(**decision.event_fields(), actor=command.actor, queue=command.queue))
    decision.wake_claims(command.queue)
    decision.reply(command, Result.OK)


def end_pauses(decision: Decision, limit: int) -> None:
    """Resume the queues whose timed pause is over."""
    for queue in decision.state.pause_timers.take_due(decision.now, limit):
        decision.emit(QueueResumed(**decision.event_fields(), queue=queue, automatic=True))
        decision.wake_claims(queue)


def set_concurrency_limit(decision: Decision, command: SetConcurrencyLimit) -> None:
    """Limit how many jobs of a queue run at once. Lowering the limit does not stop running jobs."""
    decision.emit(
        ConcurrencyLimitSet(
            **decision.event_fields(), actor=command.actor, queue=command.queue, limit=command.limit
        )
    )
    decision.wake_claims(command.queue)
    _confirm(decision, command)


def set_key_limit(decision: Decision, command: SetKeyLimit) -> None:
    """Limit how many jobs with the same concurrency key run at once."""
    fields = decision.event_fields()
    decision.emit(KeyLimitSet(**fields, actor=command.actor, queue=command.queue, limit=command.limit))
    decision.wake_claims(command.queue)
    _confirm(decision, command)


def set_rate_limit(decision: Decision, command: SetRateLimit) -> None:
    """Limit how many jobs of a queue, or of each of its concurrency keys, start in a window of time."""
    limit = command.limit
    cls = KeyRateLimitSet if isinstance(command, SetKeyRateLimit) else RateLimitSet
    decision.emit(
        cls(
            **decision.event_fields(),
            actor=command.actor,
            queue=command.queue,
            limit=limit,
            window_seconds=None if limit is None else command.window_seconds,
            burst=None if limit is None else command.burst or limit,
        )
    )
    decision.wake_claims(command.queue)
    _confirm(decision, command)


def set_fairness(decision: Decision, command: SetFairness) -> None:
    """Turn fair turns between the concurrency keys of a queue on or off."""
    fields = decision.event_fields()
    decision.emit(FairnessSet(**fields, actor=command.actor, queue=command.queue, fair=command.fair))
    decision.reply(command, Result.OK)


RULES: Final[Rules] = {
    PauseQueue: pause_queue,
    ResumeQueue: resume_queue,
    SetConcurrencyLimit: set_concurrency_limit,
    SetKeyLimit: set_key_limit,
    SetRateLimit: set_rate_limit,
    SetKeyRateLimit: set_rate_limit,
    SetFairness: set_fairness,
}
