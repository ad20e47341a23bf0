"""Shapes: JSON values without their content, for a check that has no access to the installation.

A shape has the name of its JSON type in place of each value. It has the keys that the application's code
declares. Other keys may be data, so they become `*0`, `*1` and so on.
"""

from collections.abc import Container
from typing import Any, Final, Literal

import msgspec
from pydantic_core import ErrorDetails

from tidelog_events.steps import StepKind

MAX_ITEMS: Final = 16
"""How many items of an array a shape has. They keep their positions, since the array may be a tuple."""
HIDDEN_KEY: Final = "*0"
_TYPES: Final = {str: "string", int: "integer", float: "number", bool: "boolean"}
_EXAMPLES: Final = {"string": "?", "integer": 1, "number": 1.0, "boolean": True}
_MAX_DEPTH: Final = 32


class StepShape(msgspec.Struct):
    """A recorded step. Its name is the one in the handler's source code."""

    name: str
    kind: StepKind
    value: Any


class JobShape(msgspec.Struct, omit_defaults=True):
    """Jobs with the same shape. `at` is the time of the newest one, if they come from the log."""

    source: Literal["waiting", "schedule", "log"]
    queue: str
    wire_name: str
    payload: Any
    steps: list[StepShape] = []
    is_encrypted: bool = False
    schedule_id: str | None = None
    at: str | None = None
    count: int = 1
    has_begun: bool = False
    """Whether they have recorded a step or begun a wait, so that only a durable handler can continue them."""


class UsedTemplate(msgspec.Struct):
    """A template, the `jobs` whose keys from it still matter, and how many of its keys have controls."""

    wire_name: str
    option: str
    template: str
    jobs: list[JobShape]
    controls: int


class Shapes(msgspec.Struct):
    """The file of `tidelog check --save`. `not_checked` says what it lacks.

    `unowned` counts the waiting jobs and the schedules by queue whose owner was not known, and
    `unowned_types` has their wire names.
    """

    tidelog_shapes: Literal[1]
    saved_at: str
    is_complete: bool
    not_checked: list[str]
    jobs: list[JobShape]
    unowned: dict[str, int] = {}
    unowned_types: dict[str, list[str]] = {}
    templates: list[UsedTemplate] = []


def shape_of(value: Any, names: Container[str], depth: int = 0) -> Any:
    """The shape of a JSON value, with only these keys."""
    if not isinstance(value, dict | list):
        return _TYPES.get(type(value))
    if depth == _MAX_DEPTH:
        return [] if isinstance(value, list) else {HIDDEN_KEY: None}
    if isinstance(value, list):
        return [shape_of(item, names, depth + 1) for item in value[:MAX_ITEMS]]
    shapes = {key: shape_of(item, names, depth + 1) for key, item in value.items()}
    hidden = {repr(shape): shape for key, shape in shapes.items() if key not in names}
    return {key: shapes[key] for key in sorted(shapes) if key in names} | {
        f"*{number}": hidden[text] for number, text in enumerate(sorted(hidden)[:MAX_ITEMS])
    }


def example_of(shape: Any) -> Any:
    """A value with this shape."""
    if isinstance(shape, dict):
        return {key: example_of(item) for key, item in shape.items()}
    return [example_of(item) for item in shape] if isinstance(shape, list) else _EXAMPLES.get(shape)


def holds_for_shape(error: ErrorDetails, example: Any) -> bool:
    """Whether every value with the shape of an example has this error, which is one of pydantic's own.

    An error in one choice of a union does not count. Its path has a label that the example lacks.
    """
    kind, path = error["type"], error["loc"]
    value = {} if example is None and path else example
    for part in path[:-1] if kind == "missing" else path:
        if part not in (
            range(len(value)) if isinstance(value, list) else value if isinstance(value, dict) else ()
        ):
            return False
        value = value[part]
    if kind == "missing":
        return isinstance(value, dict) and HIDDEN_KEY not in value
    if kind == "extra_forbidden":
        return not str(path[-1]).startswith("*")
    is_null_refused = value is None and kind in ("enum", "literal_error")
    return len(path) < _MAX_DEPTH and (is_null_refused or kind.endswith("_type"))
