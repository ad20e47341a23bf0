"""Groups of failures: jobs of one type that failed for the same reason (docs/postgres.md)."""

import re
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog_events.causes import LEASE_EXPIRED, is_call_failure, is_lease_expiry, lease_expired
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import Instant
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_events.transitions import (
    Cancelled,
    DeadLettered,
    JobEvent,
    LeaseExpired,
    Quarantined,
    Requeued,
    RetryScheduled,
    Returned,
    Succeeded,
)
from tidelog_postgres.lookups import joined
from tidelog_postgres.statements import Row, names, storable, unnest
from tidelog_projections.tables.statistics import OTHER, NameLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tidelog_postgres.connection import Connection

_MAX_CHARS: Final = 200
_EXCEPTION: Final = re.compile(r"[A-Za-z_][\w.]*(?=: |$)")
_VARIABLE_PARTS: Final = re.compile(
    r"""(?<!\w)(?:'[^']*'|"[^"]*"|`[^`]*`)(?!\w)"""  # quoted; not the apostrophe of "can't"
    # Numbers, ids and addresses. It matches only from the start of a word, or long words would take long.
    r"|(?<![^\s,;()\[\]{}])[^\s,;()\[\]{}]*[\d@][^\s,;()\[\]{}]*"
)
_CALLS: Final = re.compile(r"^.* is DeadLettered: (?=tidelog\.CallFailed: )")
"""The calls that only pass on the failure of a deeper call."""
_CHILD: Final = re.compile(r"(?<=The child )\S+(?= of the call )")
_ELLIPSES: Final = re.compile(r"…(?:[\s,;]*…)+")

STEP_GROUP: Final = "step-"
"""The prefix of the groups of failing steps, which are in `step_notes`."""


def error_key(error: str) -> str:
    """What similar errors share: exception and message, without numbers, ids and quoted parts."""
    if is_lease_expiry(error):
        return LEASE_EXPIRED
    if is_call_failure(error):  # its cause counts, whichever child had it
        error = _CHILD.sub("…", _CALLS.sub("", error))
    exception = _EXCEPTION.match(error)
    start = 0 if exception is None else exception.end()
    message = _VARIABLE_PARTS.sub("…", error[start:])
    return (error[:start] + _ELLIPSES.sub("…", message))[:_MAX_CHARS]


def group_of(wire_name: str, key: str) -> str:
    """The name of the group of a job type and an `error_key`."""
    return blake2b(f"{wire_name}\n{key}".encode(errors="replace"), digest_size=8).hexdigest()


class JobFailure(NamedTuple):
    """Why the last attempt of a job failed: `failure_group` and `last_error` of its row."""

    group: str
    error: str


_ERRORS: Final[dict[type[JobEvent], Callable[[Any], str]]] = {
    RetryScheduled: lambda event: event.error,
    DeadLettered: lambda event: event.error,
    Quarantined: lambda event: event.terminal_cause,
    LeaseExpired: lambda event: event.terminal_cause or lease_expired(event.attempt),
}
_FORGET_FAILURE: Final = frozenset({Succeeded, Cancelled, Requeued})
_COUNTS: Final = ("retrying", "dead_lettered", "quarantined")
_COUNT_OF_STATE: Final = {
    JobState.SCHEDULED: "retrying",
    JobState.AWAITING_PARENT: "retrying",
    JobState.LEASED: "retrying",
    JobState.DEAD_LETTERED: "dead_lettered",
    JobState.QUARANTINED: "quarantined",
}


@dataclass(slots=True)
class _Group:
    """What to add to a group. Without a new failure, only the counts change."""

    wire_name: str | None = None
    key: str | None = None
    first_at: Instant | None = None
    last_at: Instant | None = None
    last_ended_at: Instant | None = None
    counts: Counter[str] = field(default_factory=Counter)


