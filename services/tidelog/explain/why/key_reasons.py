"""The reasons from a job's concurrency key: its own controls, or the queue's limits for each key."""

from typing import TYPE_CHECKING

from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.util.formatting import by, optional, plural, until, when
from tidelog.util.shell import plain, suggest
from tidelog_events.identity import ALL_QUEUES
from tidelog_events.instants import to_seconds
from tidelog_events.spellings import spell_rate

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from tidelog_events.jsontext import Json
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.read.keys import KeyLoad
    from tidelog_projections.tables.fold import QueueRow


def key_pauses(key: KeyLoad) -> Iterator[Reason]:
    """Each pause of a key."""
    for pause in key.pauses:
        if pause.queue == ALL_QUEUES:
            where, resume = "all queues", suggest("keys", all_queues=True, key=key.key, resume=True)
        else:
            where, resume = f"queue {pause.queue}", suggest("keys", pause.queue, key=key.key, resume=True)
        yield Reason(
            ReasonCode.KEY_PAUSED,
            f"The concurrency key {plain(key.key)!r} was paused in {where}{by(pause.paused_by)}"
            f"{when(pause.paused_at)}{until(pause.paused_until)}. To resume it: {resume}.",
            {
                "queue": pause.queue,
                "key": key.key,
                "paused_by": pause.paused_by,
                "paused_at": optional(pause.paused_at),
                "paused_until": optional(pause.paused_until),
            },
        )


def key_limits(key: KeyLoad, queue: QueueRow, found: Collection[ReasonCode]) -> Iterator[Reason]:
    """The limit and the rate of a key, if they are among the holds that were found."""
    own, name, details = key.own, plain(key.key), {"queue": queue.queue, "key": key.key}
    if ReasonCode.KEY_LIMIT_REACHED in found:
        running = f"{plural(key.running, 'job')} with the concurrency key {name!r} run"
        if own is not None and own.limit is not None:
            yield Reason(
                ReasonCode.KEY_LIMIT_REACHED,
                f"{running}, and that key has its own limit of {own.limit}{_who(own)}. To change that: "
                f"{suggest('keys', own.queue, key=key.key, limit='N')}.",
                {**details, "limit": own.limit, **_setter(own)},
            )
        else:
            yield Reason(
                ReasonCode.KEY_LIMIT_REACHED,
                f"{running}, and queue {queue.queue} allows {queue.key_limit}. To change that: "
                f"{suggest('limit', queue.queue, 'N', per_key=True)}.",
                {**details, "limit": queue.key_limit},
            )
    if ReasonCode.KEY_RATE_LIMITED in found:
        if own is not None and own.rate is not None:
            window = to_seconds(own.rate.window_seconds)
            yield Reason(
                ReasonCode.KEY_RATE_LIMITED,
                f"The concurrency key {name!r} has its own rate of {spell_rate(own.rate)}{_who(own)}. "
                f"To change that: {suggest('keys', own.queue, key=key.key, rate='N/min')}.",
                {**details, "limit": own.rate.limit, "window_seconds": window, **_setter(own)},
            )
        elif (rate := queue.limits.key_rate) is not None:
            yield Reason(
                ReasonCode.KEY_RATE_LIMITED,
                f"Queue {queue.queue} has a rate of {spell_rate(rate)} for the concurrency key {name!r}. "
                f"To change that: {suggest('rate', queue.queue, 'N/min', per_key=True)}.",
                {**details, "limit": queue.key_rate_limit, "window_seconds": queue.key_rate_window},
            )


def _who(own: KeyControls) -> str:
    return f". Its controls were last set{by(own.set_by)}{when(own.set_at)}"


def _setter(own: KeyControls) -> dict[str, Json]:
    return {"set_by": own.set_by, "set_at": optional(own.set_at)}
