"""Describes the limits of a queue and their origins, for `tidelog queues` and the dashboard."""

import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.limits import LimitName, LimitValue, Rate
from tidelog_events.spellings import spell_rate

if TYPE_CHECKING:
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.tables.fold import QueueRow

_COMMANDS: Final = {
    LimitName.LIMIT: "limit {queue} {value}",
    LimitName.KEY_LIMIT: "limit {queue} {value} --per-key",
    LimitName.RATE: "rate {queue} {value}",
    LimitName.KEY_RATE: "rate {queue} {value} --per-key",
    LimitName.FAIR: "fair {queue} {value}",
}


class LimitText(NamedTuple):
    """One limit, spelled as in `App.queue`.

    Attributes:
        give_up: the command that ends its override. None if the declared value is in effect.
    """

    name: LimitName
    in_effect: str
    declared: str
    give_up: str | None


def limit_texts(queue: QueueRow) -> list[LimitText]:
    """The limits of a queue that are declared or overridden."""
    in_effect, declared, overrides = queue.limits, queue.declared, queue.overridden
    texts = []
    for name in LimitName:
        value = spelled(declared.value_of(name))
        if name in overrides:
            command = _COMMANDS[name].format(queue=queue.queue, value=shlex.quote(value))
            texts.append(LimitText(name, spelled(in_effect.value_of(name)), value, f"tidelog {command}"))
        elif declared.value_of(name):
            texts.append(LimitText(name, value, value, None))
    return texts


def own_limits(controls: KeyControls | None) -> list[str]:
    """The limit, the rate and the weight that a concurrency key has of its own."""
    if controls is None:
        return []
    values = {
        "limit": controls.limit,
        "rate": controls.rate,
        "weight": controls.weight != 1 and controls.weight,
    }
    return [f"{name} {spelled(value)}" for name, value in values.items() if value]


def spelled(value: LimitValue) -> str:
    """A limit as `App.queue` takes it. It reads back as exactly the same value."""
    match value:
        case None:
            return "none"
        case bool():
            return "on" if value else "off"
        case Rate():
            return spell_rate(value)
        case _:
            return str(value)
