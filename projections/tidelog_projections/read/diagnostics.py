"""A job and what may keep it from running: parents, queue, jobs ahead of it, worker."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from tidelog_events.bounds import MAX_PRIORITY
from tidelog_events.causes import HANGING_PATTERN
from tidelog_events.identity import JobId, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.record import JobRecord, is_replaced_change
from tidelog_events.specs import PRIORITY_STEP
from tidelog_events.states import REQUEUEABLE_STATES, STATE_ORDINALS, JobState
from tidelog_postgres.statements import names
from tidelog_projections.read import archive, queries
from tidelog_projections.read.access import READABLE_NOTES, READABLE_STEPS, Readable
from tidelog_projections.read.archive import ArchivedJob
from tidelog_projections.read.batches import MembersLeft, members_left
from tidelog_projections.read.bursts import covering_job
from tidelog_projections.read.calls import CallTree, call_tree
from tidelog_projections.read.job_traits import Trait, having
from tidelog_projections.read.keys import KeyLoad, key_loads
from tidelog_projections.read.order import OrderLine, order_line
from tidelog_projections.read.program import JobOperation, program
from tidelog_projections.read.queries import ControlRequest, RelatedJob
from tidelog_projections.read.unique_keys import older_job
from tidelog_projections.read.upcoming import CLAIM_STEP
from tidelog_projections.tables import workers
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.job_steps import job_steps
from tidelog_projections.tables.rows import QUEUE_COLUMNS
from tidelog_projections.tables.step_notes import step_notes
from tidelog_projections.tables.workers import WorkerRow

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

MAX_HOLDERS: Final = 16
"""The most running jobs to return for a queue."""
MAX_COUNTED: Final = 10_000
"""The most jobs ahead to count. Counting more is slow."""
_HANGING_SECONDS: Final = 3_600
"""How far back to look. A restart of the worker ends a hanging handler, but is not recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HangingHandler:
    """A job type whose handlers did not stop after their timeout, within the last hour.

    Attributes:
        attempts: how many attempts. Only the newest 1,000 of all queues are counted.
        newest: when the last of these attempts was reported.
    """

    queue: QueueName
    wire_name: str
    attempts: int
    newest: Instant


@dataclass(frozen=True, slots=True)
class Holder:
    """A running job and its worker."""

    job_id: JobId
    worker_id: WorkerId
    lease_expiry: Instant


