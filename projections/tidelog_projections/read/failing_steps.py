"""The jobs whose steps have failed and will be tried again, in groups by their error."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_postgres.lookups import select
from tidelog_projections.read.access import READABLE_NOTES, Readable
from tidelog_projections.read.jobs import JobCount
from tidelog_projections.tables import failures
from tidelog_projections.tables.failures import FailureGroup, FailureState, error_key

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_JOB: Final = select(
    "wire_name, queue, failure_group, terminal_at", "tidelog.jobs", "job_id", "ARRAY[n.job_id]"
)
_GROUPS: Final = f"""
WITH failing AS (
    SELECT n.*, j.wire_name, j.queue, j.failure_group IS NOT NULL AS retries_attempt
    FROM tidelog.step_notes n, LATERAL ({_JOB}) j
    WHERE n.error <> '' AND j.terminal_at IS NULL ORDER BY n.failed_at DESC LIMIT $2
)
SELECT failure_group, min(wire_name) AS wire_name, least(min(began), min(failed_at)) AS first_at,
    max(failed_at) AS last_at, array_agg(DISTINCT queue) AS queues, count(DISTINCT job_id) AS retrying,
    (array_agg(ARRAY[job_id, name, error] ORDER BY failed_at DESC))[1:1] AS samples,
    (SELECT ARRAY[count(DISTINCT job_id) FILTER (WHERE NOT retries_attempt), count(*)] FROM failing) AS totals
FROM failing GROUP BY failure_group ORDER BY retrying DESC, last_at DESC LIMIT $1
"""  # noqa: S608  our own names


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFailureGroup(FailureGroup):
    """Jobs of one type that retry a step after the same error. `step` is that of the sample."""

    step: str


class Retrying(NamedTuple):
    """The jobs that will try an attempt or a step again.

    Attributes:
        groups: the largest groups first.
        jobs: how many jobs there are in all groups.
        has_steps: whether any of these jobs retries a step.
        may_lack_steps: grants or row security may hide failing steps.
    """

    groups: list[FailureGroup]
    jobs: JobCount
    has_steps: bool
    may_lack_steps: bool = False


async def retrying(connection: Connection, limit: int, max_steps: int = 1_000) -> Retrying:
    """Read at most `limit` groups. Only the newest `max_steps` failing steps are counted."""
    groups = await failures.groups(connection, FailureState.RETRYING, limit=limit, by_count=True)
    readable = await connection.fetchval(READABLE_NOTES)
    of_steps, jobs, steps = await step_groups(connection, limit, max_steps) if readable else ([], 0, 0)
    groups += of_steps
    groups.sort(key=lambda group: group.retrying, reverse=True)
    count = JobCount(jobs + await failures.count_retrying(connection), is_exact=steps < max_steps)
    return Retrying(groups[:limit], count, steps > 0, readable != Readable.ALL)


async def step_groups(
    connection: Connection, limit: int, max_steps: int = 1_000
) -> tuple[list[StepFailureGroup], int, int]:
    """The groups of failing steps, the number of jobs that retry only steps, and the number of steps."""
    groups, jobs, steps = [], 0, 0
    for row in map(dict, await connection.fetch(_GROUPS, limit, max_steps)):
        [(job_id, step, error)], (jobs, steps) = row.pop("samples"), row.pop("totals")
        row |= {"sample_job_id": job_id, "sample_error": error, "dead_lettered": 0, "quarantined": 0}
        groups.append(StepFailureGroup(**row, error=error_key(error), step=step))
    return groups, jobs, steps
