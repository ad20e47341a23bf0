"""What the cancel of a list must know beyond its pages.

| query | result |
|---|---|
| `among` | those of some jobs that match a filter |
| `waiters` | the jobs that the end of some jobs could start |
| `children` | the jobs that some jobs wait for in calls |
| `earlier_states` | the states of jobs at a snapshot |

The order of a cancel depends on `waiters`, so a role without its grants is refused. If a role may not read
steps or history, the last two queries find nothing, and the cancel reports the jobs that it cannot follow.
"""

from typing import TYPE_CHECKING, Final

from asyncpg import InsufficientPrivilegeError

from tidelog_events.identity import JobId, Sequence
from tidelog_events.states import JobState
from tidelog_postgres.errors import ProjectionRefused
from tidelog_projections.read.access import READABLE_AUDIT, Readable
from tidelog_projections.read.jobs import (
    SUMMARY_COLUMNS,
    SUMMARY_TAGS,
    JobFilter,
    JobSummary,
    plan_scan,
    possible_states,
    read_summary,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# `OFFSET 0` makes Postgres look up each job by its key, whatever the statistics say.
_WAITERS: Final = """
WITH RECURSIVE edge (job_id, waiter) AS (
    SELECT NULL::text COLLATE "C", unnest($1::text[]) COLLATE "C"
    UNION
    SELECT e.waiter, w.job_id FROM edge e,
    LATERAL (
        SELECT job_id, queue, state, member_of, caller, order_key, order_position
        FROM tidelog.jobs WHERE job_id = e.waiter OFFSET 0
    ) j,
    LATERAL (
        SELECT j.caller ->> 'job_id' COLLATE "C" AS job_id, true AS is_caller
        UNION ALL SELECT j.member_of, false WHERE NOT $2
        UNION ALL SELECT job_id, false FROM tidelog.job_dependencies WHERE parent_id = j.job_id AND NOT $2
        UNION ALL SELECT job_id, false FROM tidelog.jobs
        WHERE queue = j.queue AND order_key = j.order_key AND order_position > j.order_position
            AND j.state <> 'AwaitingParent' AND NOT $2
        OFFSET 0
    ) w
    WHERE (
        SELECT state = 'AwaitingParent' OR w.is_caller AND terminal_at IS NULL
        FROM tidelog.jobs WHERE job_id = w.job_id
    )
)
SELECT job_id, array_agg(waiter) FROM edge WHERE job_id IS NOT NULL GROUP BY job_id
"""
_CHILDREN: Final = """
WITH RECURSIVE tree (job_id, is_child) AS (
    SELECT unnest($1::text[]) COLLATE "C", false
    UNION
    SELECT s.job_id, true FROM tree t, LATERAL (
        SELECT child ->> 'job_id' COLLATE "C" AS job_id FROM tidelog.job_steps
        WHERE job_id = t.job_id AND kind = 'Call' OFFSET 0
    ) s WHERE (SELECT terminal_at IS NULL FROM tidelog.jobs WHERE job_id = s.job_id)
)
SELECT job_id FROM tree WHERE is_child
"""
_EARLIER_STATES: Final = f"""
SELECT m.job_id, t.state FROM unnest($1::text[], $2::bigint[]) AS m (job_id, sequence), LATERAL (
    SELECT state, ordinal FROM tidelog.job_transitions WHERE job_id = m.job_id AND sequence <= m.sequence
    ORDER BY ordinal DESC LIMIT 1
) t
WHERE {READABLE_AUDIT} = {Readable.ALL}
    AND NOT EXISTS (SELECT FROM tidelog.audit WHERE target = m.job_id AND sequence > m.sequence OFFSET 0)
    AND ($3 AND (SELECT tagged_sequence FROM tidelog.jobs WHERE job_id = m.job_id) > m.sequence) IS NOT TRUE
"""
_NOT_BEGUN_SINCE: Final = """AND (
    (SELECT min(at) FROM tidelog.job_steps WHERE job_id = m.job_id AND kind IN ('Step', 'Call'))
    > (SELECT at FROM tidelog.job_transitions WHERE job_id = m.job_id AND ordinal = t.ordinal)
) IS NOT TRUE"""


async def among(connection: Connection, filters: JobFilter, job_ids: Collection[JobId]) -> list[JobSummary]:
    """Those of some jobs that match the filters, in no order."""
    scan = await plan_scan(connection, filters)
    ids, states = map(scan.arguments.add, (list(job_ids), sorted(possible_states(filters))))
    conditions = " AND ".join([f"j.state = ANY({states}::text[])", *scan.indexed, *scan.rest])
    rows = await connection.fetch(
        f"SELECT found.*, {SUMMARY_TAGS} FROM unnest({ids}::text[]) AS wanted (id), LATERAL ("
        f"SELECT {SUMMARY_COLUMNS}, {conditions} AS matches FROM tidelog.jobs j WHERE j.job_id = wanted.id"
        " OFFSET 0) AS found WHERE matches",
        *scan.arguments,
    )
    return [read_summary(row) for row in rows]


async def waiters(
    connection: Connection, job_ids: Collection[JobId], *, only_callers: bool
) -> dict[JobId, list[JobId]]:
    """The jobs that wait for each of some jobs, and those that wait for these in turn.

    They are a job's caller, its batch and its dependents. The first job of an order key has the whole line.

    Raises:
        ProjectionRefused: the role may not read them.
    """
    try:
        rows = await connection.fetch(_WAITERS, list(job_ids), only_callers)
    except InsufficientPrivilegeError as error:
        raise ProjectionRefused(
            f"The cancel cannot find the jobs that wait for others, and might start them: {error}. Grant the "
            "role SELECT on tidelog.jobs and tidelog.job_dependencies"
        ) from error
    return {row[0]: row[1] for row in rows}


async def children(connection: Connection, job_ids: Collection[JobId]) -> set[JobId]:
    """The children of some jobs that have not ended, and their children in turn."""
    return {row[0] for row in await connection.fetch(_CHILDREN, list(job_ids))}


async def earlier_states(
    connection: Connection,
    sequences: Mapping[JobId, Sequence],
    *,
    unless_tagged: bool,
    unless_begun: bool = False,
) -> dict[JobId, JobState]:
    """The state of each job at a sequence of its partition, if its history goes back so far.

    Jobs that an operator has changed since are left out. With `unless_tagged`, so are those with a new tag.
    With `unless_begun`, so are those that were not half done at their last transition before the sequence,
    and are now.
    """
    query = _EARLIER_STATES + _NOT_BEGUN_SINCE if unless_begun else _EARLIER_STATES
    rows = await connection.fetch(query, list(sequences), list(sequences.values()), unless_tagged)
    return {row["job_id"]: JobState(row["state"]) for row in rows}
