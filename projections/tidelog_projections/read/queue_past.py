"""Which events the timeline of a job needs, and what its queue was like before the first of them."""

from collections.abc import Collection, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from tidelog_events.fields import read_fields
from tidelog_events.identity import ALL_QUEUES, NO_SEQUENCE, JobId, Sequence
from tidelog_events.instants import Instant, parse_instant
from tidelog_events.jsontext import loads
from tidelog_events.key_controls import KEY_TARGET, KeyControls
from tidelog_events.limits import Rate
from tidelog_events.record import JobRecord
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_projections.read import archive, queries
from tidelog_projections.read.diagnostics import MAX_COUNTED, QUEUE_QUERY
from tidelog_projections.read.keys import controls_of
from tidelog_projections.tables.fold import QueueRow

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection


@dataclass(frozen=True, slots=True)
class JobExtent:
    """A job, and the span of events during which its timing depended on other jobs.

    Attributes:
        due: its first due time, if it was delayed and nothing happened to it until then.
        last: the sequence of the last event that matters. -1 if it still waits, so that all do.
    """

    job: JobRecord
    due: Instant | None
    last: Sequence


@dataclass(frozen=True, slots=True)
class QueuePast:
    """A queue at an earlier time.

    Attributes:
        settings: its pause and limits. A pause that a worker asked for is missing, unless it still lasts.
        running: the jobs that ran. It may lack those whose attempt ended within the span, or long after it.
        keys: the concurrency keys of these and other jobs, unless they are purged.
        controls: those of the job's key. They lack the same pauses as `settings`.
    """

    at: Instant
    settings: QueueRow
    running: Collection[JobId] = ()
    keys: Mapping[JobId, str | None] = field(default_factory=dict)
    controls: Collection[KeyControls] = ()


# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

SETTING_COLUMNS: Final = {
    "set_concurrency_limit": {"concurrency_limit": "limit"},
    "set_key_limit": {"key_limit": "limit"},
    "set_rate_limit": {"rate_limit": "limit", "rate_window": "window_seconds", "rate_burst": "burst"},
    "set_key_rate_limit": {
        "key_rate_limit": "limit",
        "key_rate_window": "window_seconds",
        "key_rate_burst": "burst",
    },
    "set_fairness": {"fair": "fair"},
}
"""For each command, the columns of `queues` that it sets, and their names in the `detail` of the audit."""
_TOUCHED: Final = "SELECT EXISTS (SELECT FROM tidelog.audit WHERE target = $1 AND at BETWEEN $2 AND $3)"
_CHANGED_SINCE: Final = (
    "SELECT DISTINCT action FROM tidelog.audit WHERE target = $1 AND at >= $2 AND sequence >= $3"
)
_MAY_DIFFER: Final = (  # the end of a timed pause is not audited
    "SELECT DISTINCT target FROM tidelog.audit WHERE target = ANY($1) AND (at >= $2 OR action = 'pause_key')"
)
_LAST_BEFORE: Final = (
    "SELECT action, actor, detail FROM tidelog.audit WHERE target = $1 AND at <= $2 AND sequence < $3"
    " AND action = ANY($4) AND partition = $5 ORDER BY at DESC, partition DESC, sequence DESC LIMIT 1"
)
_MAX_STOPPED: Final = 2_000
"""For each state, how many of the jobs that no longer run are checked."""
# A job that ran from $2 to $4 still runs, or has ended or become due since. Its history says whether it did.
# Without one, only its last attempt is known, which need not have lasted until a cancellation.
_CANDIDATES: Final = " UNION ALL ".join(
    "(SELECT job_id, state, at, enqueue_sequence, first_leased_at, leased_at FROM tidelog.jobs"
    f" WHERE queue = $1 AND state_ordinal = {ordinal}{'' if state is JobState.LEASED else ' AND at >= $4'}"
    f" ORDER BY at LIMIT {MAX_COUNTED if state is JobState.LEASED else _MAX_STOPPED})"
    for state, ordinal in STATE_ORDINALS.items()
    if state is not JobState.AWAITING_PARENT
)
_RUNNING: Final = f"""
SELECT job_id FROM ({_CANDIDATES}) AS j
WHERE enqueue_sequence < $3 AND leased_at IS NOT NULL AND coalesce(first_leased_at, $2) <= $2 AND coalesce(
    (
        SELECT t.state = 'Leased' FROM tidelog.job_transitions t
        WHERE t.job_id = j.job_id AND t.sequence < $3 ORDER BY t.ordinal DESC LIMIT 1
    ),
    leased_at <= $2 AND (state = 'Leased' OR state NOT IN ('Scheduled', 'Cancelled') AND at > $2)
)
"""
_KEYS: Final = "SELECT job_id, concurrency_key FROM tidelog.jobs WHERE job_id = ANY($1)"


async def job_extent(connection: Connection, job_id: JobId) -> JobExtent | None:
    """Find the span of a job's events. Without a history, the span covers all events of the job.

    Returns None if the job is neither in `jobs` nor in the archive.
    """
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        job = await queries.job(connection, job_id)
        if job is None:
            archived = await archive.newest_archived(connection, job_id)
            return None if archived is None else JobExtent(archived.record, None, archived.record.sequence)
        history = await queries.history(connection, job_id)
        due = None
        if history and history[0].type == "enqueued" and history[0].state is JobState.SCHEDULED:
            first = history[0].due_time or job.enqueued_at
            is_delayed = first > job.enqueued_at and len(history) > 1 and history[1].at >= first
            if is_delayed and not await connection.fetchval(_TOUCHED, job_id, job.enqueued_at, first):
                due = first
    if not job.state.is_terminal and job.state is not JobState.LEASED:
        return JobExtent(job, due, NO_SEQUENCE)
    # No other event affects an attempt, so the span may end where the last one begins.
    leases = [row for row in history[-2:] if row.state is JobState.LEASED]
    return JobExtent(job, due, leases[-1].sequence if leases else job.sequence)


