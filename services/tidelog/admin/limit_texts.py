"""Describes the limits of a queue and their origins, for `tidelog queues` and the dashboard."""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.instants import SECOND
from tidelog_events.limits import LimitName, LimitValue, Rate

if TYPE_CHECKING:
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.tables.fold import QueueRow

_WINDOWS: Final = {"d": 86_400 * SECOND, "h": 3_600 * SECOND, "min": 60 * SECOND, "s": SECOND}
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
            command = _COMMANDS[name].format(queue=queue.queue, value=value.replace(" burst ", " --burst "))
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
            burst = "" if value.burst == value.limit else f" burst {value.burst}"
            return f"{value.limit}/{_window(value.window_seconds)}{burst}"
        case _:
            return str(value)


def _window(microseconds: int) -> str:
    for unit, length in _WINDOWS.items():
        if not microseconds % length:
            return unit if microseconds == length else f"{microseconds // length}{unit}"
    return f"{microseconds / SECOND:f}".rstrip("0") + "s"
