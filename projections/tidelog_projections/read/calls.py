"""Queries about calls: a job's awaited or failed children, its callers, and cycles among these jobs."""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.calls import Child
from tidelog_events.causes import is_call_failure
from tidelog_events.identity import JobId
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.steps import FAILURE_NAME, StepKind, TryName, is_failure_record
from tidelog_events.undos import Undos
from tidelog_events.wire import decode
from tidelog_projections.read import queries
from tidelog_projections.read.access import READABLE_STEPS
from tidelog_projections.read.order import order_line
from tidelog_projections.tables.job_steps import job_steps

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_MAX_SEARCHED: Final = 100
"""The most jobs to visit in the search for a cycle."""
_STEPS: Final = (
    "SELECT name, kind, child, handler_version FROM tidelog.job_steps WHERE job_id = $1 ORDER BY position"
)
_STATES: Final = "SELECT job_id, state FROM tidelog.jobs WHERE job_id = ANY($1::text[])"


class CallLink(NamedTuple):
    """The name of a call, and the job at its other end. `state` is None if that job does not exist."""

    name: str
    job_id: JobId
    state: JobState | None


class CallTree(NamedTuple):
    """The place of a job among callers and children.

    Attributes:
        children: the children that the job waits for, or its failed children if a `CallFailed` has
            dead-lettered it.
        topmost: the highest caller that is dead-lettered because of this job. Its requeue repairs the tree.
        holder: if the job waits for itself, a job in that cycle whose order key blocks the next one.
    """

    children: tuple[CallLink, ...] = ()
    caller: CallLink | None = None
    topmost: JobId | None = None
    holder: JobId | None = None


async def call_tree(connection: Connection, job: JobRecord) -> CallTree:
    """The calls around a job, from the snapshot that has its record."""
    children, above = await _children(connection, job), await _caller(connection, job)
    caller = (
        CallLink(job.caller.name, job.caller.job_id, above.state if above else None) if job.caller else None
    )
    topmost, below = None, job
    while above is not None and above.state is JobState.DEAD_LETTERED and job.state is not JobState.SUCCEEDED:
        if all(each.job_id != below.job_id for each in await _children(connection, above)):
            break
        topmost, below, above = above.job_id, above, await _caller(connection, above)
    may_be_stuck = (children or caller) and not job.state.is_terminal
    return CallTree(children, caller, topmost, await _holder(connection, job) if may_be_stuck else None)


async def _caller(connection: Connection, job: JobRecord) -> JobRecord | None:
    found = job.caller and await queries.job(connection, job.caller.job_id)
    return found if found and job.caller and found.enqueue_sequence == job.caller.sequence else None


async def _children(connection: Connection, job: JobRecord) -> tuple[CallLink, ...]:
    """The children that a job waits for, or whose failure has dead-lettered it.

    No value is decoded, since it may be encrypted.
    """
    awaited = {wait.name for wait in job.wait.named} if job.wait else set()
    if awaited:
        ids = await _awaited_children(connection, job.job_id, awaited)
    elif job.state is JobState.DEAD_LETTERED and is_call_failure(job.terminal_cause):
        ids = await _failed_children(connection, job.job_id)
    else:
        return ()
    states = {job_id: JobState(state) for job_id, state in await connection.fetch(_STATES, [*ids.values()])}
    return tuple(CallLink(name, job_id, states.get(job_id)) for name, job_id in ids.items())


async def _awaited_children(connection: Connection, caller: JobId, awaited: set[str]) -> dict[str, JobId]:
    """The children of the open calls with these names."""
    calls = await _read_calls(connection, caller)
    return {
        name: decode(Child, child).job_id
        for name, (kind, child) in calls.newest.items()
        if kind == StepKind.CALL and name in awaited
    }


async def _failed_children(connection: Connection, caller: JobId) -> dict[str, JobId]:
    """The children whose failure a dead letter has not caught, by the names of their calls."""
    calls = await _read_calls(connection, caller)
    ids = {
        name: decode(Child, child).job_id
        for name, (kind, child) in calls.newest.items()
        if kind == StepKind.CALL_FAILED and not calls.is_caught.get(name)
    }
    if ids and await connection.fetchval(READABLE_STEPS):
        undos = Undos.of(await job_steps(connection, caller))
        if undos.cancellation:  # only an undo can have dead-lettered a job that undoes
            return {name: job_id for name, job_id in ids.items() if undos.is_call(name)}
    return ids


class _RecordedCalls(NamedTuple):
    """What the records of a job say about its calls, by the name of each call.

    Attributes:
        newest: the kind of its newest record, and the encoded `Child` in that record.
        is_caught: whether a handler with a `JobContext` has caught its newest failure.
    """

    newest: dict[str, tuple[str, bytes]]
    is_caught: dict[str, bool]


async def _read_calls(connection: Connection, caller: JobId) -> _RecordedCalls:
    calls = _RecordedCalls({}, {})
    for name, kind, child, version in await connection.fetch(_STEPS, caller):
        if child is not None:
            call_name = name if kind == StepKind.OUTPUT else name.partition(":")[2]
            calls.newest[call_name] = kind, child
        elif version is not None:  # a durable handler records each failure, caught or not
            continue
        elif is_failure_record(name, kind) and (failure := FAILURE_NAME.fullmatch(name)):
            calls.is_caught[failure["step"]] = failure["verb"] == TryName.FAILED
    return calls


async def _holder(connection: Connection, start: JobRecord) -> JobId | None:
    """If a job waits for itself, find a job in that cycle whose order key blocks another job.

    The search is depth first. Otherwise 500 children that wait for the same job would use up `_MAX_SEARCHED`.
    """
    ahead: list[tuple[JobId, JobId | None]] = [(start.job_id, None)]
    seen: set[JobId] = set()
    while ahead and len(seen) < _MAX_SEARCHED:
        job_id, holder = ahead.pop()
        if job_id == start.job_id and holder is not None:
            return holder
        if job_id in seen or (job := await queries.job(connection, job_id)) is None or job.state.is_terminal:
            continue
        seen.add(job_id)
        ahead += [(each.job_id, holder) for each in await _children(connection, job)]
        if (line := await order_line(connection, job)) is not None and line.ahead:
            ahead.append((line.first_id, line.first_id))
    return None
