"""Creates the schema of the log or of the projection, or upgrades an older one.

The numbered files of `schema/` change tables and rows. Each runs once, in the order of their numbers, and the
highest number is the version. `functions.sql` has the current functions, views and triggers, and runs at the
end of every upgrade. Nothing runs unless the version rises, so a start on a current schema takes no lock, and
an older release never puts its functions over newer ones.

The previous release keeps running during an upgrade, and may start again after it. So a migration must not
drop or rename anything that it uses, and a new column must be nullable or have a default. Two kinds of lines
have a meaning here ("Changing SQL" in CONTRIBUTING.md):

- `-- Compatible with version 43.` lets the releases with that version or a later one start on the schema.
  Without this line, only releases that have the migration may start: see `stored_version.py`.
- `CREATE INDEX CONCURRENTLY` is left out of an upgrade, whose locks would stop all readers for as long as the
  index takes. `indexes.py` builds it afterwards.

What users have attached to something that a migration replaces is kept, or the upgrade is rolled back: see
`attachments.py`.
"""

import asyncio
import logging
import re
import time
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

import asyncpg

from tidelog_postgres import holders
from tidelog_postgres.attachments import keeping_attachments
from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.errors import ProjectionRefused, SchemaTooNew
from tidelog_postgres.exclusive import long_transaction
from tidelog_postgres.jit import NO_JIT
from tidelog_postgres.silence import end_silent
from tidelog_postgres.stored_version import StoredVersion, read_version, record_addition, record_required

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from tidelog_postgres.connection import Connection

_logger: Final = logging.getLogger("tidelog_projections.postgres.migration")

_MIGRATION_LOCK: Final = 0x71DE_0001
"""Advisory lock: held while the schema is created or changed."""
_WRITERS_SECONDS: Final = 2
"""How long a migration waits for `Schema.lock`, while only the schema's writers wait behind it."""
_LOCK_SECONDS: Final = 1.2
"""How long it waits for a table, while all others wait behind it. Autovacuum yields after a second."""
_PAUSE_SECONDS: Final = 60
"""The longest pause before a migration tries again."""
_PATIENCE_SECONDS: Final = 3_600
MIN_SERVER_MAJOR: Final = 15
_MIGRATION_SECONDS: Final = 3_600.0
"""Timeout of a migration, and of waiting for another process. Indexing a long history takes minutes."""
_DROPPED: Final = frozenset(
    {
        "function admit_old_release()",
        "function finalize()",
        "function heartbeat(integer,text,double precision)",
        "function publish(integer[])",
        "function publish_and_read(integer[],bigint[],integer,bigint)",
        "function settled_end(integer)",
        "grant of SELECT on installation to PUBLIC",
        "index jobs_by_due",
        "index records_key",
        "index records_tombstones",
        *(
            f"index records_{partition}_{columns}_idx"  # the parts of these two indexes
            for partition in ("kept", "compacted", "of_days", "of_hours")
            for columns in ("partition_id_key_id", "appended_at")
        ),
        "sequence old_release_seen_at",
    }
)
"""Tidelog's own objects that migrations drop. Anything else that is lost counts as a user's."""
_MISSING_GRANT: Final = """
SELECT format('GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user)
WHERE NOT has_database_privilege(current_database(), 'CREATE')
"""
_VIEW: Final = re.compile(r"^CREATE OR REPLACE VIEW (\w+) AS$(.*?);$", re.MULTILINE | re.DOTALL)
_COMPATIBLE: Final = re.compile(r"^-- Compatible with version (\d+)\.$", re.MULTILINE)
_LATE_INDEX: Final = re.compile(r"^CREATE INDEX CONCURRENTLY (\w+) ON (\w+) ([^;]+);", re.MULTILINE)
_IS_TABLE: Final = "SELECT relkind <> 'v' FROM pg_class WHERE oid = to_regclass($1)"
_VIEW_QUERY: Final = "SELECT pg_get_viewdef(to_regclass($1))"
_DROP_DRAFT: Final = "ROLLBACK TO draft; RELEASE draft"