class FailureChanges:
    """What consecutive events of one partition add to `failure_groups`.

    Args:
        names: limits the number of groups.
    """

    def __init__(self, names: NameLimit) -> None:
        self._names = names
        self._groups: dict[tuple[str, QueueName], _Group] = {}

    def record(self, event: JobEvent, before: JobFailure | None) -> JobFailure | None:
        """Note a failed attempt. `before` and the result are why the job's last attempt failed, if it did."""
        error_of = _ERRORS.get(type(event))
        if error_of is None:
            is_wait = type(event) is Returned and event.wait is not None  # the job no longer retries
            return None if is_wait or type(event) in _FORGET_FAILURE else before
        error = error_of(event)
        return self.add(event.queue, event.wire_name, error, event.at, has_ended=event.state.is_terminal)

    def add(
        self, queue: QueueName, wire_name: str, error: str, at: Instant, *, has_ended: bool
    ) -> JobFailure:
        """Note a failed attempt, and whether the job has ended with it."""
        error = storable(error.strip().partition("\n")[0][: 4 * _MAX_CHARS].rstrip())
        wire_name, key = storable(wire_name), error_key(error)
        if not self._names.keeps("failure_groups", queue, f"{wire_name}\n{key}", at):
            wire_name, key = OTHER, "…"
        name = group_of(wire_name, key)
        group = self._groups.setdefault((name, queue), _Group())
        group.wire_name, group.key = wire_name, key
        group.first_at = at if group.first_at is None else min(at, group.first_at)
        group.last_at = at if group.last_at is None else max(at, group.last_at)
        if has_ended:
            group.last_ended_at = max(at, group.last_ended_at or at)
        return JobFailure(name, error[:_MAX_CHARS])

    def count(self, failure: JobFailure | None, queue: QueueName, state: JobState, number: int) -> None:
        """Add jobs with this failure in a state, or remove them if the number is negative."""
        name = _COUNT_OF_STATE.get(state)
        if failure is not None and name is not None:
            self._groups.setdefault((failure.group, queue), _Group()).counts[name] += number

    def rows(self) -> Iterator[Row]:
        """A row for each group, for `PUT_FAILURES`."""
        for key, group in self._groups.items():
            counts = (group.counts[name] for name in _COUNTS)
            times = group.first_at, group.last_at, group.last_ended_at
            yield *key, group.wire_name, group.key, *times, *counts


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters


_COLUMNS: Final = (
    ("failure_group", "text"),
    ("queue", "text"),
    ("wire_name", "text"),
    ("error", "text"),
    ("first_at", "timestamptz"),
    ("last_at", "timestamptz"),
    ("last_ended_at", "timestamptz"),
    *((name, "bigint") for name in _COUNTS),
)
_KEY: Final = f"{joined('g.failure_group', 'new.failure_group')} AND g.queue = new.queue"

# The lock on the partition's position prevents concurrent inserts of the same row: a queue has one partition.
PUT_FAILURES: Final = f"""
WITH new AS (SELECT * FROM {unnest(_COLUMNS)}),
known AS (
    UPDATE failure_groups g SET
        first_at = least(g.first_at, new.first_at),
        last_at = greatest(g.last_at, new.last_at),
        last_ended_at = greatest(g.last_ended_at, new.last_ended_at),
        {", ".join(f"{name} = g.{name} + new.{name}" for name in _COUNTS)}
    FROM new WHERE {_KEY} RETURNING g.failure_group, g.queue
)
INSERT INTO failure_groups ({names(_COLUMNS)}) SELECT new.* FROM new
WHERE new.error IS NOT NULL AND NOT EXISTS (SELECT FROM known g WHERE {_KEY})
"""
"""Adds the rows of `FailureChanges`, in the schema of the search path."""


class FailureState(StrEnum):
    """What happens to the jobs of a group."""

    DEAD_LETTERED = "dead_lettered"
    QUARANTINED = "quarantined"
    RETRYING = "retrying"


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroup:
    """Jobs of one type that failed for the same reason, in all queues or one.

    Attributes:
        failure_group: for `JobFilter`.
        error: exception and message, without numbers, ids and quoted parts.
        first_at: when the first attempt failed for this reason.
        last_at: when the last job was dead-lettered or quarantined. In the list of `retrying` jobs: when the
            last attempt failed.
        queues: the queues that have such jobs now.
        retrying: how many jobs get another attempt.
        sample_job_id, sample_error: the job whose state changed last. Its history has the stack trace. None
            if the group has too many newer jobs in other queues.
    """

    failure_group: str
    wire_name: str
    error: str
    first_at: Instant
    last_at: Instant
    queues: list[QueueName]
    retrying: int
    dead_lettered: int
    quarantined: int
    sample_job_id: JobId | None
    sample_error: str | None


_ORDINALS: Final = {
    name: sorted(STATE_ORDINALS[state] for state, count in _COUNT_OF_STATE.items() if count == name)
    for name in _COUNTS
}


_MAX_SAMPLES: Final = 100
"""How many of a group's newest jobs to search for one of a queue."""


