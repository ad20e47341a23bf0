"""The limits of queues: what workers declare, and what operators set instead (docs/how-to/queues.md).

Each limit has the strictest of its declared values, unless an operator has overridden it. The events
`concurrency_limit_set` and its like carry the value that is in effect, whatever its origin. `limits_declared`
only explains it, except that it sets the queue's retention time. A queue that nobody has declared anything
for never has that event.
"""

from collections.abc import Collection
from itertools import starmap
from typing import Any, Final

from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.queue_control import await_extra_jobs
from tidelog.core.state.entities import LimitsDeclaration, QueueSettings
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.roster import Declared
from tidelog_events.commands import (
    QueueCommand,
    ResetLimits,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.identity import QueueName
from tidelog_events.limits import UNLIMITED, LimitName, Limits, LimitValue, Rate, overridden, strictest
from tidelog_events.replies import Result
from tidelog_events.transitions import (
    ConcurrencyLimitSet,
    FairnessSet,
    KeyLimitSet,
    KeyRateLimitSet,
    LimitsDeclared,
    RateLimitSet,
)
from tidelog_events.wire import encode


def review_limits(decision: Decision, queue: QueueName, actor: str) -> None:
    """Apply the rule of `declarations.py` to the limits of a queue."""
    state = decision.state
    settings = state.settings.get(queue)
    live = _live_declarations(state, queue)
    new = [each for each in live if each.limits != UNLIMITED]
    if settings is None and not new:
        return
    before = () if settings is None else settings.declarations
    kept = [each for each in before if not _has_ended(each, live, is_whole=state.roster.is_whole)]
    set_declarations(decision, queue, tuple(dict.fromkeys([*kept, *new])), actor)


def _live_declarations(state: PartitionState, queue: QueueName) -> list[LimitsDeclaration]:
    """The different limits of the live workers that speak for a queue, even if they declare none."""
    speakers = (each for each in state.roster.declared.values() if queue in each.limits)
    different = {(each.application, each.limits[queue]) for each in speakers}
    return sorted(starmap(LimitsDeclaration, different), key=encode)


def _has_ended(declaration: LimitsDeclaration, live: list[LimitsDeclaration], *, is_whole: bool) -> bool:
    if declaration.application is None:  # any application may be its owner
        return any(is_whole or each.limits == declaration.limits for each in live)
    return (
        is_whole
        and declaration not in live
        and any(each.application == declaration.application for each in live)
    )


def set_declarations(
    decision: Decision, queue: QueueName, declarations: tuple[LimitsDeclaration, ...], actor: str | None
) -> None:
    """Store the declarations of a queue, and put their strictest values into effect."""
    state = decision.state
    settings = state.queue(queue).settings
    if declarations != settings.declarations:
        settings.declarations = declarations
        state.save_settings(settings)
    overrides = overridden(settings.limits, settings.declared, settings.overrides)
    # If an operator has lifted a limit, that outlasts a rollback to code which declares none.
    needless = [
        name for name in overrides if settings.limits.value_of(name) and _is_agreed(state, settings, name)
    ]
    overrides = tuple(name for name in overrides if name not in needless)
    _apply(decision, queue, strictest(settings.declared_limits), overrides, actor)


def _is_agreed(state: PartitionState, settings: QueueSettings, name: LimitName) -> bool:
    """Whether a limit has its declared value, and would keep it if a rollout were aborted."""
    value = settings.limits.value_of(name)
    if value != strictest(settings.declared_limits).value_of(name):
        return False
    declarations = [*settings.declarations, *_live_declarations(state, settings.name)]
    differing = {each.application for each in declarations if each.limits.value_of(name) != value}
    is_unanimous = not declarations or any(each.application not in differing for each in declarations)
    return is_unanimous and state.roster.whole_at is None


def stricter_applications(state: PartitionState, declared: Declared | None) -> tuple[str, ...]:
    """The other applications that declare stricter limits for a queue of a worker."""
    if declared is None:
        return ()
    found = {
        owner
        for queue, limits in declared.limits.items()
        if queue in state.settings
        for owner, other in state.settings[queue].declarations
        if owner is not None and owner != declared.application and strictest([limits, other]) != limits
    }
    return tuple(sorted(found))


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
            _emit_limit(decision, queue, name, declared, actor)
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
    """Set a limit for an operator. A value on which the workers agree ends the override."""
    settings = decision.state.queue(command.queue).settings
    limits = replace(settings.limits, **{name.value: value})
    _emit_limit(decision, command.queue, name, limits, command.actor)
    recorded = [each for each in settings.overrides if each is not name]
    if not _is_agreed(decision.state, settings, name):
        recorded.append(name)
    overrides = overridden(limits, settings.declared, recorded)
    _record_origins(decision, command.queue, settings.declared, overrides, command.actor)
    decision.reply(command, Result.OK)


def _emit_limit(
    decision: Decision, queue: QueueName, name: LimitName, limits: Limits, actor: str | None
) -> None:
    """Put one of these limits into effect."""
    before = decision.state.queue(queue).settings.limits.value_of(name)
    fields: dict[str, Any] = {**decision.event_fields(), "actor": actor, "queue": queue}
    match name:
        case LimitName.LIMIT:
            decision.emit(ConcurrencyLimitSet(**fields, limit=limits.limit))
        case LimitName.KEY_LIMIT:
            decision.emit(KeyLimitSet(**fields, limit=limits.key_limit))
        case LimitName.RATE:
            decision.emit(RateLimitSet(**fields, **_rate_fields(limits.rate)))
        case LimitName.KEY_RATE:
            decision.emit(KeyRateLimitSet(**fields, **_rate_fields(limits.key_rate)))
        case LimitName.FAIR:
            decision.emit(FairnessSet(**fields, fair=limits.fair))
            return  # it holds no job back, and lets none go
    decision.wake_claims(queue)
    if limits.value_of(name) not in (None, before):
        await_extra_jobs(decision, queue)


def _rate_fields(rate: Rate | None) -> dict[str, Any]:
    if rate is None:
        return {"limit": None, "window_seconds": None, "burst": None}
    return {
        "limit": rate.limit,
        "window_seconds": rate.window_seconds,
        "burst": rate.burst,
        "keeps_tokens": True,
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
    ResetLimits: reset_limits,
    SetConcurrencyLimit: set_concurrency_limit,
    SetKeyLimit: set_key_limit,
    SetRateLimit: set_rate_limit,
    SetKeyRateLimit: set_rate_limit,
    SetFairness: set_fairness,
}