T = TypeVar("T")


class LateIndex(NamedTuple):
    """An index that an upgrade leaves to `indexes.py`. `definition` is what follows the table in its SQL."""

    schema: str
    name: str
    table: str
    definition: str

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    @property
    def statement(self) -> str:
        """The SQL that builds it."""
        return f"CREATE INDEX CONCURRENTLY {self.name} ON {self.schema}.{self.table} {self.definition}"


@dataclass(frozen=True, slots=True)
class Schema:
    """A schema of Postgres, and the SQL that creates it.

    Attributes:
        name: its name in the database.
        migrations: the numbered files, in the order of their numbers.
        functions: the file with the current functions, views and triggers.
        last_row: the last version that gets a row in `schema_version`. None gives each version a row.
        is_damaged: a query that returns true if `functions` must run again at the current version.
        lock: an advisory lock that its writers take before any table, so none can deadlock with an upgrade.
        around: gives the context in which the migrations run, for a connection and the earlier version.
    """

    name: str
    migrations: Mapping[int, str]
    functions: str
    last_row: int | None = None
    is_damaged: str | None = None
    lock: int | None = None
    around: Callable[[Connection, int], AbstractAsyncContextManager[None]] | None = None

    @classmethod
    def read(cls, name: str, package: str, **attributes: Any) -> Schema:
        """Read the folder `schema` of a package."""
        folder = files(package) / "schema"
        migrations: dict[int, str] = {}
        for file in sorted(folder.iterdir(), key=lambda file: file.name):
            if re.fullmatch(r"\d+_.*\.sql", file.name):
                number = int(file.name.partition("_")[0])
                if number in migrations:
                    raise ValueError(f"{file} has the number of another migration: give it the next free one")
                migrations[number] = file.read_text(encoding="utf-8")
        functions = (folder / "functions.sql").read_text(encoding="utf-8")
        return cls(name, migrations, functions, **attributes)

    @property
    def version(self) -> int:
        """The number of the newest migration."""
        return max(self.migrations)

    @property
    def late_indexes(self) -> list[LateIndex]:
        """The indexes that may still be missing after an upgrade."""
        scripts = "\n".join(self.migrations.values())
        return [LateIndex(self.name, *found) for found in _LATE_INDEX.findall(scripts)]

    def required_by(self, number: int) -> int:
        """The lowest version that a release needs to start after the migration with this number."""
        compatible = _COMPATIBLE.search(self.migrations[number])
        return number if compatible is None else int(compatible[1])


class _RunsWork(Protocol):
    def __call__(self, work: Callable[[Connection], Awaitable[T]], /) -> Awaitable[T]: ...


async def upgrade(run: _RunsWork, schema: Schema) -> int:
    """Repeat `ensure_schema` while other sessions are in its way. `run` gives each try a connection.

    Raises:
        SchemaTooNew: a later release has made a change that this one cannot bear.
        ProjectionRefused: as for `find_version` and `ensure_schema`, or the tables were in use for an hour.
    """

    async def find_holders(connection: Connection) -> dict[str, str]:
        await end_silent(connection, schema.lock, schema.name)
        return await holders.of_schema(connection, schema.name, schema.lock)

    async def attempt(connection: Connection) -> int | dict[str, str]:
        """The earlier version, or the transactions that have used the schema throughout a failed try."""
        before = await find_holders(connection)
        try:
            return await ensure_schema(connection, schema)
        except asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError:
            return {key: name for key, name in (await find_holders(connection)).items() if key in before}

    if not await run(partial(_announce_upgrade, schema=schema)):
        return schema.version
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while not isinstance(found := await run(attempt), int):
        names = " and ".join(sorted(found.values())) or "other sessions"
        if time.monotonic() > deadline:
            raise ProjectionRefused(
                f"the schema {schema.name!r} was not upgraded, because it was still in use by {names} after"
                " an hour. Run `tidelog init` when that transaction has ended"
            )
        _logger.warning("The upgrade of the schema %s waits for %s, and will try again.", schema.name, names)
        # Each try holds up the users of the tables, so the next one waits until a holder has gone.
        for _ in range(_PAUSE_SECONDS):
            await asyncio.sleep(1)
            if not found or found.keys() - (await run(find_holders)).keys():
                break
    return found


