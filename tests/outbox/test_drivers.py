"""Jobs are enqueued in the transactions of each driver."""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import asyncpg
import django
import psycopg
import pytest
import sqlalchemy
from django.apps import apps
from django.conf import settings as django_settings
from django.db.utils import ConnectionHandler
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from tests.log.conformance.cluster import read_to_end
from tests.providers.postgres import create_database, drop_database

from tidelog import App, Debounce, Retry, Settings, Signal
from tidelog.client.building.newjob import NewJob
from tidelog.client.sending.encoding import open_codec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.topics import Topics
from tidelog.outbox import enqueue
from tidelog_events.commands import Enqueue
from tidelog_events.wire import decode
from tidelog_projections.projection import Projection

Work = Callable[[Any], Any]


async def with_asyncpg(dsn: str, work: Work, *, commit: bool) -> None:
    connection = await asyncpg.connect(dsn)
    transaction = connection.transaction()
    await transaction.start()
    await work(connection)
    await (transaction.commit() if commit else transaction.rollback())
    await connection.close()


async def with_psycopg_async(dsn: str, work: Work, *, commit: bool) -> None:
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        await work(connection)
        await (connection.commit() if commit else connection.rollback())


def with_psycopg(dsn: str, work: Work, *, commit: bool) -> None:
    with psycopg.connect(dsn) as connection:
        work(connection)
        connection.commit() if commit else connection.rollback()


def with_sqlalchemy(dsn: str, work: Work, *, commit: bool) -> None:
    engine = sqlalchemy.create_engine(_url(dsn, "psycopg"))
    with engine.connect() as connection:
        work(connection)
        connection.commit() if commit else connection.rollback()
    engine.dispose()


def with_sqlalchemy_session(dsn: str, work: Work, *, commit: bool) -> None:
    engine = sqlalchemy.create_engine(_url(dsn, "psycopg"))
    with Session(engine) as session:
        work(session)
        session.commit() if commit else session.rollback()
    engine.dispose()


async def with_sqlalchemy_async(dsn: str, work: Work, *, commit: bool) -> None:
    engine = create_async_engine(_url(dsn, "asyncpg"))
    async with engine.connect() as connection:
        await work(connection)
        await (connection.commit() if commit else connection.rollback())
    await engine.dispose()


async def with_sqlalchemy_async_session(dsn: str, work: Work, *, commit: bool) -> None:
    engine = create_async_engine(_url(dsn, "asyncpg"))
    async with AsyncSession(engine) as session:
        await work(session)
        await (session.commit() if commit else session.rollback())
    await engine.dispose()


def with_django(dsn: str, work: Work, *, commit: bool) -> None:
    if not django_settings.configured:
        django_settings.configure()
    if not apps.ready:
        django.setup()
    names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "HOST": "host", "PORT": "port"}
    parts = conninfo_to_dict(dsn)
    database = {name: parts.get(key) or "" for name, key in names.items()}
    database["ENGINE"] = "django.db.backends.postgresql"
    connection = ConnectionHandler({"default": database})["default"]
    connection.set_autocommit(False)
    work(connection)
    connection.commit() if commit else connection.rollback()
    connection.close()


def _url(dsn: str, driver: str) -> str:
    return dsn.replace("postgresql://", f"postgresql+{driver}://", 1)


DRIVERS: Final[list[Callable[..., Awaitable[None] | None]]] = [
    with_asyncpg,
    with_psycopg_async,
    with_psycopg,
    with_sqlalchemy,
    with_sqlalchemy_session,
    with_sqlalchemy_async,
    with_sqlalchemy_async_session,
    with_django,
]


@pytest.mark.parametrize("use", DRIVERS, ids=lambda driver: driver.__name__.removeprefix("with_"))
async def test_a_job_exists_if_its_transaction_is_committed(
    use: Callable[..., Awaitable[None] | None], postgres_dsn: str
) -> None:
    """The command in the log is the one that a client sends, without a field that older engines refuse."""
    jobs = [
        NewJob("send-invoice", {"order": "ü\x00'", "total": 0.5}, queue="billing"),
        NewJob(
            "resize",
            [],
            queue="images",
            key="a:1@b",
            due=datetime(2031, 2, 3, 4, 5, 6, 7, UTC),
            parents=["billing/a", "billing/b=c"],
            mode="OnAnyTerminal",
            tags=["urgent", {"customer": 'é"42'}],
            retry=Retry(max_attempts=3, delays=[0.5, 30], max_expiries=0),
            trace_context="00-ab-cd-01",
            workflow_id="%s :x $1",
            priority="high",
            signal=Signal("paid-42", timeout=0.5),
            concurrency_key="tenant 7",
            unique_key="{resize}",
            on_conflict="replace",
            actor="ann",
            command_id="again",
        ),
        NewJob("book", queue="ledger", order_key="account 7", deadline=datetime(2031, 2, 3, tzinfo=UTC)),
        NewJob("remind", queue="reminders", delay=5, expires_in=90.5, cancel_at_deadline=True),
        NewJob("remind", queue="carts", unique_key="cart", on_conflict="replace_half_done"),
        NewJob("send", queue="webhooks", order_key="endpoint", continue_on_failure=True),
        NewJob("meter", queue="meters", debounce=Debounce('é"1', quiet=0.5, at_most=900), expires_in=60),
        NewJob("report", queue="reports", batch=True),
        NewJob("plain", queue="plain", priority="normal", order_key=False),
        NewJob("resize", {"image": 1}, queue="batches", member_of="batches/report"),
    ]
    ids: list[str] = []

    def enqueue_both(connection: Any) -> Any:
        results = [enqueue(connection, job, app=App()) for job in jobs]
        if isinstance(results[0], str):
            ids.extend(results)
            return None

        async def finish() -> None:
            ids.extend([await result for result in results])

        return finish()

    topics = Topics()
    async with await PostgresLog.open(postgres_dsn) as log:
        await log.create_topics(topics.specs(partitions=3))
        for commit in (False, True):
            if inspect.iscoroutinefunction(use):
                await use(postgres_dsn, enqueue_both, commit=commit)
            else:
                await asyncio.to_thread(use, postgres_dsn, enqueue_both, commit=commit)
        assert ids == [job.job_id for job in jobs] * 2
        found = [record for number in range(3) for record in await read_to_end(log, topics.commands, number)]
    commands = {record.key: decode(Enqueue, record.value or b"") for record in found}
    assert commands == {job.queue.encode(): job.command() for job in jobs}


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)