@dataclass(frozen=True, slots=True)
class LastError:
    """Why the newest attempt in the history failed, or was returned.

    Attributes:
        type: the type of the transition, such as `returned`.
        traceback: None if it had none.
    """

    attempt: int
    at: Instant
    type: str
    error: str
    traceback: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDiagnostics:
    """A job, and what may keep it from running.

    Attributes:
        job: None if it does not exist or was purged.
        archived: if `job` is None, the newest archived job with this id. None if no archive is kept.
        parents: in the order of the enqueue.
        children: how many jobs name it as a parent.
        last_error: None if no attempt failed, or no history is kept.
        pause: who paused the job, and when. None if it is not paused.
        cancel_requests: the requests to the worker that runs it, oldest first.
        leased_at: when the current attempt began. None if the job is not running.
        worker: the worker that runs it.
        queue: None if Postgres does not have the queue.
        leased: how many jobs of the queue are running.
        key: its concurrency key, unless it has none or has ended.
        holders: the running jobs whose leases expire first, at most `MAX_HOLDERS`.
        members: for a batch that waits, the members that have not ended.
        line: the jobs with its order key. None if it has none, or is resolved.
        replaced: an older job with its unique key that holds it back, if it is scheduled.
        covering: the job that covers it, or one of its parents, by the id of that replaced change.
        is_superseded: whether it has failed, and is an older change of a debounce.
        ahead: due jobs of the queue that come before it in claim order, at most `MAX_COUNTED`.
        hanging: the hanging handlers of the queue, if the job is scheduled.
        operations: its steps, waits, calls and races, unless it has succeeded. Nothing is decrypted.
        may_lack_steps: steps were not asked for, or grants or row security may hide records or notes. Then
            nothing follows from what `operations` lacks, such as a step or its `is_undone`.
    """

    job: JobRecord | None
    archived: ArchivedJob | None = None
    parents: tuple[RelatedJob, ...] = ()
    children: int = 0
    last_error: LastError | None = None
    pause: ControlRequest | None = None
    cancel_requests: tuple[ControlRequest, ...] = ()
    leased_at: Instant | None = None
    worker: WorkerRow | None = None
    queue: QueueRow | None = None
    leased: int = 0
    key: KeyLoad | None = None
    holders: tuple[Holder, ...] = ()
    members: MembersLeft | None = None
    line: OrderLine | None = None
    replaced: JobId | None = None
    covering: Mapping[JobId, RelatedJob] = field(default_factory=dict)
    is_superseded: bool = False
    ahead: int = 0
    hanging: tuple[HangingHandler, ...] = ()
    operations: tuple[JobOperation, ...] = ()
    may_lack_steps: bool = False
    calls: CallTree = CallTree()  # noqa: RUF009  it is a tuple


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# Must have exactly the condition of the partial index `job_transitions_hanging`.
HANGING_QUERY: Final = f"""
SELECT j.queue, j.wire_name, count(*) AS attempts, max(t.at) AS newest FROM (
    SELECT job_id, at FROM tidelog.job_transitions
    WHERE error LIKE '{HANGING_PATTERN}' AND at > $1
    ORDER BY at DESC LIMIT 1000
) AS t JOIN tidelog.jobs j USING (job_id)
GROUP BY j.queue, j.wire_name ORDER BY j.queue, j.wire_name
"""
_LAST_ERROR: Final = (
    "SELECT attempt, at, type, coalesce(error, terminal_cause, 'the lease expired') AS error,"
    " nullif(failure_detail, error) AS traceback"
    " FROM tidelog.job_transitions WHERE job_id = $1 AND (error IS NOT NULL OR type IN"
    " ('lease_expired', 'quarantined')) ORDER BY ordinal DESC LIMIT 1"
)
QUEUE_QUERY: Final = f"SELECT {names(QUEUE_COLUMNS)} FROM tidelog.queues WHERE queue = $1"
_SCALARS: Final = f"""
SELECT now(), (SELECT count(*) FROM tidelog.job_dependencies WHERE parent_id = $1),
    (SELECT leased_at FROM tidelog.jobs WHERE job_id = $1),
    (SELECT count FROM tidelog.queue_depths WHERE queue = $2 AND state = '{JobState.LEASED.value}'),
    {READABLE_STEPS}, {READABLE_NOTES}
"""
_HOLDERS: Final = (
    "SELECT job_id, lease_owner AS worker_id, lease_expiry FROM tidelog.jobs"
    f" WHERE state_ordinal = {STATE_ORDINALS[JobState.LEASED]} AND queue = $1"
    f" ORDER BY lease_expiry, job_id LIMIT {MAX_HOLDERS}"
)
# $2 is the job's due time, minus `PRIORITY_STEP` for each level of its priority.
_AHEAD_BY_PRIORITY: Final = " UNION ALL ".join(
    f"(SELECT FROM tidelog.jobs WHERE state_ordinal = {STATE_ORDINALS[JobState.SCHEDULED]} AND queue = $1"
    f" AND priority = {priority} AND due_time <= now() AND NOT paused"
    f" AND (due_time, enqueue_sequence) < ($2::timestamptz + {priority} * {CLAIM_STEP}, $3)"
    f" LIMIT {MAX_COUNTED})"
    for priority in range(MAX_PRIORITY + 1)
)
_AHEAD: Final = (
    f"SELECT count(*) FROM (SELECT FROM ({_AHEAD_BY_PRIORITY}) AS by_priority LIMIT {MAX_COUNTED}) AS earlier"
)


async def hanging_handlers(connection: Connection, now: Instant) -> tuple[HangingHandler, ...]:
    """Job types whose handlers did not stop within the last hour. Empty if no history is kept."""
    since = Instant(now - _HANGING_SECONDS * SECOND)
    return tuple(HangingHandler(**dict(row)) for row in await connection.fetch(HANGING_QUERY, since))


