"""Enqueues jobs in a transaction of the application (docs/how-to/transactions.md).

If the transaction is rolled back, the job never existed. Works with the connections of asyncpg, psycopg,
SQLAlchemy and Django.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final, Protocol, Unpack, cast, overload

from tidelog.client.building.catalog import Catalog
from tidelog.client.building.enqueue_hooks import tags_from
from tidelog.client.building.job_options import JobOptions
from tidelog.client.building.job_request import JobRequest, request_of
from tidelog.client.building.newjob import NewJob, declared_job, new_job, with_store
from tidelog.client.invalid import InvalidCommand
from tidelog.client.sending.encoding import encrypted_for_outbox, stored_for_outbox
from tidelog.encryption import Encryption
from tidelog.handler.context import catalog_of_running_job
from tidelog.values.codec import payload_reference
from tidelog.values.reference import Reference
from tidelog_events.identity import is_generated
from tidelog_events.jsontext import dumps
from tidelog_events.wire import to_wire
from tidelog_postgres.address import PostgresAddress, is_postgres
from tidelog_postgres.unrecorded import unrecorded
from tidelog_projections.tables.large_values import INSERT

if TYPE_CHECKING:
    from tidelog.roles.worker.registry import JobRegistry
    from tidelog.settings import Settings

_MAY_STORE: Final = (
    "SELECT 1 FROM pg_class WHERE relnamespace = to_regnamespace('tidelog') AND relname = 'large_values'"
    " AND has_table_privilege(oid, 'INSERT')"
)
_TYPES: Final = {
    "payload": "json",
    "due_time": "timestamptz",
    "deadline": "timestamptz",
    "expires_in": "double precision",
    "parents": "text[]",
    "without": "text[]",
    "tags": "json",
    "delays": "double precision[]",
}
_TYPES_BY_VALUE: Final = {str: "text", int: "integer", bool: "boolean", dict: "json"}
"""The types of all other parameters of `tidelog.enqueue` in SQL."""

recorders: Final[list[Callable[[Any, NewJob], None]]] = []
"""The callbacks of the open test harnesses that record jobs. The last one takes the place of Postgres."""


class AnyApp(Protocol):
    """An `App`, which is in a higher layer."""

    registry: JobRegistry


class AsyncConnection(Protocol):
    """A connection of asyncpg, or an async one of psycopg or SQLAlchemy."""

    def execute(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        """Run a statement."""
        ...


class Executor(Protocol):
    """A connection or session of SQLAlchemy."""

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Run a statement."""
        ...


class HasCursor(Protocol):
    """A connection of psycopg or Django."""

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        """Open a cursor."""
        ...


class ForwardingConnection(Protocol):
    """`django.db.connection`, as pyright sees it without stubs: a proxy that has no methods of its own."""

    def __getattr__(self, name: str, /) -> Any: ...


@overload
def enqueue(
    connection: AsyncConnection,
    job: JobRequest | NewJob | str,
    payload: object = None,
    *,
    app: AnyApp | None = None,
    prefix: str | None = None,
    encryption: Encryption | None = None,
    **options: Unpack[JobOptions],
) -> Awaitable[str]: ...


@overload
def enqueue(
    connection: Executor | HasCursor | ForwardingConnection,
    job: JobRequest | NewJob | str,
    payload: object = None,
    *,
    app: AnyApp | None = None,
    prefix: str | None = None,
    encryption: Encryption | None = None,
    **options: Unpack[JobOptions],
) -> str: ...


