"""What batches wait for, for `tidelog why`, `tidelog batch` and `tidelog doctor`."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.identity import JobId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.record import JobRecord
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_projections.read.queries import RelatedJob

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

MAX_MEMBERS_LEFT: Final = 10_000
"""The count of unfinished members stops at this number."""
_MAX_NAMED: Final = 16
_MAX_WAITING: Final = 10_000
"""The most jobs to check for a cycle."""
_IDLE_SECONDS: Final = 86_400


@dataclass(frozen=True, slots=True)
class MembersLeft:
    """The members of a batch that have not ended.

    Attributes:
        count: how many, at most `MAX_MEMBERS_LEFT`.
        first: at most 16 of them. Running ones come last.
        in_cycle: a member that itself waits for the batch, so neither can run.
    """

    count: int
    first: tuple[RelatedJob, ...]
    in_cycle: JobId | None


@dataclass(frozen=True, slots=True)
class IdleBatch:
    """An open batch. `since` is when its newest member was enqueued, or the batch itself if it has none."""

    job_id: JobId
    since: Instant


# ruff: noqa: S608  the statements contain only our own constants; values are passed as parameters

_AWAITING: Final = STATE_ORDINALS[JobState.AWAITING_PARENT]
# Matches the partial index `jobs_members_left`. An earlier batch may have had this id, with older members.
_LEFT: Final = "member_of = $1 AND state_ordinal < 3 AND enqueue_sequence > $2"
_COUNT: Final = (
    f"SELECT count(*) FROM (SELECT FROM tidelog.jobs WHERE {_LEFT} LIMIT {MAX_MEMBERS_LEFT}) AS members"
)
_FIRST: Final = f"SELECT job_id, state, wire_name, mode FROM tidelog.jobs WHERE {_LEFT} LIMIT {_MAX_NAMED}"
# From the batch to the jobs that wait for it: its dependents, the batches that these belong to, and so on.
_CYCLE: Final = f"""
WITH RECURSIVE waiting (job_id) AS (
    SELECT $1::text COLLATE "C"
    UNION
    SELECT next.job_id FROM waiting w, LATERAL (
        SELECT c.job_id FROM tidelog.job_dependencies d JOIN tidelog.jobs c USING (job_id)
        WHERE d.parent_id = w.job_id AND c.state_ordinal = {_AWAITING}
        UNION ALL
        SELECT b.job_id FROM tidelog.jobs m JOIN tidelog.jobs b ON b.job_id = m.member_of
        WHERE m.job_id = w.job_id AND b.state_ordinal = {_AWAITING}
    ) AS next
)
SELECT j.job_id FROM (SELECT job_id FROM waiting LIMIT {_MAX_WAITING}) AS w JOIN tidelog.jobs j USING (job_id)
WHERE j.member_of = $1 AND j.enqueue_sequence > $2 LIMIT 1
"""
_IDLE: Final = f"""
SELECT job_id, since FROM (
    SELECT b.job_id, coalesce((
        SELECT m.enqueued_at FROM tidelog.jobs m WHERE m.member_of = b.job_id
        ORDER BY m.enqueue_sequence DESC LIMIT 1
    ), b.enqueued_at) AS since
    FROM tidelog.jobs b
    WHERE b.batch IS NOT NULL AND b.state_ordinal = {_AWAITING} AND (b.batch ->> 'open')::boolean
        AND b.enqueued_at < $1
) AS open_batches WHERE since < $1 ORDER BY since LIMIT {_MAX_NAMED}
"""


async def members_left(connection: Connection, batch: JobRecord) -> MembersLeft:
    """The members that a batch waits for."""
    known = batch.job_id, batch.enqueue_sequence
    return MembersLeft(
        count=await connection.fetchval(_COUNT, *known),
        first=tuple(
            RelatedJob(**{**dict(row), "state": JobState(row["state"])})
            for row in await connection.fetch(_FIRST, *known)
        ),
        in_cycle=await connection.fetchval(_CYCLE, *known),
    )


async def idle_batches(connection: Connection, now: Instant) -> tuple[IdleBatch, ...]:
    """The batches that have been open for a day without a new member, at most 16, the oldest first."""
    rows = await connection.fetch(_IDLE, Instant(now - _IDLE_SECONDS * SECOND))
    return tuple(IdleBatch(**dict(row)) for row in rows)
