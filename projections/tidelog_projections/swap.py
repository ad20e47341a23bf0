"""Puts the tables of a rebuild in place, without losing what users have attached to the old ones.

The old tables stay, and get the rows that differ. So policies, indexes and publications stay too, and
triggers and subscribers see only real changes. Only a schema that lacks something of Tidelog's is replaced,
if nothing would be lost with it.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from tidelog_postgres.attachments import Attachment, absent, find_attachments, listed, restore, unrestorable
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.errors import ProjectionRefused
from tidelog_postgres.migration import migrate
from tidelog_projections.read.archive import keep_archive
from tidelog_projections.tables.history import ALL_TRANSITIONS, STORED_TRANSITIONS
from tidelog_projections.usage_merge import USAGE_TABLES
from tidelog_projections.versions import PROJECTION

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers

NEW_SCHEMA: Final = "tidelog_rebuild"
_ARCHIVE: Final = "jobs_archive"
_NOT_IN_THE_LOG: Final = (
    "used_links",
    "idempotency_keys",
    "data_keys",
    "erasures",
    "lost_jobs",
    "lost_changes",
    "large_values",
    "job_values",
    "installation",
)
_BEHIND_THE_HISTORY_VIEW: Final = frozenset({STORED_TRANSITIONS, "write_transition"})
TABLE_SECONDS: Final = 3_600.0
"""Timeout of a statement that reads or writes a whole table."""

_TABLES: Final = "SELECT tablename FROM pg_tables WHERE schemaname = $1"
_OBSTACLES: Final = f"""
WITH tables AS (
    SELECT oid, relname FROM pg_class WHERE relnamespace = to_regnamespace('{SCHEMA}') AND relname = ANY($1)
)
SELECT format('row security hides rows of %s from this role (use one with BYPASSRLS)', relname)
FROM tables WHERE row_security_active(oid)
UNION ALL
SELECT format(
    'the foreign key %I of %s refers to rows of %s, which a rebuild may delete (drop it until then)',
    conname, conrelid::regclass, relname
)
FROM tables t JOIN pg_constraint ON confrelid = t.oid WHERE relname <> '{_ARCHIVE}'
"""
_HAS_ROW_SECURITY: Final = f"""
SELECT bool_or(relrowsecurity) FROM pg_class WHERE relnamespace = to_regnamespace('{SCHEMA}')
"""
# Gives the new tables the readers of the old tables, in place of those from default privileges. The new views
# get no readers, because a view reads with its owner's rights and so bypasses row security. Members of
# `pg_read_all_data` need no grant, so the views also get `security_invoker`.
_SAME_READERS: Final = f"""
WITH grants AS (
    SELECT new.oid::regclass AS copy, new.relkind, c.oid = new.oid AS is_new, privilege_type,
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
    FROM pg_class new JOIN pg_class old USING (relname) JOIN pg_class c ON c.oid IN (old.oid, new.oid),
        aclexplode(coalesce(c.relacl, acldefault('r', c.relowner)))
    WHERE new.relnamespace = to_regnamespace('{NEW_SCHEMA}') AND new.relkind IN ('r', 'v')
        AND old.relnamespace = to_regnamespace('{SCHEMA}') AND grantee <> new.relowner
)
SELECT 1, format('REVOKE ALL ON %s FROM %s', copy, role) FROM grants WHERE is_new
UNION
SELECT 2, format('GRANT SELECT ON %s TO %s', copy, role) FROM grants
WHERE NOT is_new AND privilege_type = 'SELECT' AND relkind = 'r'
UNION
SELECT 3, 'GRANT USAGE ON SCHEMA {NEW_SCHEMA} TO ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
FROM pg_namespace, aclexplode(coalesce(nspacl, acldefault('n', nspowner)))
WHERE nspname = '{SCHEMA}' AND privilege_type = 'USAGE'
UNION
SELECT 4, format('ALTER VIEW %s SET (security_invoker)', oid::regclass) FROM pg_class
WHERE relnamespace = to_regnamespace('{NEW_SCHEMA}') AND relkind = 'v'
ORDER BY 1
"""
_COLUMNS: Final = f"""
SELECT quote_ident(attname), attname IN (
    SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
    WHERE indrelid = ('{SCHEMA}.' || $1)::regclass AND indisprimary
)
FROM pg_attribute
WHERE attrelid = ('{NEW_SCHEMA}.' || $1)::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
"""


@dataclass(frozen=True, slots=True)
class _Plan:
    """The attachments of the new and the old schema, and whether the swap keeps the old tables."""

    new: list[Attachment]
    old: list[Attachment]
    keeps_tables: bool


async def prepare(connection: Connection, address: str) -> None:
    """Create the new schema, in the caller's transaction. Raises `ProjectionRefused` if `swap` would.

    Its tables are unlogged, so that a publication of all tables does not send their rows to subscribers. They
    have the readers of the old tables, so that `pg_dump` works for the same roles. If an old table has row
    security, they have it without a policy, and show those readers nothing.
    """
    await connection.execute(f"DROP SCHEMA IF EXISTS {NEW_SCHEMA} CASCADE")  # a rebuild may have been killed
    await migrate(connection, replace(PROJECTION, name=NEW_SCHEMA), is_logged=False)
    for (table,) in await connection.fetch(_TABLES, SCHEMA):
        if table in _NOT_IN_THE_LOG:
            await connection.execute(f"DROP TABLE {NEW_SCHEMA}.{table}")
            if table == "data_keys":
                # The old table stays, and its trigger needs the old function.
                await connection.execute(f"DROP FUNCTION {NEW_SCHEMA}.merge_data_key")
    security = "ENABLE" if await connection.fetchval(_HAS_ROW_SECURITY) else "DISABLE"
    for (table,) in await connection.fetch(_TABLES, NEW_SCHEMA):
        await connection.execute(
            f"ALTER TABLE {NEW_SCHEMA}.{table} SET UNLOGGED, {security} ROW LEVEL SECURITY"
        )
    for _, statement in await connection.fetch(_SAME_READERS):
        await connection.execute(statement)
    await _plan(connection, address)


async def swap(connection: Connection, address: str) -> None:
    """Put the new rows in place, in the caller's transaction.

    Raises:
        ProjectionRefused: a user's object would be lost, or the role does not see all rows.
    """
    plan = await _plan(connection, address)
    if relations := _names(plan.old, "TABLE", "VIEW"):
        # Users can attach more objects until the relations are locked, so plan again under the lock.
        mode = "ROW EXCLUSIVE" if plan.keeps_tables else "ACCESS EXCLUSIVE"
        await connection.execute(f"LOCK {', '.join(f'{SCHEMA}.{name}' for name in relations)} IN {mode} MODE")
        plan = await _plan(connection, address)
    await keep_archive(connection, SCHEMA, NEW_SCHEMA)
    await (_merge if plan.keeps_tables else _replace)(connection, plan)


async def _plan(connection: Connection, address: str) -> _Plan:
    new = await find_attachments(connection, NEW_SCHEMA)
    new = [each for each in new if each.category != "mode"]  # `_replace` resets these
    old = await find_attachments(connection, SCHEMA)
    # The schema may also have tables of users. The archive and usage stay in any case.
    ours = {each.subject for each in new if each.kind != "INDEX"}
    obstacles = [text for (text,) in await connection.fetch(_OBSTACLES, ours)]
    for kept in ({_ARCHIVE}, USAGE_TABLES):
        if kept <= set(_names(old, "TABLE")):
            new = [each for each in new if each.parent not in kept]
            ours -= kept
    old = [each for each in old if (each.parent if each.kind == "INDEX" else each.subject) in ours]
    missing = _missing(new, old)
    lost = _lost_by_replacing(new, old) if missing else []
    if lost and (damage := _damage(missing, old)):
        obstacles.append(
            f"the tables must be replaced, since they lack {listed(damage)}, and these would be lost with"
            f" them: {listed(lost)} (remove them, and create them again afterwards)"
        )
    if obstacles:
        raise ProjectionRefused(
            f"the projection at {address} was not rebuilt, because {', and '.join(obstacles)}. Nothing has"
            " changed. Then run `tidelog rebuild`"
        )
    return _Plan(new, old, keeps_tables=not missing or bool(lost))


def _missing(new: list[Attachment], old: list[Attachment]) -> list[Attachment]:
    """What the old schema lacks of Tidelog's, except for the indexes that a projector builds."""
    late = {index.name for index in PROJECTION.late_indexes}
    structure = [each for each in new if each.category in {"subject", "column", "type", "key"}]
    return [each for each in absent(structure, old) if each.subject not in late]