def enqueue(
    connection: Any,
    job: JobRequest | NewJob | str,
    payload: object = None,
    *,
    app: AnyApp | None = None,
    prefix: str | None = None,
    encryption: Encryption | None = None,
    **options: Unpack[JobOptions],
) -> str | Awaitable[str]:
    """Enqueue a job in the transaction of a connection. Returns the job's id.

    With an async connection, write `await enqueue(...)`. Errors of Postgres are those of the driver.

    Args:
        connection: a connection of asyncpg, psycopg or Django, or a connection or session of SQLAlchemy.
        job: what `handler.job(...)` returned, a `NewJob`, or a wire name, which means its declaration.
        payload: any JSON value. Only with a wire name.
        app: the application whose job types, enqueue hooks and encryption apply. By default that of the
            job's handler, of the running job, or of the Django project.
        prefix: `TIDELOG_PREFIX`. Only needed if several installations use the database.
        encryption: replaces the application's. A data key is created outside of the transaction, on its own
            connection.
        options: the options of `NewJob`, as for `client.enqueue`.

    Raises:
        InvalidCommand, PayloadTooLarge, WireNameTooLong, TooManyParents: the job is malformed, or its
            application is unknown.
        KeyStoreUnavailable: the data key cannot be read or created.
        StoreUnavailable: a large payload cannot be stored.
        ValueError: the options contradict each other, or a time has no time zone.
    """
    if not isinstance(job, NewJob | str):
        request_of(job, payload)  # explains what else was passed
    catalog = _catalog_of(job) if app is None else app.registry.catalog
    if isinstance(job, NewJob):
        new = declared_job(new_job(job, payload, options), catalog).with_final_id()
    else:
        new = new_job(with_store(catalog.request(job, payload), catalog.store_settings), None, options)
    new = new.tagged(tags_from(catalog.enqueue_hooks))
    return _write(connection, new, prefix, encryption or catalog.encryption or new.encryption)


def _catalog_of(job: JobRequest | NewJob | str) -> Catalog:
    """The application of a job, if the caller has named none. Raises `InvalidCommand` if none is known."""
    if not isinstance(job, str) and job.enqueue_hooks is not None:
        return Catalog(job.encryption, job.store_settings, list(job.enqueue_hooks))
    wire_name = job if isinstance(job, str) else job.wire_name
    if (catalog := catalog_of_running_job() or _catalog_of_project(wire_name)) is not None:
        return catalog
    raise InvalidCommand(
        "app",
        f"the outbox does not know the application of the job {wire_name!r}, so the job could lose its "
        "queue, its keys, its enqueue hooks or its encryption. Pass app=… to outbox.enqueue",
    )


def _catalog_of_project(wire_name: str) -> Catalog | None:
    """The application that a Django project names, or the only one in its modules of jobs and tasks.

    None if the job type belongs to another one, whose queue and encryption the job would lose.
    """
    from tidelog.settings import current_project  # pydantic takes long to import

    if (project := current_project()) is None:
        return None
    project.import_jobs()
    catalogs = cast("list[Catalog]", project.catalogs())  # settings are in a lower layer
    return catalogs[0] if len(catalogs) == 1 and not catalogs[0].is_foreign(wire_name) else None


def _write(
    connection: Any, new: NewJob, prefix: str | None, encryption: Encryption | None = None
) -> str | Awaitable[str]:
    """Encrypt a job, store its large payload, and write it. Returns its id, or an awaitable of the id."""
    if not new.is_encrypted and (encryption is not None or new.needs_encryption):
        if _is_async(connection) and encryption is not None and new.data_key is not None:
            return _enqueue_after(partial(encrypted_for_outbox, encryption, new), connection, prefix)
        new = encrypted_for_outbox(encryption, new)
    if recorders:
        return _record(connection, new)
    if new.needs_store and (settings := new.store_settings()) is not None:
        if prefix not in (None, settings.prefix):
            raise ValueError(f"a large payload for {prefix!r} needs that TIDELOG_PREFIX and its store")
        prefix = settings.prefix  # no other installation would find the value
        if _is_async(connection):
            return _enqueue_large(connection, new, settings)
        if _is_in_store(connection, settings) and _execute(connection, _MAY_STORE, {}) == 1:
            new, arguments = _with_reference(new)
            _execute(connection, INSERT, arguments)
        else:
            new = stored_for_outbox(settings, new)
    if _is_left_to_sql(new):
        return _enqueue_bare(connection, new, prefix)
    execution = _execute(connection, *_statement(new, prefix))
    return _finish(execution, new.job_id) if _is_async(connection) else new.job_id


