"""The jobs and schedules that have a plain payload, although their type is encrypted."""

from collections import defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.completion import is_exposed_in
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.states import JobState
from tidelog_projections.tables.job_types import job_types

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_NEWEST: Final = 10
"""How many jobs are read of each type and state."""
_CANDIDATES: Final = """
SELECT wire_name, queue, id, is_schedule, payload::text FROM (
    SELECT j.wire_name, j.queue, j.job_id, false, j.payload
    FROM unnest($1::text[]) AS t(wire_name), generate_series(0, $2::integer - 1) AS s(ordinal), LATERAL (
        SELECT * FROM tidelog.jobs WHERE wire_name = t.wire_name AND state_ordinal = s.ordinal
        ORDER BY at DESC LIMIT $3
    ) AS j WHERE j.enqueued_at > now() - interval '1 hour' AND j.schedule_id IS NULL
    UNION ALL
    SELECT wire_name, queue, schedule_id, true, payload FROM tidelog.schedules WHERE wire_name = ANY($1)
) AS found(wire_name, queue, id, is_schedule, payload)
WHERE NOT starts_with(payload::text, '{"$encrypted":') ORDER BY wire_name, id
"""


class PlainPayload(NamedTuple):
    """A schedule or a job, with its id."""

    wire_name: str
    id: str
    is_schedule: bool


async def plain_payloads(connection: Connection) -> list[PlainPayload]:
    """All such schedules, and for each type one such job of the last hour, if it is among the newest."""
    by_name: defaultdict[str, dict[str, JobTypeDeclaration]] = defaultdict(dict)
    for each in await job_types(connection):
        by_name[each.wire_name][each.application] = each.declaration
    names = [name for name, owners in by_name.items() if any(each.encrypted for each in owners.values())]
    rows = await connection.fetch(_CANDIDATES, names, len(JobState), _NEWEST) if names else ()
    found = {
        (wire_name, entity if is_schedule else None): PlainPayload(wire_name, entity, is_schedule)
        for wire_name, queue, entity, is_schedule, payload in rows
        if is_exposed_in(by_name[wire_name], queue, payload.encode())
    }
    return list(found.values())