async def _announce_upgrade(connection: Connection, schema: Schema) -> bool:
    """Whether the schema must be created or upgraded. An upgrade is logged, because it may have to wait."""
    stored = await find_version(connection, schema)
    if await _is_usable(connection, schema, stored):
        return False
    if 0 < stored.newest < schema.version:
        # A warning, since an application that has not configured its logging shows nothing below.
        _logger.warning(
            "Upgrading the schema %s from version %d to %d.", schema.name, stored.newest, schema.version
        )
    return True


async def ensure_schema(connection: Connection, schema: Schema) -> int:
    """Try once to create or upgrade the schema of the projection or of the log. Returns its earlier version.

    Raises:
        SchemaTooNew: as for `upgrade`.
        ProjectionRefused: the upgrade would lose something that a user has attached.
        LockNotAvailableError, DeadlockDetectedError: another session is in the way. Nothing has changed.
    """
    # In "read committed", the statements after the lock see what another process has migrated.
    async with long_transaction(connection):
        await connection.execute(NO_JIT)
        await connection.execute(
            "SELECT pg_advisory_xact_lock($1)", _MIGRATION_LOCK, timeout=_MIGRATION_SECONDS
        )
        stored = await read_version(connection, schema.name)
        if not await _is_usable(connection, schema, stored):
            if schema.lock is not None:
                await connection.execute(f"SET LOCAL lock_timeout = '{_WRITERS_SECONDS}s'")
                await connection.execute("SELECT pg_advisory_xact_lock($1)", schema.lock)
            await connection.execute(f"SET LOCAL lock_timeout = '{_LOCK_SECONDS}s'")
            await migrate(connection, schema)
    return min(stored.newest, schema.version)


async def find_version(connection: Connection, schema: Schema) -> StoredVersion:
    """The version of a schema in the database, even if this release does not support it.

    Raises:
        ProjectionRefused: the server is older than Postgres 15, or its encoding is not UTF-8.
    """
    _check_server(connection)
    return await read_version(connection, schema.name)


async def migrate(connection: Connection, schema: Schema, *, is_logged: bool = True) -> None:
    """Run the missing migrations and the functions in the caller's transaction. Raises as `ensure_schema`."""
    await _require_create(connection)
    stored = await read_version(connection, schema.name)
    await connection.execute(f'CREATE SCHEMA IF NOT EXISTS "{schema.name}"')
    # Otherwise a migration that fills a table from another one would silently miss rows.
    await connection.execute("SET LOCAL row_security = off")
    # The log's functions include `tidelog.enqueue`.
    async with keeping_attachments(connection, (schema.name, SCHEMA), _DROPPED):
        await connection.execute(
            f"CREATE {'' if is_logged else 'UNLOGGED'} TABLE IF NOT EXISTS schema_version"
            " (version integer PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now())"
        )
        async with schema.around(connection, stored.newest) if schema.around else nullcontext():
            await _apply_migrations(connection, schema, stored)
            await _apply_functions(connection, schema.functions)


async def _apply_migrations(connection: Connection, schema: Schema, stored: StoredVersion) -> None:
    """Run and record the numbered files that the schema lacks."""
    # The tables of a new schema are empty, so it gets all its indexes at once.
    late_index = r"CREATE INDEX \1 ON \2 \3;" if stored.newest == 0 else ""
    required = stored.required
    for number, script in schema.migrations.items():
        if number <= stored.newest:
            continue
        await _run(connection, _LATE_INDEX.sub(late_index, script))
        if schema.required_by(number) > required:
            required = schema.required_by(number)
            await record_required(connection, required, schema.last_row)
        if number > required:
            await record_addition(connection, number)