def _is_left_to_sql(job: NewJob) -> bool:
    """Whether the application lacks the job's type, and the database and the engine can read its payload."""
    return job.bare is not None and not job.is_encrypted and Reference.parse(job.command().payload) is None


def _enqueue_bare(connection: Any, job: NewJob, prefix: str | None) -> str | Awaitable[str]:
    """Let the declaration that workers have announced choose the job's id."""
    call = _for_driver(connection, *_statement(job, prefix))

    async def fetch() -> str:
        if (flushing := _autoflush(connection)) is not None:
            await flushing
        with unrecorded():
            if hasattr(connection, "fetchval"):  # asyncpg
                return _known_id(job, await connection.fetchval(*call))
            result = await connection.execute(*call)
            return _known_id(
                job,
                _only_value(await result.fetchone()) if hasattr(connection, "cursor") else result.scalar(),
            )

    if _is_async(connection):
        return fetch()
    _autoflush(connection)
    with unrecorded():
        if not hasattr(connection, "cursor"):  # SQLAlchemy
            return _known_id(job, connection.execute(*call).scalar())
        with connection.cursor() as cursor:
            cursor.execute(*call)
            return _known_id(job, _only_value(cursor.fetchone()))


def _only_value(row: Any) -> Any:
    """A connection of psycopg may make its rows as dicts."""
    [value] = row.values() if isinstance(row, Mapping) else row
    return value


def _known_id(job: NewJob, job_id: str | None) -> str:
    if job_id is None:
        raise InvalidCommand(
            "key",
            f"the job type {job.wire_name!r} declares a key that the database cannot derive from these "
            "arguments. Roll back, and add the type to App(job_types=[...])",
        )
    return job_id


async def _enqueue_large(connection: AsyncConnection, job: NewJob, settings: Settings) -> str:
    done = _is_in_store(connection, settings) and await _execute(connection, _MAY_STORE, {})
    if done == "SELECT 1" or getattr(done, "rowcount", 0) == 1:
        job, arguments = _with_reference(job)
        await _execute(connection, INSERT, arguments)
    else:
        job = await asyncio.to_thread(stored_for_outbox, settings, job)
    return await cast("Awaitable[str]", _write(connection, job, settings.prefix))


def _with_reference(job: NewJob) -> tuple[NewJob, dict[str, object]]:
    """The job without its large payload, and the arguments that insert the payload."""
    reference = Reference.new(payload := bytes(job.command().payload))
    return job.with_reference(payload_reference(reference, payload)), {"id": reference.id, "value": payload}


def _is_in_store(connection: Any, settings: Settings) -> bool:
    """Whether a connection is known to reach the database of the large values.

    The payload is then inserted on it. Behind a pooler, a second connection may wait for the first one.
    """
    if settings.large_values != "postgres" or not is_postgres(settings.postgres):
        return False
    address = PostgresAddress.parse(settings.postgres)
    places = [(host, port or 5432, address.options.get("dbname")) for host, port in address.hosts if host]
    with suppress(Exception):  # a session of SQLAlchemy may have several databases
        if hasattr(connection, "fetchval"):  # asyncpg
            at, database = connection._addr, connection._params.database  # noqa: SLF001
            host, port = at.split("/.s.PGSQL.") if isinstance(at, str) else at
            return (host, int(port), database) in places
        if hasattr(connection, "ensure_connection"):  # Django
            connection.ensure_connection()
            connection = connection.connection
        if hasattr(connection, "cursor"):  # psycopg
            return (connection.info.host, connection.info.port, connection.info.dbname) in places
        url = (connection.get_bind() if hasattr(connection, "get_bind") else connection).engine.url
        return (
            url.query.get("host", url.host),
            int(url.query.get("port", url.port or 5432)),
            url.database,
        ) in places
    return False


def _execute(connection: Any, template: str, arguments: Mapping[str, object]) -> Any:
    """Run a statement with `{}` for each argument. Returns its number of rows, or an awaitable result."""
    if _is_async(connection):
        return _execute_async(connection, template, arguments)
    _autoflush(connection)
    with unrecorded():
        if hasattr(connection, "cursor"):  # psycopg and Django
            with connection.cursor() as cursor:
                cursor.execute(*_for_driver(connection, template, arguments))
                return cursor.rowcount
        result = connection.execute(*_for_driver(connection, template, arguments))
        result.close()
        return result.rowcount