def _groups_query(state: FailureState, *, by_count: bool) -> str:
    order = f"{f'{state} DESC, ' if by_count else ''}last_at DESC, failure_group"
    last_at = "max(last_at)"
    if state is not FailureState.RETRYING:
        # During an upgrade, older projectors write no `last_ended_at`.
        last_at = f"coalesce(max(last_ended_at), {last_at})"
    samples = " UNION ALL ".join(
        "(SELECT * FROM (SELECT j.job_id, j.queue, j.last_error, j.at FROM tidelog.jobs j"
        f" WHERE j.failure_group = g.failure_group AND j.state_ordinal = {ordinal}"
        f" ORDER BY j.at DESC, j.job_id DESC LIMIT {_MAX_SAMPLES}) AS newest"
        " WHERE $2::text IS NULL OR queue = $2 ORDER BY at DESC, job_id DESC LIMIT 1)"
        for ordinal in _ORDINALS[state.value]
    )
    return f"""
SELECT g.*, sample.job_id AS sample_job_id, sample.last_error AS sample_error FROM (
    SELECT failure_group, min(wire_name) AS wire_name, min(error) AS error, min(first_at) AS first_at,
        {last_at} AS last_at, array_agg(queue ORDER BY queue) FILTER (WHERE {state} > 0) AS queues,
        {", ".join(f"sum({name})::bigint AS {name}" for name in _COUNTS)}
    FROM tidelog.failure_groups WHERE $2::text IS NULL OR queue = $2
    GROUP BY failure_group HAVING bool_or({state} > 0)
    ORDER BY {order} LIMIT $1
) AS g LEFT JOIN LATERAL (SELECT * FROM ({samples}) AS newest ORDER BY at DESC LIMIT 1) AS sample ON true
ORDER BY {order}
"""


async def groups(
    connection: Connection,
    state: FailureState,
    *,
    queue: QueueName | None = None,
    limit: int = 50,
    by_count: bool = False,
) -> list[FailureGroup]:
    """The groups that have jobs in a state, the newest `last_at` first, or those with most such jobs."""
    rows = await connection.fetch(_groups_query(state, by_count=by_count), limit, storable(queue))
    return [FailureGroup(**dict(row)) for row in rows]


async def count_retrying(connection: Connection) -> int:
    """How many jobs have failed and get another attempt."""
    found: int | None = await connection.fetchval("SELECT sum(retrying)::bigint FROM tidelog.failure_groups")
    return found or 0


class LastFailure(NamedTuple):
    """When an attempt failed, and why."""

    at: Instant
    wire_name: str
    error: str


async def last(connection: Connection) -> LastFailure | None:
    """The last attempt that failed, whatever became of the job. None if there was none in two weeks."""
    row = await connection.fetchrow(
        "SELECT last_at, wire_name, error FROM tidelog.failure_groups ORDER BY last_at DESC LIMIT 1"
    )
    return None if row is None else LastFailure(*row)


class FailureReason(NamedTuple):
    """Why jobs fail, and the group of those jobs."""

    failure_group: str
    error: str


async def frequent_reasons(connection: Connection, since: Instant) -> dict[str, FailureReason]:
    """By job type, the reason with the most jobs. A job that is requeued or succeeds has none.

    Reasons that have occurred since that time come first, so that an old outage is not blamed.
    """
    rows = await connection.fetch(
        "SELECT DISTINCT ON (wire_name) wire_name, failure_group, error FROM tidelog.failure_groups"
        " WHERE retrying + dead_lettered + quarantined > 0 GROUP BY wire_name, failure_group, error"
        " ORDER BY wire_name, max(last_at) >= $1 DESC, sum(retrying + dead_lettered + quarantined) DESC,"
        " max(last_at) DESC",
        since,
    )
    return {wire_name: FailureReason(*others) for wire_name, *others in rows}


async def reason(connection: Connection, failure_group: str, queue: str | None = None) -> str | None:
    """What the errors of a group have in common. None if there is no such group, in the queue or in any."""
    is_of_steps = failure_group.startswith(STEP_GROUP)
    groups = "(SELECT *, split_part(job_id, '/', 1) AS queue FROM tidelog.step_notes WHERE error <> '')"
    found: str | None = await connection.fetchval(
        f"SELECT error FROM {groups if is_of_steps else 'tidelog.failure_groups'} AS g"
        " WHERE failure_group = $1 AND ($2::text IS NULL OR queue = $2) LIMIT 1",
        storable(failure_group),
        storable(queue),
    )
    return error_key(found) if found and is_of_steps else found