async def _run(connection: Connection, script: str) -> None:
    # asyncpg fails on a script that has only comments.
    await connection.execute(f"{script}\n;SELECT", timeout=_MIGRATION_SECONDS)


async def _apply_functions(connection: Connection, script: str) -> None:
    """Run `functions.sql`, but skip the views that need no change.

    Replacing a function blocks nobody. Replacing a view waits for every open transaction that has read it,
    and blocks all other readers meanwhile. The file itself skips the triggers that exist, for that reason.
    """
    position = 0
    for view in _VIEW.finditer(script):
        await _run(connection, script[position : view.start()])
        position = view.start() if await _needs_view(connection, *view.groups()) else view.end()
    await _run(connection, script[position:])


async def _needs_view(connection: Connection, name: str, query: str) -> bool:
    """Whether a view is missing or has another query. A table with its name stays in its place."""
    if await connection.fetchval(_IS_TABLE, name):
        return False
    stored = await connection.fetchval(_VIEW_QUERY, name, timeout=_MIGRATION_SECONDS)
    # Postgres rewrites the text of a query when it stores the view, and again when a dump is restored. A
    # draft view, created up to twice, gives both spellings to compare with the stored query.
    for _ in range(2):
        try:
            await _run(connection, f"SAVEPOINT draft; CREATE VIEW tidelog_draft AS {query}")
        except (asyncpg.UndefinedTableError, asyncpg.UndefinedColumnError) as error:
            # Only a rebuild brings back a table or column that a user has dropped. A rebuild needs an
            # upgraded schema, so the upgrade must not fail here.
            await connection.execute(_DROP_DRAFT)
            _logger.warning("The view %s cannot be created: %s. Run `tidelog rebuild`.", name, error.message)
            return False
        query = await connection.fetchval(_VIEW_QUERY, "tidelog_draft")
        await connection.execute(_DROP_DRAFT)
        if query == stored:
            return False
    return True


async def _require_create(connection: Connection) -> None:
    """Raise `ProjectionRefused` unless the role may create schemas."""
    grant = await connection.fetchval(_MISSING_GRANT)
    if grant is not None:
        raise ProjectionRefused(
            "the role may not create schemas in this database. Tidelog needs that right, even for schemas"
            " that exist. If another role owns Tidelog's schemas, run `tidelog init` or `rebuild` as that"
            f" role. Otherwise, as the owner of the database, run: {grant}"
        )


async def _is_usable(connection: Connection, schema: Schema, stored: StoredVersion) -> bool:
    """Whether this release can use the schema as it is. Raises `SchemaTooNew` if it never can."""
    if stored.newest < schema.version:
        return False
    if stored.required > schema.version:
        raise _too_new(schema, stored)
    if schema.is_damaged is None or not await connection.fetchval(schema.is_damaged):
        return True
    if stored.newest > schema.version:  # the repair would put older functions over newer ones
        raise _too_new(schema, stored)
    return False


def _too_new(schema: Schema, stored: StoredVersion) -> SchemaTooNew:
    return SchemaTooNew(
        f"the schema {schema.name!r} has version {stored.newest}, and this release of Tidelog supports"
        f" versions up to {schema.version}. Upgrade this process. To stay on this release, follow"
        " docs/runbooks/upgrading.md#going-back"
    )


def _check_server(connection: Connection) -> None:
    found = connection.get_server_version()
    if found.major < MIN_SERVER_MAJOR:
        raise ProjectionRefused(
            f"the server is Postgres {found.major}; Tidelog needs {MIN_SERVER_MAJOR} or later. Upgrade it"
        )
    encoding = connection.get_settings().server_encoding
    if encoding.upper().replace("-", "") != "UTF8":
        raise ProjectionRefused(
            f"the database is encoded in {encoding}; Tidelog needs one with ENCODING 'UTF8'"
        )