async def last_error(connection: Connection, job_id: JobId) -> LastError | None:
    """Why the newest attempt failed. None if none did, or no history is kept."""
    row = await connection.fetchrow(_LAST_ERROR, job_id)
    return None if row is None else LastError(**dict(row))


async def diagnose(connection: Connection, job_id: JobId, *, with_steps: bool = True) -> JobDiagnostics:
    """Read everything in one snapshot. `operations` and `calls` need `with_steps`."""
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        job = await queries.job(connection, job_id)
        if job is None:
            return JobDiagnostics(job=None, archived=await archive.newest_archived(connection, job_id))
        return await _diagnose_existing(connection, job, with_steps=with_steps)


async def _covering_jobs(
    connection: Connection, job: JobRecord, parents: tuple[RelatedJob, ...]
) -> dict[JobId, RelatedJob]:
    cancelled = [each.job_id for each in parents if each.state is JobState.CANCELLED]
    covering = {}
    for job_id in [job.job_id] if is_replaced_change(job) else cancelled:
        run_id = await covering_job(connection, job_id)
        if run_id is not None and (run := await queries.job(connection, run_id)) is not None:
            covering[job_id] = RelatedJob(run_id, run.state)
    return covering


async def _diagnose_existing(connection: Connection, job: JobRecord, *, with_steps: bool) -> JobDiagnostics:
    # The record comes from Postgres, so its strings are storable.
    queue = await connection.fetchrow(QUEUE_QUERY, job.queue)
    [scalars] = await connection.fetch(_SCALARS, job.job_id, job.queue)
    now, children, leased_at, leased, readable_steps, readable_notes = scalars
    owner = job.lease_owner
    operations = []
    if with_steps and readable_steps and job.state is not JobState.SUCCEEDED:
        notes = await step_notes(connection, job.job_id) if readable_notes else []
        operations = program(job, await job_steps(connection, job.job_id), notes, now)
    older = await older_job(connection, job) if job.state is JobState.SCHEDULED else None
    is_superseded = False
    if job.state in REQUEUEABLE_STATES and job.unique_key is not None:
        is_superseded = bool(await having(connection, Trait.SUPERSEDED, [job.job_id]))
    ahead = 0
    hanging: tuple[HangingHandler, ...] = ()
    if job.state is JobState.SCHEDULED:
        order = Instant(job.due_time - job.priority * PRIORITY_STEP)
        ahead = await connection.fetchval(_AHEAD, job.queue, order, job.enqueue_sequence)
        found = await hanging_handlers(connection, now)
        hanging = tuple(handler for handler in found if handler.queue == job.queue)
    has_key = job.concurrency_key is not None and not job.state.is_terminal
    keys = await key_loads(connection, [job.job_id]) if has_key else {}
    parents = tuple(await queries.parents(connection, job.job_id))
    return JobDiagnostics(
        job=job,
        parents=parents,
        covering=await _covering_jobs(connection, job, parents),
        children=children,
        last_error=await last_error(connection, job.job_id),
        pause=await queries.pause(connection, job.job_id) if job.paused else None,
        cancel_requests=tuple(await queries.cancel_requests(connection, job.job_id))
        if job.cancel_requested
        else (),
        leased_at=None if owner is None else leased_at,
        worker=None if owner is None else await workers.worker(connection, owner),
        queue=None if queue is None else QueueRow(**dict(queue)),
        leased=leased or 0,
        key=keys.get(job.job_id),
        holders=tuple(Holder(**dict(row)) for row in await connection.fetch(_HOLDERS, job.queue)),
        members=None
        if job.batch is None or job.state is not JobState.AWAITING_PARENT
        else await members_left(connection, job),
        line=await order_line(connection, job),
        calls=await call_tree(connection, job) if with_steps else CallTree(),
        replaced=older.job_id if older is not None and older.terminal_at is None else None,
        is_superseded=is_superseded,
        ahead=ahead,
        hanging=hanging,
        operations=tuple(operations),
        may_lack_steps=not (with_steps and readable_steps == readable_notes == Readable.ALL),
    )
