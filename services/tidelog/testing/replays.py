"""`Harness(replay=True)`: compares the path of a durable handler with that of its earlier attempts."""

from collections.abc import Callable, Mapping, Set
from dataclasses import fields, is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from itertools import count
from numbers import Number
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from pydantic import BaseModel

from tidelog.handler.durable.step_port import OnPath
from tidelog_events.replies import Grant

_VALUES: Final = (str, bytes, Number, date, time, timedelta, UUID, Enum, PurePath)
_MAX_DEPTH: Final = 8
_REMEDY: Final = (
    "Take whatever picks a step, its name or its arguments from the payload or from an earlier step."
)


class HandlerPaths:
    """The longest path that each job's handler has taken. Every attempt must begin with it.

    `state` is the value of the lifespan. Steps may take it as an argument, and change it.
    """

    def __init__(self, state: object) -> None:
        self._state = state
        self._paths: dict[str, list[tuple[str, object]]] = {}

    def follow(self, grant: Grant) -> OnPath:
        """The check for one attempt. A requeue begins a new path."""
        if grant.attempt == 1:
            self._paths.pop(grant.job_id, None)
        path, positions = self._paths.setdefault(grant.job_id, []), count()

        def compare(what: str, call: Callable[[], Any] | None) -> str | None:
            arguments = self._snapshot((call.args, call.keywords)) if isinstance(call, partial) else None
            if (position := next(positions)) == len(path):
                path.append((what, arguments))
            before, its_arguments = path[position]
            if what != before:
                return (
                    f"{what} comes in a replay where {before[0].lower()}{before[1:]} came before. {_REMEDY}"
                )
            return (
                None if arguments == its_arguments else f"{what} has other arguments in a replay. {_REMEDY}"
            )

        return compare

    def _snapshot(self, value: object, depth: int = 0) -> object:
        """A copy of plain data. Any other object, such as a client, counts only by its class."""
        inner = partial(self._snapshot, depth=depth + 1)
        if isinstance(value, _VALUES):
            return repr(value)
        if depth < _MAX_DEPTH and value is not self._state:
            if isinstance(value, Mapping | BaseModel):
                return {repr(inner(key)): inner(item) for key, item in dict(value).items()}
            if isinstance(value, Set):
                return sorted(repr(inner(item)) for item in value)
            if isinstance(value, list | tuple):
                return list(map(inner, value))
            if is_dataclass(value):
                return [inner(getattr(value, field.name, None)) for field in fields(value)]
        return type(value).__name__
