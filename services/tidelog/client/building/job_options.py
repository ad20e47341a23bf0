"""The options of a job: their types in Python, and their form in commands."""

import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal, TypeAlias, TypedDict, get_args

from tidelog.client.building.checking import check_tags, check_time
from tidelog.client.building.debounce import Debounce
from tidelog.client.building.enqueue_hooks import merged_tags
from tidelog.client.building.ids import now
from tidelog.client.invalid import InvalidCommand
from tidelog.retry import Retry
from tidelog_events.instants import MAX_SECONDS, Instant, from_seconds, later
from tidelog_events.jsontext import Json
from tidelog_events.spellings import in_seconds
from tidelog_events.states import DependencyMode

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


class _PlainOptions(TypedDict, total=False):
    queue: str | None
    delay: float | timedelta | None
    due: datetime | None
    tags: Sequence[TagLike]
    retry: Retry | None
    trace_context: str | None
    priority: PriorityName | int | None
    signal: Signal | None
    concurrency_key: KeyOption
    unique_key: KeyOption
    on_conflict: OnConflictName
    member_of: str | None
    order_key: KeyOption
    continue_on_failure: bool | None
    debounce: Debounce | Literal[False] | None
    expires_in: float | timedelta | None
    deadline: datetime | None
    cancel_at_deadline: bool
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


def with_declared(own: Mapping[str, Json], declared: Mapping[str, Json]) -> dict[str, Json]:
    """Merge the declared options into a job's own, which prevail. So does its own tag with the same key."""
    options = {**declared, **own}
    match own.get("tags"), declared.get("tags"):
        case list(first), list(second):
            options["tags"] = encoded_tags(merged_tags(check_tags(first), check_tags(second)))
    return options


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
