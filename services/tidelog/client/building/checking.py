"""Builds commands. They are checked before they are sent, by the same code as in the engine."""

import re
import time
from datetime import datetime
from functools import lru_cache
from typing import Final, TypeVar

from tidelog.client.invalid import InvalidCommand, shown
from tidelog.values.envelope import is_data_key
from tidelog_events.bounds import MAX_DATA_KEY_CHARS
from tidelog_events.commands import Command, Enqueue, ResumeQueue
from tidelog_events.identity import (
    DEFAULT_QUEUE,
    JOB_ID_PATTERN,
    KNOWN_JOB_ID_PATTERN,
    InvalidName,
    JobId,
    QueueName,
    ScheduleId,
    queue_name,
)
from tidelog_events.instants import Instant, NotAnInstant, from_datetime
from tidelog_events.jsontext import Json
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.spellings import rate_fields
from tidelog_events.wire import Tags

_SCHEDULE_ID: Final = re.compile(JOB_ID_PATTERN, re.ASCII)
_KNOWN_JOB_ID: Final = re.compile(KNOWN_JOB_ID_PATTERN, re.ASCII)

CommandT = TypeVar("CommandT", bound=Command)


def check_command(cls: type[CommandT], **fields: Json) -> CommandT:
    """Build a command. Raises `InvalidCommand` with the field that is wrong."""
    command = parse_command({"type": cls.TYPE, **fields})
    if isinstance(command, Invalid):
        raise InvalidCommand(command.field, command.message)
    if not isinstance(command, cls):
        raise TypeError(f"a command of type {command.TYPE!r} is not a {cls.__name__}")
    return command


def check_rate(name: str, text: object) -> dict[str, Json]:
    """The fields of a rate such as `100/min`, which the argument `name` has. Raises `InvalidCommand`."""
    try:
        return rate_fields(text)
    except ValueError as error:
        raise InvalidCommand(name, f"{name} {error}") from None


def check_job_id(text: str) -> JobId:
    """Check the form of a job id. Raises `InvalidCommand`."""
    if _KNOWN_JOB_ID.fullmatch(text) is None:
        raise InvalidCommand("job_id", f"job_id {shown(text)} must have the form <queue>/<key>")
    return JobId(text)


def check_schedule_id(text: str) -> ScheduleId:
    """Check the form of a schedule id. Raises `InvalidCommand`."""
    if _SCHEDULE_ID.fullmatch(text) is None:
        raise InvalidCommand("schedule_id", f"schedule_id {shown(text)} must have the form <queue>/<name>")
    return ScheduleId(text)


def check_actor(actor: str | None) -> str | None:
    """Raises `InvalidCommand` unless a command could have this actor."""
    return check_command(ResumeQueue, queue=DEFAULT_QUEUE, actor=actor).actor


def check_tags(tags: list[Json]) -> Tags:
    """Raises `InvalidCommand` unless a job could have these tags."""
    return check_command(Enqueue, wire_name="any", tags=tags).tags


def check_data_key(name: str) -> str:
    """Check the name of a data key. Raises `InvalidCommand`."""
    if not is_data_key(name):
        raise InvalidCommand(
            "data_key", f"data_key must be a string of 1 to {MAX_DATA_KEY_CHARS} printable characters"
        )
    return name


def deadline_after(timeout: float | None) -> float:
    """When a timeout ends, on the monotonic clock. Raises `TypeError` for None."""
    if timeout is None:
        raise TypeError("timeout is None, but every wait has a limit. Pass seconds, such as timeout=3600")
    return time.monotonic() + timeout


def check_time(option: str, moment: object) -> Instant:
    """Check a time, which needs a time zone. Raises `TypeError` or `ValueError`."""
    if not isinstance(moment, datetime):
        hint = ". Call its to_datetime()" if isinstance(moment, Instant) else ""
        raise TypeError(f"{option} is {moment!r}; it must be a datetime with a time zone{hint}")
    try:
        return from_datetime(moment)
    except NotAnInstant as error:
        raise ValueError(f"{option}: {error}") from None


@lru_cache(maxsize=1_024)
def check_queue(text: str) -> QueueName:
    """Check the name of a queue. Raises `InvalidCommand`."""
    try:
        return queue_name(text)
    except InvalidName as error:
        raise InvalidCommand("queue", f"queue {error}") from None