async def queue_past(
    connection: Connection,
    job: JobRecord,
    sequence: Sequence,
    at: Instant,
    until: Instant,
    keys_of: Collection[JobId],
) -> QueuePast:
    """The queue of a job before the event with this sequence and time, and the keys of some other jobs.

    The caller has read the events up to `until`, which show the attempts that ended earlier.
    """
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        rows = await connection.fetch(_RUNNING, job.queue, at, sequence, until)
        running = [row[0] for row in rows if row[0] != job.job_id]
        keys = {row[0]: row[1] for row in await connection.fetch(_KEYS, [*running, *keys_of])}
        row = await connection.fetchrow(QUEUE_QUERY, job.queue)
        queue = QueueRow(queue=job.queue, partition=job.partition) if row is None else QueueRow(**dict(row))
        settings = await settings_before(connection, queue, sequence, at)
        if (key := job.concurrency_key) is None:
            return QueuePast(at, settings, running, keys)
        present = {
            each.queue: each for each in (await controls_of(connection, [(job.queue, key)]))[job.queue, key]
        }
        controls = []
        for name in (job.queue, ALL_QUEUES):
            now = present.get(name) or KeyControls(queue=name, concurrency_key=key, partition=job.partition)
            controls.append(await controls_before(connection, now, sequence, at))
        return QueuePast(at, settings, running, keys, controls)


async def keys_before(
    connection: Connection, queue: QueueRow, keys: Collection[str], sequence: Sequence, at: Instant
) -> list[KeyControls]:
    """The controls that some keys had in a queue before an event. Keys that never had any are left out."""
    async with connection.transaction(isolation="repeatable_read", readonly=True):
        present = await controls_of(connection, [(queue.queue, key) for key in keys])
        found = {(each.queue, each.concurrency_key): each for each in chain.from_iterable(present.values())}
        targets = {
            f"{KEY_TARGET}{name}/{key}": (name, key) for name in (queue.queue, ALL_QUEUES) for key in keys
        }
        changed = {targets[row[0]] for row in await connection.fetch(_MAY_DIFFER, list(targets), at)}
        changed.update(pair for pair, controls in found.items() if controls.paused)
        for name, key in changed:
            now = found.get((name, key)) or KeyControls(
                queue=name, concurrency_key=key, partition=queue.partition
            )
            found[name, key] = await controls_before(connection, now, sequence, at)
    return [found[pair] for pair in sorted(found)]


async def controls_before(
    connection: Connection, now: KeyControls, sequence: Sequence, at: Instant
) -> KeyControls:
    """The pause, limit, rate and weight of a key before an event. It starts from the present, `now`."""
    before, target = copy(now), f"{KEY_TARGET}{now.queue}/{now.concurrency_key}"
    if now.set_at is None or now.set_at >= at:
        detail = _detail(
            await connection.fetchrow(_LAST_BEFORE, target, at, sequence, ["set_key"], now.partition)
        )
        before.limit, before.weight = detail.get("limit"), detail.get("weight", 1)
        before.rate = detail.get("rate") and read_fields(Rate, detail["rate"])
    if now.paused_at is None or now.paused_at >= at:
        pause = await _pause_before(connection, "key", target, now.partition, sequence, at)
        before.paused_at, before.paused_by = (None, None) if pause is None else (at, pause["actor"])
    return before


async def _pause_before(
    connection: Connection, kind: str, target: str, partition: int, sequence: Sequence, at: Instant
) -> Any:
    """The entry of the audit by which a queue or a key was paused before an event. None if it was not."""
    last = await connection.fetchrow(
        _LAST_BEFORE, target, at, sequence, [f"pause_{kind}", f"resume_{kind}"], partition
    )
    until = _detail(last).get("until")
    is_paused = (
        last is not None and last["action"] == f"pause_{kind}" and (not until or parse_instant(until) > at)
    )
    return last if is_paused else None


async def settings_before(
    connection: Connection, queue: QueueRow, sequence: Sequence, at: Instant
) -> QueueRow:
    """The pause, limits and fairness of a queue before an event.

    It starts from the present, `queue`, because the audit of rebuilt tables only goes back as far as the log.
    """
    if queue.sequence < sequence:
        is_paused = queue.paused
    else:
        is_paused = queue.paused_at is not None and queue.paused_at < at
    changes: dict[str, Any] = {}
    unset = QueueRow(queue=queue.queue, partition=queue.partition)
    for (action,) in await connection.fetch(_CHANGED_SINCE, queue.queue, at, sequence):
        if columns := SETTING_COLUMNS.get(action):
            detail = _detail(
                await connection.fetchrow(_LAST_BEFORE, queue.queue, at, sequence, [action], queue.partition)
            )
            changes |= {column: detail.get(name, getattr(unset, column)) for column, name in columns.items()}
    if not is_paused:
        pause = await _pause_before(connection, "queue", queue.queue, queue.partition, sequence, at)
        changes |= {"paused": pause is not None, "paused_by": pause and pause["actor"]}
    return replace(queue, **changes)


def _detail(entry: Any) -> Any:
    """What an entry of the audit has set. Empty if there is none."""
    return {} if entry is None or entry["detail"] is None else loads(entry["detail"])
