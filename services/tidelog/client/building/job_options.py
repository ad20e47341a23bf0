"""The options of a job: their types in Python, and their form in commands."""

import reprlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, Literal, TypeAlias, TypedDict, get_args

from tidelog.client.building.checking import check_tags, check_time
from tidelog.client.building.debounce import Debounce, encoded_debounce
from tidelog.client.building.ids import now
from tidelog.client.invalid import InvalidCommand
from tidelog.retry import Retry
from tidelog_events.instants import MAX_SECONDS, Instant, format_instant, from_seconds, later
from tidelog_events.jsontext import Json
from tidelog_events.options import DECLARED_OPTIONS
from tidelog_events.spellings import in_seconds
from tidelog_events.states import CatchUp, DependencyMode
from tidelog_events.wire import merged_tags

TagLike: TypeAlias = str | tuple[str, str] | Mapping[str, str]
"""A label, or a key with its value: `"urgent"`, `("customer", "42")`, `{"customer": "42"}`."""

PriorityName: TypeAlias = Literal["lowest", "low", "normal", "high", "critical"]
"""The priorities 0 to 4."""
OnConflictName: TypeAlias = Literal["reject", "replace", "replace_half_done"]
KeyOption: TypeAlias = str | Literal[False] | None
"""A key of a job. None leaves it to the job's type, and False removes the key that the type declares."""
_PRIORITIES: Final = {name: number for number, name in enumerate(get_args(PriorityName))}


@dataclass(frozen=True, slots=True)
class Signal:
    """The signal that a job waits for.

    Attributes:
        key: what `Client.signal` must send, 1 to 255 characters. By default the id of the job.
        timeout: seconds until the job is dead-lettered if no signal comes. They count from the end of its
            last parent.
    """

    key: str | None = None
    timeout: float | timedelta | None = None


class _TickOptions(TypedDict, total=False):
    tags: Sequence[TagLike]
    retry: Retry | None
    priority: PriorityName | int | None
    concurrency_key: KeyOption
    expires_in: float | timedelta | None
    cancel_at_deadline: bool


class ScheduleOptions(_TickOptions, total=False):
    """The keyword arguments of `Schedule`."""

    time_zone: str | None
    catch_up: CatchUp | str
    no_overlap: bool


class _PlainOptions(_TickOptions, total=False):
    queue: str | None
    delay: float | timedelta | None
    due: datetime | None
    trace_context: str | None
    signal: Signal | None
    unique_key: KeyOption
    on_conflict: OnConflictName
    member_of: str | None
    order_key: KeyOption
    continue_on_failure: bool | None
    debounce: Debounce | Literal[False] | None
    deadline: datetime | None
    data_key: KeyOption


class CallOptions(_PlainOptions, total=False):
    """The keyword arguments of `JobContext.call`."""

    key: KeyOption
    workflow_id: str | None


class _SharedOptions(_PlainOptions, total=False):
    mode: DependencyMode | str
    batch: bool


class WorkflowJobOptions(_SharedOptions, total=False):
    """The keyword arguments of `NewJob` that `Workflow.add` takes too."""

    actor: str | None
    command_id: str | None


class FollowUpOptions(_SharedOptions, total=False):
    """The keyword arguments of `JobContext.follow_up`, besides `key` and `same_batch`."""

    parents: Sequence[str]
    workflow_id: str | None


class JobOptions(WorkflowJobOptions, FollowUpOptions, total=False):
    """The keyword arguments of `NewJob`."""

    key: KeyOption


def encoded_options(given: Mapping[str, Any]) -> dict[str, Json]:
    """The options of a job in the form of commands, except for its queue and its retry policy.

    An option that changes nothing is left out, and one that removes a declared value is None.
    """
    options: dict[str, Json] = {}
    for name, value in given.items():
        if value is None or name in _ENCODED_ELSEWHERE:
            continue
        encoded = _ENCODERS[name](value) if name in _ENCODERS else value
        if encoded is False and name in DECLARED_OPTIONS and name != "priority":  # each job has a priority
            options[name] = None
        elif name not in _DEFAULTS or encoded != _DEFAULTS[name]:
            options[name] = encoded
    if (due_time := due_instant(given.get("delay"), given.get("due"))) is not None:
        options["due_time"] = format_instant(due_time)
    return options


