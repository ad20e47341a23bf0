"""The settings that a what-if tries, and the period that it tries them on."""

from dataclasses import dataclass

from tidelog_events.commands import (
    QueueCommand,
    SetConcurrencyLimit,
    SetFairness,
    SetKey,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.errors import TidelogError
from tidelog_events.identity import QueueName
from tidelog_events.instants import Instant
from tidelog_events.jsontext import Json
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.spellings import rate_fields


class BadQuestion(TidelogError):
    """A setting or the period of a what-if is not valid."""


@dataclass(frozen=True, slots=True)
class Question:
    """What to simulate.

    Attributes:
        slots: how many jobs of the queue all workers together can run. None: as recorded.
        changes: the settings that hold for the whole period. The others are as recorded.
    """

    queue: QueueName
    since: Instant
    until: Instant
    slots: int | None = None
    changes: tuple[QueueCommand, ...] = ()

    def __post_init__(self) -> None:
        if self.since >= self.until:
            raise BadQuestion("The period is empty: `since` must be in the past, and before `until`.")
        if self.slots is not None and self.slots < 1:
            raise BadQuestion(f"The number of slots is {self.slots}; it must be at least 1.")

    @property
    def key_change(self) -> SetKey | None:
        """The change of a single concurrency key, if there is one."""
        return next((change for change in self.changes if isinstance(change, SetKey)), None)


def parse_changes(
    queue: QueueName,
    *,
    limit: str | None = None,
    key_limit: str | None = None,
    rate: str | None = None,
    key_rate: str | None = None,
    fair: bool | None = None,
    key: str | None = None,
    weight: int | None = None,
) -> tuple[QueueCommand, ...]:
    """The commands for settings such as `8`, `100/min` or `none`. Raises `BadQuestion`.

    With a `key`, `key_limit` and `key_rate` are those of that key alone.
    """
    if key is not None:
        own = _key_change(queue, key, key_limit, key_rate, weight)
        return (*parse_changes(queue, limit=limit, rate=rate, fair=fair), own)
    if weight is not None:
        raise BadQuestion("A weight belongs to one concurrency key. Name that key too.")
    changes: list[QueueCommand] = [] if fair is None else [SetFairness(queue=queue, fair=fair)]
    for name, cls, text in (
        ("limit", SetConcurrencyLimit, limit),
        ("key limit", SetKeyLimit, key_limit),
        ("rate", SetRateLimit, rate),
        ("key rate", SetKeyRateLimit, key_rate),
    ):
        if not text:
            continue
        is_rate = issubclass(cls, SetRateLimit)
        try:
            command = parse_command({"type": cls.TYPE, "queue": queue, **_fields(text, is_rate=is_rate)})
        except ValueError:
            example = "100/min, 20/10s" if is_rate else "8"
            raise BadQuestion(f"The {name} is {text!r}; write for example {example}, or none.") from None
        if isinstance(command, Invalid):
            raise BadQuestion(f"The {name} is {text!r}; {command.message}.")
        assert isinstance(command, QueueCommand)  # noqa: S101  for the type checker
        changes.append(command)
    return tuple(changes)


def _key_change(
    queue: QueueName, key: str, limit: str | None, rate: str | None, weight: int | None
) -> SetKey:
    fields: dict[str, Json] = {} if weight is None else {"weight": weight}
    for change in parse_changes(queue, key_limit=limit, key_rate=rate):
        if isinstance(change, SetKeyLimit):
            fields["limit"] = change.limit
        elif isinstance(change, SetKeyRateLimit):
            fields["rate"] = None if change.limit is None else rate_fields(rate)
    command = parse_command({"type": SetKey.TYPE, "queue": queue, "concurrency_key": key, **fields})
    if isinstance(command, Invalid):
        raise BadQuestion(f"The key {key!r} cannot be changed so: {command.message}.")
    assert isinstance(command, SetKey)  # noqa: S101  for the type checker
    return command


def _fields(text: str, *, is_rate: bool) -> dict[str, Json]:
    if text.strip().lower() == "none":
        return {"limit": None}
    return rate_fields(text) if is_rate else {"limit": int(text)}
