"""The copy of the table `job_types` from which `tidelog.enqueue` reads if its database lacks that table."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from tidelog.log.postgres.session import STATEMENT_SECONDS, transaction

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Connection, Session

_EXISTS: Final = "SELECT to_regclass('tidelog_log.copied_job_types') IS NOT NULL"
_DELETE: Final = "DELETE FROM tidelog_log.copied_job_types WHERE topic = $1"
_INSERT: Final = """
INSERT INTO tidelog_log.copied_job_types (topic, wire_name, application, declaration)
SELECT $1, wire_name, application, declaration::json
FROM unnest($2::text[], $3::text[], $4::text[]) AS new(wire_name, application, declaration)
ON CONFLICT (topic, wire_name, application) DO UPDATE SET declaration = excluded.declaration
"""


async def replace_job_types(
    session: Session, topic: str, declarations: Mapping[tuple[str, str], str]
) -> bool:
    """Store the declarations of an installation, which are JSON by wire name and application.

    Returns False if the database still has the schema of the last release. Raises as `Session.run`.
    """
    wire_names = [wire_name for wire_name, _ in declarations]
    applications = [application for _, application in declarations]

    async def work(connection: Connection) -> bool:
        if not await connection.fetchval(_EXISTS):
            return False
        async with transaction(connection):
            await connection.execute(_DELETE, topic)
            await connection.execute(_INSERT, topic, wire_names, applications, [*declarations.values()])
        return True

    return await session.run(work, timeout=STATEMENT_SECONDS)
