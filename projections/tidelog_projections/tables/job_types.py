"""The table `job_types`: what the workers of each application have declared about its job types."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.identity import Partition
from tidelog_events.wire import decode, encode
from tidelog_postgres.statements import execute_rows, insert, names, storable, unnest

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters


class JobTypeKey(NamedTuple):
    """The primary key of `job_types`."""

    wire_name: str
    application: str
    partition: Partition


@dataclass(frozen=True, slots=True)
class DeclaredJobType:
    """A row of `job_types`. `application` is written as `actor_of` returns it."""

    wire_name: str
    application: str
    declaration: JobTypeDeclaration


_KEY: Final = (("wire_name", "text"), ("application", "text"), ("partition", "integer"))
_PUT: Final = insert(
    "job_types",
    (*_KEY, ("queue", "text"), ("declaration", "json")),
    f"({names(_KEY)}) DO UPDATE SET queue = excluded.queue, declaration = excluded.declaration",
)
_DELETE: Final = f"""
DELETE FROM job_types WHERE ctid = ANY(ARRAY(SELECT place FROM {unnest(_KEY)}, LATERAL (
    SELECT ctid AS place FROM job_types
    WHERE ({names(_KEY)}) = (new.wire_name, new.application, new.partition) LIMIT 1
) AS found))
"""
_READ: Final = "SELECT wire_name, application, declaration FROM tidelog.job_types"
_VERSION: Final = (
    "SELECT concat(count(*), ' ', sum(hashtext(concat(tableoid, ctid, xmin)))) FROM tidelog.job_types"
)
_ORDER: Final = f"ORDER BY {names(_KEY)}"


async def write_job_types(
    connection: Connection, changes: Mapping[JobTypeKey, JobTypeDeclaration | None]
) -> None:
    """Write declarations, and delete the rows of the types that have none."""
    declared = ((*key, each.queue, encode(each)) for key, each in changes.items() if each is not None)
    await execute_rows(connection, _PUT, declared)
    await execute_rows(connection, _DELETE, (key for key, each in changes.items() if each is None))


async def job_types(connection: Connection, wire_name: str | None = None) -> list[DeclaredJobType]:
    """All job types, or those with one wire name, ordered by wire name and application.

    The types of a partition that is in `Roster.unknown` may be missing or outdated.
    """
    if wire_name is None:
        rows = await connection.fetch(f"{_READ} {_ORDER}")
    else:
        rows = await connection.fetch(f"{_READ} WHERE wire_name = $1 {_ORDER}", storable(wire_name))
    return [DeclaredJobType(name, owner, decode(JobTypeDeclaration, text)) for name, owner, text in rows]


async def job_types_version(connection: Connection) -> str:
    """A string that changes whenever a row does. It is cheaper to read than the declarations."""
    return str(await connection.fetchval(_VERSION))