@pytest.mark.parametrize("autoflush", [True, False])
async def test_a_session_flushes_as_for_any_other_statement(autoflush: bool, postgres_dsn: str) -> None:
    async with await PostgresLog.open(postgres_dsn) as log:
        await log.create_topics(Topics().specs(partitions=1))
    with psycopg.connect(postgres_dsn) as connection:
        connection.execute("CREATE TABLE orders (number serial)")
    numbers = []

    def add_order(session: Any) -> Order:
        session.autoflush = autoflush
        session.add(order := Order())
        return order

    def work(session: Any) -> None:
        order = add_order(session)
        enqueue(session, "ship", app=App())
        numbers.append(order.number)

    async def work_async(session: AsyncSession) -> None:
        order = add_order(session)
        await enqueue(session, "ship", app=App())
        numbers.append(order.number)

    await asyncio.to_thread(with_sqlalchemy_session, postgres_dsn, work, commit=True)
    await with_sqlalchemy_async_session(postgres_dsn, work_async, commit=True)
    assert numbers == ([1, 2] if autoflush else [None, None])


@pytest.mark.parametrize("use", DRIVERS, ids=lambda driver: driver.__name__.removeprefix("with_"))
async def test_a_large_payload_is_stored_in_the_transaction_if_its_database_has_the_store(
    use: Callable[..., Awaitable[None] | None], postgres_dsn: str
) -> None:
    """A second connection could wait for a pool that the application's transactions have used up."""
    settings, text = Settings(postgres=postgres_dsn, large_values="postgres"), "ü'%s :x\\" * 20_000
    job = App(settings).job("echo")(lambda text: text).job(text)
    async with (
        await PostgresLog.open(postgres_dsn) as log,
        await Projection.connect(postgres_dsn, migrate=True),
    ):
        await log.create_topics(settings.topics.specs(partitions=1))
        for commit in (False, True):
            run = partial(use, postgres_dsn, lambda connection: enqueue(connection, job), commit=commit)
            await (run() if inspect.iscoroutinefunction(use) else asyncio.to_thread(run))
        [record] = await read_to_end(log, settings.topics.commands, 0)
    async with open_codec(None, settings) as codec:
        assert len(await codec.large.store.ids()) == 1
        assert json.loads(await codec.load(decode(Enqueue, record.value).payload)) == {"text": text}


@pytest.mark.parametrize("obstacle", ["another database", "a role without the grant"])
async def test_a_large_payload_takes_its_own_connection_if_that_of_the_caller_cannot_store_it(
    postgres_server: str, postgres_dsn: str, obstacle: str
) -> None:
    other = await create_database(postgres_server)  # it still has tables from before a move
    settings = Settings(
        postgres=other if obstacle == "another database" else postgres_dsn, large_values="postgres"
    )
    job = App(settings).job("echo")(lambda text: text).job("x" * 100_000)
    try:
        for dsn in (other, postgres_dsn):
            async with await PostgresLog.open(dsn) as log, await Projection.connect(dsn, migrate=True):
                await log.create_topics(settings.topics.specs(partitions=1))
        async with await psycopg.AsyncConnection.connect(postgres_dsn) as connection:
            if obstacle == "a role without the grant":
                await connection.execute(
                    "GRANT USAGE ON SCHEMA tidelog, tidelog_log TO pg_monitor;"
                    " GRANT ALL ON ALL TABLES IN SCHEMA tidelog_log TO pg_monitor;"
                    " GRANT ALL ON ALL SEQUENCES IN SCHEMA tidelog_log TO pg_monitor;"
                    " GRANT ALL ON ALL FUNCTIONS IN SCHEMA tidelog, tidelog_log TO pg_monitor;"
                    " SET LOCAL ROLE pg_monitor"
                )
            await enqueue(connection, job)
        async with open_codec(None, settings) as codec:
            assert len(await codec.large.store.ids()) == 1
    finally:
        await drop_database(postgres_server, other)
