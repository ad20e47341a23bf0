"""The programs of `test_sentry_records.py`. The arguments are a name and the address of Postgres."""

import asyncio
import inspect
import logging
import sys
from contextlib import closing

from tests.handler.sentry_file import start_sentry

if sys.argv[1] != "initialize_late":
    sentry = start_sentry()

import asyncpg

from tidelog import App, JobContext, NewJob, ObserverContext, Retry, Settings, running
from tidelog.outbox import enqueue
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.connector import Connector

DSN = sys.argv[2]
app = App(Settings(postgres=DSN, partitions=1))


def value():
    """It is computed, so that Sentry cannot quote it from this file or its variables."""
    return "deifissalc"[::-1]


def job(size=1):
    return NewJob("echo", {"value": value() * size})


async def only_enqueue():
    async with app.client() as client:
        with sentry.start_span(name="request"):
            await client.enqueue(job())
            await client.enqueue(job(100_000))
            with closing(app.sync_client()) as blocking:
                await asyncio.to_thread(blocking.enqueue, job())
            sentry.capture_message("done")


async def use_outbox():
    from tests.outbox.test_drivers import DRIVERS

    async def work_async(connection):
        await enqueue(connection, job(), app=app)
        await enqueue(connection, job(100_000), app=app)

    def work(connection):
        enqueue(connection, job(), app=app)
        enqueue(connection, job(100_000), app=app)

    with sentry.start_span(name="request"):
        for use in DRIVERS:
            if inspect.iscoroutinefunction(use):
                await use(DSN, work_async, commit=True)
            else:
                await asyncio.to_thread(use, DSN, work, commit=True)
        sentry.capture_message("done")


async def share_connections():
    from sqlalchemy import orm
    from tests.outbox.test_drivers import with_django, with_sqlalchemy_session

    class Base(orm.DeclarativeBase): ...

    class Order(Base):
        __tablename__ = "orders"
        number: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    def in_django(connection):
        enqueue(connection, job(), app=app)
        connection.cursor().execute("SELECT 'in Django'")

    def in_session(session):
        session.add(Order(number=1))
        enqueue(session, job(), app=app)

    first, second = await asyncpg.connect(DSN), await asyncpg.connect(DSN)
    await first.execute("CREATE TABLE orders (number integer)")
    await asyncio.gather(enqueue(first, job(), app=app), second.execute("SELECT 'meanwhile'"))
    await first.execute("SELECT 'afterwards'")
    await asyncio.to_thread(with_django, DSN, in_django, commit=True)
    with_sqlalchemy_session(DSN, in_session, commit=True)
    sentry.capture_message("done")


async def use_task_table():
    import django
    from django.conf import settings

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
    django.setup()
    from tidelog.django.task_table import TaskTable, create_table

    def work():
        create_table("default")
        table = TaskTable("default", "tidelog")
        assert table.exists()
        table.add("key", value().encode())
        sentry.capture_message("done")

    await asyncio.to_thread(work)


async def initialize_late():
    connection = await Connector(PostgresAddress.resolve(DSN), timeout=30).connect()
    sentry = start_sentry()
    heard = asyncio.Event()

    def report(*_):
        logging.getLogger("shop").error("from a listener")
        heard.set()

    with sentry.start_span(name="request"):
        await connection.execute("CREATE TABLE notes (note text)")
        await connection.executemany("INSERT INTO notes VALUES ($1)", [[value()]])
        await connection.copy_records_to_table("notes", records=[[value()]])
        await (await connection.prepare("SELECT $1::text")).fetch(value())
        async with connection.transaction():
            assert [row[0] async for row in connection.cursor("TABLE notes")] == [value(), value()]
        await connection.add_listener("news", report)
        await connection.fetchval("SELECT pg_notify('news', '')")
        await heard.wait()
        await connection.reset()
        try:
            await connection.fetch("SELECT $1::text, 1 / 0", value())
        except asyncpg.DivisionByZeroError:
            sentry.capture_exception()


async def run_everything():
    import httpx
    from fastapi import FastAPI

    from tidelog.monitor.app import Access, monitor_app
    from tidelog.observer.webhook import webhook

    logging.basicConfig(level=logging.INFO)
    loop, reported = asyncio.get_running_loop(), asyncio.Event()

    async def receive(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await reader.read()
        writer.close()

    receiver = await asyncio.start_server(receive, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{receiver.sockets[0].getsockname()[1]}/{value()}"
    hook = webhook(url, secret=bytes(16), allow_http_localhost=True)

    @app.observer("crm", states=["Succeeded"], start="beginning")
    async def post(ctx: ObserverContext) -> None:
        await hook(ctx)
        sentry.capture_message("posted")
        loop.call_soon_threadsafe(reported.set)

    @app.job("echo")
    async def echo(value: str) -> str:
        return value

    @app.job("query", retry=Retry(1))
    async def query(ctx: JobContext) -> None:
        connection = await asyncpg.connect(DSN)
        await ctx.client.get("default/posted")
        await enqueue(connection, job(), app=app)
        await connection.execute("SELECT 'in a handler'")
        await connection.close()
        sentry.capture_message("queried")

    monitor = monitor_app(
        app.settings, authorize=lambda _: Access.of("ann", "view sensitive enqueue", channel="api")
    )
    site = FastAPI()
    site.mount("/jobs", monitor)
    async with (
        running(app) as client,
        monitor.router.lifespan_context(site),
        httpx.ASGITransport(site) as transport,
    ):

        async def send(path, body):
            headers = {"Accept": "application/json", "MCP-Protocol-Version": "2025-06-18"}
            request = httpx.Request("POST", f"http://localhost/jobs/{path}", json=body, headers=headers)
            response = await transport.handle_async_request(request)
            assert response.is_success, await response.aread()
            return await response.aread()

        new = {"job_id": "default/posted", "wire_name": "echo", "payload": {"value": value()}}
        await send("api/v1/jobs", new)
        await client.call(NewJob("query", {}), timeout=60)
        for tool, arguments in [("enqueue", new), ("job", {"job_id": "default/posted"})]:
            call = {"name": tool, "arguments": arguments}
            shown = await send("mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call})
        assert value().encode() in shown, shown
        await reported.wait()


asyncio.run(globals()[sys.argv[1]]())