def _damage(missing: list[Attachment], old: list[Attachment]) -> list[Attachment]:
    """The missing things without which the old tables cannot stay. A missing table stands for its columns."""
    needed = [each for each in missing if each.kind != "INDEX"]
    if _has_history_of_0_2_0(old):
        needed = [each for each in needed if each.parent not in _BEHIND_THE_HISTORY_VIEW]
        needed = [each for each in needed if (each.subject, each.category) != (ALL_TRANSITIONS, "subject")]
    gone = {each.subject for each in needed if each.category == "subject"}
    return [each for each in needed if each.category == "subject" or each.subject not in gone]


def _lost_by_replacing(new: list[Attachment], old: list[Attachment]) -> list[Attachment]:
    """What users have attached to the old tables, and cannot be given to the new ones."""
    if _has_history_of_0_2_0(old):
        new = [*(_as_of_0_2_0(each) for each in new if each.subject == STORED_TRANSITIONS), *new]
    return unrestorable(old, new)


def _has_history_of_0_2_0(old: list[Attachment]) -> bool:
    """Whether `ALL_TRANSITIONS` is still a table. That table serves as well as the view."""
    return ALL_TRANSITIONS in _names(old, "TABLE")


def _as_of_0_2_0(fact: Attachment) -> Attachment:
    return fact._replace(
        subject=ALL_TRANSITIONS, description=fact.description.replace(STORED_TRANSITIONS, ALL_TRANSITIONS)
    )


