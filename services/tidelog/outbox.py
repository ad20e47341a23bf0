"""Enqueues jobs in a transaction of the application (docs/how-to/transactions.md).

If the transaction is rolled back, the job never existed. Works with the connections of asyncpg, psycopg,
SQLAlchemy and Django.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Unpack, cast, overload

from msgspec.structs import replace

from tidelog.client.building.catalog import Catalog
from tidelog.client.building.enqueue_hooks import tags_from
from tidelog.client.building.job_options import JobOptions
from tidelog.client.building.job_request import JobRequest, request_of
from tidelog.client.building.newjob import NewJob, declared_job, new_job, with_same_id, with_store
from tidelog.client.invalid import InvalidCommand
from tidelog.client.outbox_keys import blocks_for_key, job_for_outbox
from tidelog.client.sending.declaring import as_declared_by, may_need_keys
from tidelog.client.sending.encoding import stored_for_outbox
from tidelog.encryption import Encryption
from tidelog.handler.context import catalog_of_running_job
from tidelog.log.command_headers import DECLARED, Header, split_command
from tidelog.values.codec import payload_reference
from tidelog.values.reference import Reference
from tidelog_events.bounds import MAX_PAYLOAD_BYTES
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.jsontext import Json, dumps, loads
from tidelog_events.wire import decode, to_wire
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
_SET: Final = "set_config('tidelog.outbox', CAST({} AS text), true) AS setting"
_ONLY_ASK: Final = f"""
SELECT coalesce((
    SELECT tidelog.enqueue(CAST({{}} AS text), prefix => CAST({{}} AS text)) FROM {_SET} WHERE EXISTS (
        SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('tidelog')
            AND proname = 'enqueue' AND 'without' = ANY(proargnames)
    )
), CAST(json_build_object() AS text))
"""  # noqa: S608  values are parameters
"""Returns the declarations of a wire name. The function of the last release would enqueue a job instead."""
_TYPES: Final = {
    "payload": "json",
    "due_time": "timestamptz",
    "deadline": "timestamptz",
    "expires_in": "double precision",
    "parents": "text[]",
    "tags": "json",
    "delays": "double precision[]",
}
_TYPES_BY_VALUE: Final = {str: "text", int: "integer", bool: "boolean", dict: "json"}
"""The types of all other parameters of `tidelog.enqueue` in SQL."""

_ANY: Final[Json] = {}
_ENCRYPTED: Final[Json] = {"encrypted": True}

recorders: Final[list[Callable[[Any, NewJob], None]]] = []
"""The callbacks of the open test harnesses that record jobs. The last one takes the place of Postgres."""


class _SqlCall(NamedTuple):
    """How to call `tidelog.enqueue`. It returns the declarations instead, if one contains what it `asks`."""

    prefix: str | None
    asks: Json = None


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
        new = declared_job(new_job(job, payload, options), catalog)
    else:
        new = new_job(with_store(catalog.request(job, payload), catalog.store_settings), None, options)
    new = new.tagged(tags_from(catalog.enqueue_hooks))
    encryption = encryption or catalog.encryption or new.encryption
    if new.bare is not None:
        return _ask_and_write(connection, new, prefix, encryption, _ANY, has_final_id=isinstance(job, NewJob))
    if encryption is None and may_need_keys(new, catalog.handled):
        return _ask_and_write(connection, new, prefix, None, _ENCRYPTED, has_final_id=True)
    return _write(connection, new, _SqlCall(prefix), encryption)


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


def _ask_and_write(
    connection: Any,
    job: NewJob,
    prefix: str | None,
    encryption: Encryption | None,
    asks: Json,
    *,
    has_final_id: bool,
) -> str | Awaitable[str]:
    """Write a job of another application. If the database knows its type, that takes a second statement."""
    undeclared = job
    if has_final_id and job.bare is not None:
        undeclared = job.with_bare(job.bare._replace(provisional=()))

    def write_as_declared(answer: str) -> str | Awaitable[str]:
        fields: Any = loads(answer.encode())
        declarations = {owner: decode(JobTypeDeclaration, dumps(each)) for owner, each in fields.items()}
        if not declarations:
            return _write(connection, undeclared, _SqlCall(prefix), encryption)
        declared = as_declared_by(declarations, job, has_keys=encryption is not None, is_awaited=False)
        return _write(
            connection,
            with_same_id(job, declared) if has_final_id else declared,
            _SqlCall(prefix),
            encryption,
        )

    async def finish(asking: Awaitable[str]) -> str:
        answer = await asking
        return answer if answer == job.job_id else await cast("Awaitable[str]", write_as_declared(answer))

    if (settings := _store_for(job, encryption)) is not None:  # a refusal would leave the payload there
        arguments = {"wire_name": job.wire_name, "prefix": settings.prefix, "setting": '{"asks":{}}'}
        answer = _fetch(connection, _ONLY_ASK, arguments)
    else:
        answer = _write(connection, undeclared, _SqlCall(prefix, asks), encryption)
    if not isinstance(answer, str):
        return finish(answer)
    return answer if answer == job.job_id else write_as_declared(answer)


def _store_for(job: NewJob, encryption: Encryption | None) -> Settings | None:
    """The settings of the store of large values, if a job's payload or its envelope may go there."""
    may_grow_large = encryption is not None and len(job.command().payload) > MAX_PAYLOAD_BYTES // 2
    return job.store_settings() if (job.needs_store or may_grow_large) and not recorders else None


