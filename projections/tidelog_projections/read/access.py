"""What the database role may read of steps. Readers leave out the rest, and say that it is unknown."""

from enum import IntEnum
from typing import TYPE_CHECKING, Final

from tidelog_projections.tables.job_steps import STEP_FIELDS
from tidelog_projections.tables.step_notes import StoredNote, step_notes

if TYPE_CHECKING:
    from tidelog_events.identity import JobId
    from tidelog_postgres.connection import Connection


class Readable(IntEnum):
    """Which rows of a table a role can read. Row security hides rows without an error."""

    NONE = 0
    SOME = 1
    ALL = 2


def _readable(table: str, columns: str) -> str:
    """SQL for a `Readable`. Under row security, only a policy without a condition is known to show all."""
    return f"""(SELECT CASE
        WHEN NOT bool_and(has_column_privilege('{table}', name, 'SELECT')) THEN {Readable.NONE}
        WHEN NOT row_security_active('{table}') OR (
            SELECT bool_and(polpermissive) AND bool_or(pg_get_expr(polqual, polrelid) = 'true')
            FROM pg_policy, unnest(polroles) AS role WHERE polrelid = to_regclass('{table}')
                AND polcmd IN ('*', 'r') AND (role = 0 OR pg_has_role(role, 'USAGE'))
        ) THEN {Readable.ALL} ELSE {Readable.SOME}
    END FROM unnest('{{{columns}}}'::text[]) AS name)"""  # noqa: S608  our own names


READABLE_STEPS: Final = _readable("tidelog.job_steps", f"job_id, position, {STEP_FIELDS}")
READABLE_NOTES: Final = _readable("tidelog.step_notes", ", ".join(StoredNote._fields))
READABLE_AUDIT: Final = _readable("tidelog.audit", "target, sequence")


async def readable_notes(connection: Connection, job_id: JobId) -> list[StoredNote]:
    """The notes of a job that the role may read. Without them, the times of its steps are unknown."""
    return await step_notes(connection, job_id) if await connection.fetchval(READABLE_NOTES) else []


async def may_lack_steps(connection: Connection) -> bool:
    """Whether grants or row security may hide records or notes."""
    return bool(await connection.fetchval(f"SELECT least({READABLE_STEPS}, {READABLE_NOTES})") < Readable.ALL)
