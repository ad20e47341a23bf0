"""The limits of queues: what workers declare, and what operators set instead (docs/how-to/queues.md).

Each limit has the strictest of its declared values, unless an operator has overridden it. The events
`concurrency_limit_set` and its like carry the value that is in effect, whatever its origin. `limits_declared`
only explains it, except that it sets the queue's retention time. A queue that nobody has declared anything
for never has that event.
"""

from collections.abc import Collection
from typing import Any, Final

from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.queue_control import await_extra_jobs
from tidelog.core.state.entities import LimitsDeclaration
from tidelog.core.state.silences import Silences
from tidelog_events.commands import (
    DeclareLimits,
    QueueCommand,
    ResetLimits,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.identity import QueueName, actor_of, application_in
from tidelog_events.limits import UNLIMITED, LimitName, Limits, LimitValue, Rate, overridden, strictest
from tidelog_events.replies import LimitsReply, Result
from tidelog_events.transitions import (
    ConcurrencyLimitSet,
    FairnessSet,
    KeyLimitSet,
    KeyRateLimitSet,
    LimitsDeclared,
    RateLimitSet,
)


def declare_limits(decision: Decision, command: DeclareLimits) -> None:
    """Note what a worker declares for the queues that it serves, and end the declarations that are silent."""
    application = actor_of(application_in(command.actor))
    limited = 0
    stricter: set[str] = set()
    for queue, limits in sorted(command.queues.items()):
        declarations = _hear(decision, command, application, queue, limits)
        if declarations:
            limited += 1
        for owner, other in declarations:
            if owner is not None and owner != application and strictest([limits, other]) != limits:
                stricter.add(owner)
    decision.reply(command, Result.OK, LimitsReply, limited=limited, stricter=tuple(sorted(stricter)))


def _hear(
    decision: Decision, command: DeclareLimits, application: str, queue: QueueName, limits: Limits
) -> tuple[LimitsDeclaration, ...]:
    """Count the declaration of one queue. Returns all that the queue has afterwards."""
    state = decision.state
    before = state.settings[queue].declarations if queue in state.settings else ()
    if not before and limits == UNLIMITED:
        return ()
    state.declared_at[application, queue] = decision.now
    # An engine that is behind may take minutes between two rounds of a worker, so its own clock will not do.
    at = decision.now if command.sent_at is None else min(command.sent_at, decision.now)
    if queue not in state.silences:
        state.silences[queue] = Silences(before)
    declarations = state.silences[queue].hear(application, limits, at)
    if not declarations:
        del state.silences[queue]
    if declarations != before:
        set_declarations(decision, queue, declarations, command.actor)
    return declarations


def set_declarations(
    decision: Decision, queue: QueueName, declarations: tuple[LimitsDeclaration, ...], actor: str | None
) -> None:
    """Store the declarations of a queue, and put their strictest values into effect."""
    settings = decision.state.queue(queue).settings
    settings.declarations = declarations
    decision.state.save_settings(settings)
    overrides = overridden(settings.limits, settings.declared, settings.overrides)
    _apply(decision, queue, strictest(settings.declared_limits), overrides, actor)


def reset_limits(decision: Decision, command: ResetLimits) -> None:
    """Give up all overrides of a queue."""
    declared = decision.state.queue(command.queue).settings.declared
    _apply(decision, command.queue, declared, (), command.actor)
    decision.reply(command, Result.OK)


def _apply(
    decision: Decision,
    queue: QueueName,
    declared: Limits,
    overrides: Collection[LimitName],
    actor: str | None,
) -> None:
    """Give each limit its declared value, except for the `overrides`."""
    in_effect = decision.state.queue(queue).settings.limits
    for name in LimitName:
        if name not in overrides and in_effect.value_of(name) != declared.value_of(name):
            _emit_limit(decision, queue, name, declared, actor, keeps_tokens=True)
    _record_origins(decision, queue, declared, overrides, actor)


def set_concurrency_limit(decision: Decision, command: SetConcurrencyLimit) -> None:
    """Limit how many jobs of a queue run at once. Lowering the limit does not stop running jobs."""
    _override(decision, command, LimitName.LIMIT, command.limit)


def set_key_limit(decision: Decision, command: SetKeyLimit) -> None:
    """Limit how many jobs with the same concurrency key run at once."""
    _override(decision, command, LimitName.KEY_LIMIT, command.limit)


def set_rate_limit(decision: Decision, command: SetRateLimit) -> None:
    """Limit how many jobs of a queue, or of each of its concurrency keys, start in a window of time."""
    name = LimitName.KEY_RATE if isinstance(command, SetKeyRateLimit) else LimitName.RATE
    limit = command.limit
    rate = None if limit is None else Rate(limit, command.window_seconds, command.burst or limit)
    _override(decision, command, name, rate)


def set_fairness(decision: Decision, command: SetFairness) -> None:
    """Turn fair turns between the concurrency keys of a queue on or off."""
    _override(decision, command, LimitName.FAIR, command.fair)


def _override(decision: Decision, command: QueueCommand, name: LimitName, value: LimitValue) -> None:
    """Set a limit for an operator. The declared value ends the override."""
    settings = decision.state.queue(command.queue).settings
    limits = replace(settings.limits, **{name.value: value})
    _emit_limit(decision, command.queue, name, limits, command.actor, keeps_tokens=False)
    others = [each for each in settings.overrides if each is not name]
    overrides = overridden(limits, settings.declared, others)
    _record_origins(decision, command.queue, settings.declared, overrides, command.actor)
    decision.reply(command, Result.OK)


def _emit_limit(
    decision: Decision,
    queue: QueueName,
    name: LimitName,
    limits: Limits,
    actor: str | None,
    *,
    keeps_tokens: bool,
) -> None:
    """Put one of these limits into effect."""
    fields: dict[str, Any] = {**decision.event_fields(), "actor": actor, "queue": queue}
    match name:
        case LimitName.LIMIT:
            decision.emit(ConcurrencyLimitSet(**fields, limit=limits.limit))
        case LimitName.KEY_LIMIT:
            decision.emit(KeyLimitSet(**fields, limit=limits.key_limit))
        case LimitName.RATE:
            decision.emit(RateLimitSet(**fields, **_rate_fields(limits.rate, keeps_tokens=keeps_tokens)))
        case LimitName.KEY_RATE:
            rate = _rate_fields(limits.key_rate, keeps_tokens=keeps_tokens)
            decision.emit(KeyRateLimitSet(**fields, **rate))
        case LimitName.FAIR:
            decision.emit(FairnessSet(**fields, fair=limits.fair))
            return  # it holds no job back, and lets none go
    decision.wake_claims(queue)
    await_extra_jobs(decision, queue)


def _rate_fields(rate: Rate | None, *, keeps_tokens: bool) -> dict[str, Any]:
    if rate is None:
        return {"limit": None, "window_seconds": None, "burst": None}
    return {
        "limit": rate.limit,
        "window_seconds": rate.window_seconds,
        "burst": rate.burst,
        "keeps_tokens": keeps_tokens,
    }


def _record_origins(
    decision: Decision,
    queue: QueueName,
    declared: Limits,
    overrides: Collection[LimitName],
    actor: str | None,
) -> None:
    """Write `limits_declared` if it has changed. Call this once the limits are in effect."""
    settings = decision.state.queue(queue).settings
    if declared == UNLIMITED:  # a limit that is set can only be an override, which needs no record
        overrides = [name for name in overrides if not settings.limits.value_of(name)]
    if (declared, tuple(overrides)) != (settings.declared, settings.overrides):
        fields = decision.event_fields()
        decision.emit(
            LimitsDeclared(**fields, actor=actor, queue=queue, declared=declared, overrides=tuple(overrides))
        )


RULES: Final[Rules] = {
    DeclareLimits: declare_limits,
    ResetLimits: reset_limits,
    SetConcurrencyLimit: set_concurrency_limit,
    SetKeyLimit: set_key_limit,
    SetRateLimit: set_rate_limit,
    SetKeyRateLimit: set_rate_limit,
    SetFairness: set_fairness,
}