def _write(
    connection: Any, new: NewJob, call: _SqlCall, encryption: Encryption | None = None
) -> str | Awaitable[str]:
    """Encrypt a job, store its large payload, and write it. Returns what SQL returns, perhaps later."""
    if blocks_for_key(encryption, new) and _is_async(connection):
        return _enqueue_after(partial(job_for_outbox, encryption, new), connection, call)
    new = job_for_outbox(encryption, new)
    if recorders:
        return _record(connection, new)
    if new.needs_store and (settings := new.store_settings()) is not None:
        if call.prefix not in (None, settings.prefix):
            raise ValueError(f"a large payload for {call.prefix!r} needs that TIDELOG_PREFIX and its store")
        call = call._replace(prefix=settings.prefix)  # no other installation would find the value
        if _is_async(connection):
            return _enqueue_large(connection, new, settings, call)
        if _is_in_store(connection, settings) and _execute(connection, _MAY_STORE, {}) == 1:
            new, arguments = _with_reference(new)
            _execute(connection, INSERT, arguments)
        else:
            new = stored_for_outbox(settings, new)
    if call.asks is not None:
        return _fetch(connection, *_statement(new, call))
    execution = _execute(connection, *_statement(new, call))
    return _finish(execution, new.job_id) if _is_async(connection) else new.job_id


def _fetch(connection: Any, template: str, arguments: Mapping[str, object]) -> str | Awaitable[str]:
    """As `_execute`, but it returns the statement's only value."""
    query = _for_driver(connection, template, arguments)

    async def fetch() -> str:
        if (flushing := _autoflush(connection)) is not None:
            await flushing
        with unrecorded():
            if hasattr(connection, "fetchval"):  # asyncpg
                return _only_value(await connection.fetchrow(*query))
            result = await connection.execute(*query)
            return _only_value(await result.fetchone() if hasattr(connection, "cursor") else result.one())

    if _is_async(connection):
        return fetch()
    _autoflush(connection)
    with unrecorded():
        if not hasattr(connection, "cursor"):  # SQLAlchemy
            return _only_value(connection.execute(*query).one())
        with connection.cursor() as cursor:
            cursor.execute(*query)
            return _only_value(cursor.fetchone())


def _only_value(row: Any) -> str:
    """A connection of psycopg may make its rows as dicts, or as scalars."""
    if isinstance(row, str):
        return row
    [value] = row.values() if isinstance(row, Mapping) else row
    return str(value)


async def _enqueue_large(connection: AsyncConnection, job: NewJob, settings: Settings, call: _SqlCall) -> str:
    done = _is_in_store(connection, settings) and await _execute(connection, _MAY_STORE, {})
    if done == "SELECT 1" or getattr(done, "rowcount", 0) == 1:
        job, arguments = _with_reference(job)
        await _execute(connection, INSERT, arguments)
    else:
        job = await asyncio.to_thread(stored_for_outbox, settings, job)
    return await cast("Awaitable[str]", _write(connection, job, call))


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


async def _enqueue_after(prepare: Callable[[], NewJob], connection: AsyncConnection, call: _SqlCall) -> str:
    """Enqueue a job that needs a blocking call for its data key first."""
    return await cast("Awaitable[str]", _write(connection, await asyncio.to_thread(prepare), call))


async def _finish(execution: Awaitable[object], job_id: str) -> str:
    await execution
    return job_id


def _statement(job: NewJob, call: _SqlCall) -> tuple[str, dict[str, str]]:
    """The call of `tidelog.enqueue` in SQL, and its arguments.

    They are the fields of the command and of its `retry`, except for the job id. The last one is the setting
    that `functions.sql` explains.
    """
    command = replace(job.command(), unvalidated=())  # the setting has that field
    fields: dict[str, Any] = {"queue": job.queue, "prefix": call.prefix, **to_wire(command)}
    del fields["type"], fields["job_id"]
    fields |= {"key": job.job_id.removeprefix(f"{job.queue}/"), "payload": command.payload.decode()}
    fields |= fields.pop("retry", {})
    types: dict[str, str] = {}
    arguments: dict[str, str] = {}
    for name, value in fields.items():
        if value is not None:
            kind = types[name] = _TYPES.get(name) or _TYPES_BY_VALUE[type(value)]
            text = value if isinstance(value, str) else dumps(value).decode()
            arguments[name] = f"{{{text[1:-1]}}}" if kind.endswith("[]") else text
    # Each value is sent as a string, since the drivers convert other types differently.
    given = ", ".join(f"{name} => CAST(CAST({{}} AS text) AS {kind})" for name, kind in types.items())
    arguments["setting"] = _setting(job, call.asks)
    return f"SELECT tidelog.enqueue({given}) FROM {_SET}", arguments  # noqa: S608  values are parameters


def _setting(job: NewJob, asks: Json) -> str:
    """An engine cannot complete a job whose payload it cannot read, and no declaration was known for it."""
    headers: tuple[Header, ...] = (DECLARED,)
    if job.bare is not None and not job.is_encrypted and Reference.parse(job.command().payload) is None:
        _, headers = split_command(job.sent_command())
    elif (command := job.command()).unvalidated:
        headers += split_command(command)[1]
    setting: dict[str, Json] = {"headers": [[name, value.decode()] for name, value in headers]}
    return dumps(setting if asks is None else setting | {"asks": asks}).decode()
