"""The limits that an application declares for its queues. Its workers announce them."""

import logging
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Final

from tidelog.handler.signature import DefinitionError
from tidelog_events.fields import QUEUE, InvalidValue, read_fields
from tidelog_events.identity import QueueName
from tidelog_events.jsontext import Json
from tidelog_events.limits import UNLIMITED, LimitName, Limits
from tidelog_events.spellings import parse_retention, rate_fields

_logger: Final = logging.getLogger("tidelog.worker")

_SIMILAR: Final = 0.75
"""`mial` resembles `mail`, but `mail-bulk` does not."""
_FIELDS: Final = {**{name.value: name.value for name in LimitName}, "retention": "retention_seconds"}
"""The field of `Limits` for each option."""


class LimitRegistry:
    """The declared limits of an application's queues."""

    def __init__(self) -> None:
        self._limits: dict[QueueName, Limits] = {}

    def add(self, queue: str, options: Mapping[str, object]) -> None:
        """Declare a queue with the options of `App.queue`. An equal declaration changes nothing.

        Raises:
            DefinitionError: an option is wrong, or the queue has a different declaration.
        """
        name, limits = _read_declaration(queue, options)
        present = self._limits.setdefault(name, limits)
        if present != limits:
            differing = [
                option
                for option, field in _FIELDS.items()
                if getattr(present, field) != getattr(limits, field)
            ]
            raise DefinitionError(
                f"The queue {name!r} is declared twice, and the declarations differ in "
                f"{', '.join(differing)}. Declare all its limits in one place."
            )

    @property
    def own(self) -> Mapping[QueueName, Limits]:
        """The limits that the application itself declares."""
        return self._limits

    def with_project(self) -> dict[QueueName, Limits]:
        """These limits, and those in the settings of a Django project.

        Raises:
            DefinitionError: as for `add`.
            SettingsError: the project's setting has the wrong form.
        """
        from tidelog.settings import current_project  # declaring an application must not import them

        merged = LimitRegistry()
        merged._limits.update(self._limits)
        if (project := current_project()) is not None:
            for queue, options in project.queue_limits().items():
                merged.add(queue, options)
        return merged._limits


def _read_declaration(queue: str, options: Mapping[str, object]) -> tuple[QueueName, Limits]:
    """Check a declaration with the same code as the engine."""
    try:
        name = QUEUE.read(queue)
    except InvalidValue as error:
        raise DefinitionError(f"The queue name {queue!r} {error.message}.") from None
    refusal = f"The queue {queue!r} cannot be declared"
    if unknown := [option for option in options if option not in _FIELDS]:
        raise DefinitionError(f"{refusal}: {unknown[0]} is an unknown field. Use {', '.join(_FIELDS)}.")
    try:
        fields = {_FIELDS[option]: _read_option(option, value) for option, value in options.items()}
        return name, read_fields(Limits, fields)
    except InvalidValue as error:
        option = error.path.removeprefix(".").replace("retention_seconds", "retention")
        raise DefinitionError(f"{refusal}: {option} {error.message}.") from None


def _read_option(name: str, value: object) -> Json:
    """An option as a field of `Limits`. A rate is written as `100/min`, or as `100/min burst 10`."""
    if name == "retention" and value is not None:
        return _read_retention(value)
    if name not in (LimitName.RATE, LimitName.KEY_RATE) or value is None:
        return value  # type: ignore[return-value]  # `read_fields` refuses what is not JSON
    try:
        return rate_fields(value)
    except ValueError as error:
        raise InvalidValue(str(error), f".{name}") from None


def _read_retention(value: object) -> float:
    try:
        return parse_retention(value)
    except ValueError as error:
        raise InvalidValue(f"is {value!r}; it {error}", ".retention") from None


def check_queue_names(declared: Mapping[QueueName, Limits], used: Collection[QueueName]) -> None:
    """Look for typos, which would let the jobs of a queue run without its limits.

    A queue that is not `used` may also be one that is only chosen at the enqueue, and has other workers.

    Args:
        declared: the limits of an application.
        used: the queues of its jobs, and those that this worker serves.

    Raises:
        DefinitionError: a queue that is not used resembles one that is used and not declared.
    """
    undeclared = {queue.lower(): queue for queue in used if queue not in declared}
    for queue, limits in declared.items():
        if queue in used or limits == UNLIMITED:
            continue
        if similar := get_close_matches(queue.lower(), undeclared, n=1, cutoff=_SIMILAR):
            meant = undeclared[similar[0]]
            raise DefinitionError(
                f"The queue {queue!r} has limits but no job type, while {meant!r} would run without limits. "
                f"Correct the name. If both names are right, also declare {meant!r}, without any limit."
            )
        _logger.warning(
            "The queue %s has limits, but no job type uses it, and this worker does not serve it. Is the name"
            " right? If so, its limits apply once a worker has it in --queues.",
            queue,
        )
