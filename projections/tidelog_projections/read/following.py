"""What is new to the followers of jobs, and why values are missing."""

from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog_events.identity import JobId
from tidelog_events.specs import Progress
from tidelog_events.states import JobState
from tidelog_events.wire import decode
from tidelog_postgres.lookups import select
from tidelog_projections.tables.job_values import ROW_BYTES, UNWRITTEN_TAG, PartKind, ValuePart, is_used

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_PAGE_BYTES: Final = 65_536
"""A follower gets no further row in one poll once it has this much."""
_JOB: Final = "sequence, enqueue_sequence, wire_name, state, attempt, progress, payload"
_PARTS: Final = """
SELECT lease, part, partition, total, kind, step,
    CASE WHEN kind <> 'values' OR (lease, part) > (n.known_lease, n.known_part) THEN value END AS value,
    kind = 'values' AND lag(kind) OVER w = kind AND lag(step) OVER w IS NOT DISTINCT FROM step AS is_repeat,
    part > 1 + CASE WHEN lease = lag(lease, 1, n.lease) OVER w THEN lag(part, 1, n.part) OVER w ELSE 0 END
        AS gap
FROM tidelog.job_values
WHERE job_id = n.job_id AND (lease, part) > (greatest(n.lease, j.enqueue_sequence), n.part)
    AND j.sequence IS NOT NULL
WINDOW w AS (ORDER BY lease, part ROWS 1 PRECEDING)
"""
# One statement, so a follower that sees the end of a job also sees all rows that came before it.
_NEWS: Final = f"""
SELECT n.number, v.parts, v.has_more, j.sequence, j.enqueue_sequence, j.wire_name, j.state, j.attempt,
    j.progress, CASE WHEN n.sequence IS NULL AND j.payload::text LIKE '{{%"data_key"%' THEN j.payload END,
    '{UNWRITTEN_TAG}' = ANY(ARRAY({select("key", "tidelog.job_tags", "job_id", "ARRAY[n.job_id]")}))
FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::integer[], $5::bigint[], $6::integer[])
    WITH ORDINALITY AS n (job_id, sequence, lease, part, known_lease, known_part, number)
LEFT JOIN LATERAL ({select(_JOB, "tidelog.jobs", "job_id", "ARRAY[n.job_id]")} LIMIT 1) AS j ON true,
LATERAL (
    SELECT array_agg((gap, lease, part, partition, total, kind, step, value) ORDER BY lease, part)
        FILTER (WHERE bytes - size < {_PAGE_BYTES}) AS parts, max(bytes) >= {_PAGE_BYTES} AS has_more
    FROM (
        SELECT gap, lease, part, partition, total, kind, step, value, size,
            sum(size) OVER (ORDER BY lease, part ROWS UNBOUNDED PRECEDING) AS bytes
        FROM ({_PARTS}) AS parts, LATERAL (SELECT {ROW_BYTES} + coalesce(octet_length(value), 0) AS size) AS s
        WHERE (lease, part) >= (n.known_lease, n.known_part) OR is_repeat IS NOT TRUE OR gap
        ORDER BY lease, part LIMIT {_PAGE_BYTES // ROW_BYTES + 1}
    ) AS page
) AS v
WHERE j.sequence IS DISTINCT FROM n.sequence OR v.parts IS NOT NULL
"""
_UNWRITTEN: Final = f"""
SELECT value, count(*), max(job_id) FROM tidelog.job_tags JOIN tidelog.jobs USING (job_id)
WHERE key = '{UNWRITTEN_TAG}' AND at > now() - interval '1 hour' GROUP BY 1 ORDER BY 1
"""
_LACKS_POLICY: Final = """
SELECT relrowsecurity AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = pg_class.oid)
FROM pg_class WHERE oid = to_regclass('tidelog.job_values')
"""


class FollowerPlace(NamedTuple):
    """The last row of a job and the last part that a follower has read. At first, it has read neither.

    Up to the known part, its reader has the values already, so it needs only the first part of each series.
    """

    job_id: JobId
    sequence: int | None = None
    lease: int = -1
    part: int = 0
    known_lease: int = -1
    known_part: int = 0


class FollowedJob(NamedTuple):
    """The row of a job. It has the `payload` only at the first read, and only if that may name a data key."""

    sequence: int
    enqueue_sequence: int
    wire_name: str
    state: JobState
    attempt: int
    progress: Progress | None
    payload: bytes | None
    has_unwritten: bool


class JobNews(NamedTuple):
    """A job, or None if it is gone, and its next parts."""

    job: FollowedJob | None
    parts: list[ValuePart]
    has_more: bool = False

    @property
    def announces_end(self) -> bool:
        """Whether the handler has returned, and the job's row does not show that yet."""
        is_live = self.job is not None and not self.job.state.is_terminal
        return is_live and any((each.kind, each.step) == (PartKind.FINISH, None) for each in self.parts[-1:])


async def news(connection: Connection, followers: Collection[FollowerPlace]) -> dict[FollowerPlace, JobNews]:
    """The news for each follower that has any."""
    places, found = list(followers), {}
    for number, parts, has_more, *row in await connection.fetch(_NEWS, *zip(*places, strict=True)):
        place, job = places[number - 1], None
        if row[0] is not None:
            row[3], row[5] = JobState(row[3]), row[5] and decode(Progress, row[5])
            job = FollowedJob(*row)
        found[place] = JobNews(job, list(_parts(place.job_id, parts or ())), bool(has_more))
    return found


def _parts(job_id: JobId, rows: Iterable[tuple[Any, ...]]) -> Iterator[ValuePart]:
    for follows_gap, *row in rows:
        part = ValuePart(job_id, *row)
        if follows_gap:
            yield part._replace(part=part.part - 1, kind=PartKind.GAP, step=None, value=None)
        yield part


async def unwritten(connection: Connection) -> list[tuple[str, int, JobId]]:
    """Each reason for which jobs of the last hour lack values, with the number of jobs and one of them."""
    return [(reason, count, job_id) for reason, count, job_id in await connection.fetch(_UNWRITTEN)]


async def hides_values(connection: Connection) -> bool:
    """Whether there are values, and row security hides all of them from every role that it applies to."""
    return await is_used(connection) and bool(await connection.fetchval(_LACKS_POLICY))
