"""What lists do not say about their jobs: which of them a bulk action may harm, and which are failing."""

from __future__ import annotations

from dataclasses import replace
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

import asyncpg

from tidelog_events.identity import JobId
from tidelog_events.states import JobState
from tidelog_events.steps import StepMark
from tidelog_projections.postgres.lookups import select
from tidelog_projections.read.access import READABLE_STEPS, Readable
from tidelog_projections.read.jobs import JobCount, JobFilter, plan_scan, possible_states

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

# Unlike EXISTS, a subquery with a limit is never planned as a scan of all steps.
_HAS_STEPS: Final = """(
    SELECT true FROM tidelog.job_steps s WHERE s.job_id = j.job_id AND s.kind IN ('Step', 'Call') LIMIT 1
) IS TRUE"""
_HAS_UNDOS: Final = f"""(
    SELECT s.marks::jsonb ? '{StepMark.ON_CANCEL}' FROM tidelog.job_steps s WHERE s.job_id = j.job_id
    AND s.marks::jsonb ?| '{{{StepMark.ON_CANCEL},{StepMark.NO_RETURN}}}' ORDER BY s.position DESC LIMIT 1
) IS TRUE"""
_IS_AWAITED: Final = """(
    SELECT true FROM tidelog.job_dependencies d WHERE d.parent_id = j.job_id
        AND (SELECT state FROM tidelog.jobs WHERE job_id = d.job_id) = 'AwaitingParent'
    UNION ALL SELECT true FROM tidelog.jobs w WHERE w.queue = j.queue AND w.order_key = j.order_key
        AND w.order_position > j.order_position
    LIMIT 1
) IS TRUE"""
_TRIES: Final = f"""
SELECT j.job_id, j.returned > 0, n.name,
    CASE WHEN j.terminal_at IS NULL THEN coalesce(n.error, j.last_error) END
FROM ({select("job_id, returned, last_error, terminal_at", "tidelog.jobs", "job_id", "$1::text[]")}) j
LEFT JOIN LATERAL (
    SELECT name, error FROM tidelog.step_notes
    WHERE job_id = j.job_id AND length(error) > 0 AND j.terminal_at IS NULL ORDER BY failed_at DESC LIMIT 1
) n ON true
"""


class Trait(Enum):
    """A condition on a row of `tidelog.jobs j`."""

    CHILD = "j.caller IS NOT NULL"
    STARTED_BY_JOB = "j.caller IS NOT NULL OR j.is_follow_up"
    IS_AWAITED = _IS_AWAITED
    HAS_STEPS = _HAS_STEPS
    HAS_UNDOS = _HAS_UNDOS
    LACKS_UNDOS = f"{_HAS_STEPS} AND NOT {_HAS_UNDOS}"


class JobTries(NamedTuple):
    """Whether a job has attempts that do not count, and why it is retried. `step` is None for an attempt."""

    job_id: JobId
    was_returned: bool
    step: str | None
    error: str | None


async def count_with(connection: Connection, filters: JobFilter, trait: Trait) -> JobCount:
    """How many jobs of a filter have a trait. It checks as many jobs as a page of a list does."""
    if trait is Trait.HAS_UNDOS:
        if not (states := possible_states(filters) - {JobState.SUCCEEDED, JobState.CANCELLED}):
            return JobCount(0)
        filters = replace(filters, states=tuple(states))
    scan = await plan_scan(connection, filters)
    scan.rest.append(f"({trait.value})")
    count = await scan.count(connection, scan.max_scanned)
    sees_all = (
        trait in (Trait.CHILD, Trait.STARTED_BY_JOB, Trait.IS_AWAITED)
        or await connection.fetchval(READABLE_STEPS) == Readable.ALL
    )
    return JobCount(count.number, count.is_exact and sees_all)


async def job_tries(connection: Connection, job_ids: list[JobId]) -> dict[JobId, JobTries]:
    """The tries of some jobs. The result is empty if the role may not read them."""
    try:
        rows = await connection.fetch(_TRIES, job_ids) if job_ids else []
    except asyncpg.InsufficientPrivilegeError:
        return {}
    return {row["job_id"]: JobTries(*row) for row in rows}