def with_declared(own: Mapping[str, Json], declared: Mapping[str, Json]) -> dict[str, Json]:
    """Merge the declared options into a job's own, which prevail. So does its own tag with the same key."""
    options = {**declared, **own}
    match own.get("tags"), declared.get("tags"):
        case list(first), list(second):
            options["tags"] = encoded_tags(merged_tags(check_tags(first), check_tags(second)))
    return options


def overridden(own: Mapping[str, Json]) -> tuple[str, ...]:
    """The `without` of a command whose sender lacks the job type: what it has removed, or set itself."""
    return tuple(name for name in DECLARED_OPTIONS if name in own and name != "tags")


def priority_number(priority: PriorityName | int) -> Json:
    """A priority in the form of commands. Raises `InvalidCommand` for an unknown name."""
    if not isinstance(priority, str):
        return priority
    if priority not in _PRIORITIES:
        raise InvalidCommand(
            "priority", f"priority is {priority!r}; it must be one of {', '.join(_PRIORITIES)}, or 0 to 4"
        )
    return _PRIORITIES[priority]


def encoded_signal(signal: Signal) -> Json:
    if not hasattr(signal, "key"):
        raise TypeError(f"signal is {reprlib.repr(signal)}; write Signal(key=…)")
    return {"key": signal.key, "timeout_seconds": in_seconds(signal.timeout)}


def due_instant(delay: float | timedelta | None, due: datetime | None) -> Instant | None:
    """The due time for `delay` or `due`. None if neither is given. Raises `ValueError`."""
    if delay is not None and due is not None:
        raise ValueError(f"both delay ({delay}) and due ({due}) are given; only one is possible")
    if due is not None:
        return check_time("due", due)
    if delay is None:
        return None
    seconds = in_seconds(delay)
    if not 0 <= seconds <= MAX_SECONDS:  # false for NaN too
        raise ValueError(f"delay is {seconds} s; it must be 0 to {MAX_SECONDS} s")
    return later(now(), from_seconds(seconds))


def encoded_tags(tags: Sequence[TagLike]) -> list[Json]:
    """Tags in the form of commands. Raises `InvalidCommand` if `tags` is not a list."""
    if isinstance(tags, str | Mapping):  # iterating would make a tag of each letter or key
        raise InvalidCommand("tags", f"tags is {tags!r}; it must be a list: [{tags!r}]")
    return [_encoded_tag(tag) for tag in tags]


def _encoded_tag(tag: TagLike) -> Json:
    try:
        if isinstance(tag, tuple):
            return dict([tag])
        return tag if isinstance(tag, str) else dict(tag)
    except TypeError, ValueError:
        raise InvalidCommand("tags", f'a tag is {tag!r}; it must be "label" or {{"key": "value"}}') from None


def _distinct(parents: Sequence[str]) -> list[Json]:
    if isinstance(parents, str):
        raise InvalidCommand("parents", f"parents is {parents!r}; it must be a list: [{parents!r}]")
    return list(dict.fromkeys(parents))


_ENCODERS: Final[dict[str, Callable[[Any], Json]]] = {
    "deadline": lambda deadline: format_instant(check_time("deadline", deadline)),
    "debounce": lambda debounce: debounce if debounce is False else encoded_debounce(debounce),
    "expires_in": in_seconds,
    "on_conflict": lambda name: name.title().replace("_", ""),
    "parents": lambda parents: _distinct(parents or ()),
    "priority": priority_number,
    "signal": encoded_signal,
    "tags": lambda tags: encoded_tags(tags or ()),
}
"""For the options that have another form in commands."""
_DEFAULTS: Final[dict[str, Json]] = {
    "batch": False,
    "cancel_at_deadline": False,
    "mode": DependencyMode.ON_SUCCESS,
    "on_conflict": "Reject",
    "parents": [],
    "tags": [],
}
"""The values besides None that change nothing."""
_ENCODED_ELSEWHERE: Final = frozenset({"queue", "retry", "delay", "due"})