async def _execute_async(connection: Any, template: str, arguments: Mapping[str, object]) -> Any:
    if (flushing := _autoflush(connection)) is not None:
        await flushing
    with unrecorded():
        return await connection.execute(*_for_driver(connection, template, arguments))


def _autoflush(connection: Any) -> Any:
    """Let a session of SQLAlchemy flush now what our statement would flush, so that Sentry records that.

    Since 2.1, which has added `merge_all`, that method and statements flush by the same rule. `flush` would
    ignore `no_autoflush`, and raise in a listener of a flush. An async session returns an awaitable.
    """
    return connection.merge_all([]) if hasattr(connection, "merge_all") else None


def _for_driver(connection: Any, template: str, arguments: Mapping[str, object]) -> tuple[object, ...]:
    """The arguments of the driver's `execute`."""
    values = list(arguments.values())
    if hasattr(connection, "fetchval"):  # asyncpg
        numbers = [f"${number}" for number in range(1, len(values) + 1)]
        return template.format(*numbers), *values
    if hasattr(connection, "cursor"):  # psycopg and Django
        return template.format(*["%s"] * len(values)), values
    from sqlalchemy import text

    clause = text(template.format(*(f":{name}" for name in arguments)))
    return clause.execution_options(preserve_rowcount=True), arguments


def _record(connection: Any, job: NewJob) -> str | Awaitable[str]:
    recorder = recorders[-1]

    def record() -> str:
        recorder(connection, job)
        return job.job_id

    async def when_awaited() -> str:
        return record()

    return when_awaited() if iscoroutinefunction(getattr(connection, "execute", None)) else record()


def _is_async(connection: Any) -> bool:
    return hasattr(connection, "fetchval") or iscoroutinefunction(getattr(connection, "execute", None))


async def _enqueue_after(
    prepare: Callable[[], NewJob], connection: AsyncConnection, prefix: str | None
) -> str:
    """Enqueue a job that needs a blocking call for its data key first."""
    return await cast("Awaitable[str]", _write(connection, await asyncio.to_thread(prepare), prefix))


async def _finish(execution: Awaitable[object], job_id: str) -> str:
    await execution
    return job_id


def _statement(job: NewJob, prefix: str | None) -> tuple[str, dict[str, str]]:
    """The call of `tidelog.enqueue` in SQL, and its arguments.

    They are the fields of the command and of its `retry`, except for the job id.
    """
    command = job.command()
    fields: dict[str, Any] = {"queue": job.queue, "prefix": prefix, **to_wire(command)}
    del fields["type"], fields["job_id"]
    fields |= {"key": job.job_id.removeprefix(f"{job.queue}/"), "payload": command.payload.decode()}
    fields |= fields.pop("retry", {})
    has_own_id = not is_generated(job.command_id)  # engines then cannot tell that the job is complete
    if job.bare is not None and _is_left_to_sql(job):
        fields |= dict.fromkeys(job.bare.provisional if has_own_id else ("command_id", *job.bare.provisional))
        fields["without"] = [name for name in job.bare.without if fields.get(name) is None] or None
    elif has_own_id and job.overrides_type:
        fields["complete"] = True
    types: dict[str, str] = {}
    arguments: dict[str, str] = {}
    for name, value in fields.items():
        if value is not None:
            kind = types[name] = _TYPES.get(name) or _TYPES_BY_VALUE[type(value)]
            text = value if isinstance(value, str) else dumps(value).decode()
            arguments[name] = f"{{{text[1:-1]}}}" if kind.endswith("[]") else text
    # Each value is sent as a string, since the drivers convert other types differently.
    given = ", ".join(f"{name} => CAST(CAST({{}} AS text) AS {kind})" for name, kind in types.items())
    return f"SELECT tidelog.enqueue({given})", arguments