def _names(facts: list[Attachment], *kinds: str) -> list[str]:
    return [each.subject for each in facts if each.category == "subject" and each.kind in kinds]


async def _merge(connection: Connection, plan: _Plan) -> None:
    tables = [name for name in _names(plan.old, "TABLE") if name != "schema_version"]
    for table in tables:
        columns = {name: is_key for name, is_key in await connection.fetch(_COLUMNS, table)}  # noqa: C416
        if table == "jobs" and ALL_TRANSITIONS in tables:
            # If `ALL_TRANSITIONS` is a table, it also stores the transitions of the `first_…` columns.
            columns = {name: is_key for name, is_key in columns.items() if not name.startswith("first_")}
        old, new = f"{SCHEMA}.{table} o", f"{NEW_SCHEMA}.{table} n"
        same_key = " AND ".join(f"o.{name} = n.{name}" for name, is_key in columns.items() if is_key)
        names, olds, news = (", ".join(prefix + name for name in columns) for prefix in ("", "o.", "n."))
        await connection.execute(
            f"DELETE FROM {old} WHERE NOT EXISTS (SELECT FROM {new} WHERE {same_key});"
            # `*<>` compares the bytes, because json has no `<>`.
            f"UPDATE {old} SET ({names}) = ROW({news}) FROM {new}"
            f" WHERE {same_key} AND ROW({olds})::record *<> ROW({news})::record;"
            f"INSERT INTO {SCHEMA}.{table} ({names}) SELECT {news} FROM {new}"
            f" WHERE NOT EXISTS (SELECT FROM {old} WHERE {same_key})",
            timeout=TABLE_SECONDS,
        )


async def _replace(connection: Connection, plan: _Plan) -> None:
    for table in _names(plan.new, "TABLE"):
        await connection.execute(
            f"ALTER TABLE {NEW_SCHEMA}.{table} SET LOGGED, DISABLE ROW LEVEL SECURITY", timeout=TABLE_SECONDS
        )
    for view in _names(plan.new, "VIEW"):
        await connection.execute(f"ALTER VIEW {NEW_SCHEMA}.{view} RESET (security_invoker)")
    kinds = ("VIEW", "TABLE", "ROUTINE")
    for kind in kinds:
        if names := _names(plan.old, kind):
            await connection.execute(f"DROP {kind} {', '.join(f'{SCHEMA}.{name}' for name in names)}")
    for kind in kinds:
        for name in _names(plan.new, kind):
            await connection.execute(f"ALTER {kind} {NEW_SCHEMA}.{name} SET SCHEMA {SCHEMA}")
    moved = {each.subject for each in plan.new}
    now = [each for each in await find_attachments(connection, SCHEMA) if each.subject in moved]
    await restore(connection, plan.old, now)
