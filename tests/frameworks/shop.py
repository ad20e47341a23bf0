"""A Django project in one file: views that enqueue, and handlers and observers that query."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from pathlib import Path

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.dispatch import receiver
from django.http import HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

from tidelog import App, Retry, Step, StrictContext

address = conninfo_to_dict(os.environ["SHOP_DATABASE"])
name = address.pop("dbname")


def with_pool(**options: object) -> dict:
    """With one connection, all users get the same one, and a leak stops them."""
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": name,
        "TIME_ZONE": "Asia/Tokyo",
        "OPTIONS": {**address, "pool": {"min_size": 1, "max_size": 1, "timeout": 10}, **options},
    }


settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": name,
            "CONN_MAX_AGE": None,
            "OPTIONS": {**address, "application_name": "shop"},
        },
        "pooled": with_pool() | {"CONN_HEALTH_CHECKS": True},
        # With `assume_role`, Django's pool cannot connect: it needs a connection to quote the role.
        "prepared": with_pool(options="-c role=pg_monitor", server_side_binding=True, prepare_threshold=0),
        "unused": {"ENGINE": "a_driver_that_is_not_installed"},
    },
)
django.setup()

app = App()
jobs = app.sync_client()
if "SHOP_USES_CLIENT_AT_IMPORT" in os.environ:
    jobs.resume_queue("default")
ONCE = Retry(max_attempts=1)


def backend() -> int:
    """The process of Postgres that serves this thread."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@app.job("plain", retry=ONCE)
def plain() -> int:
    return backend()


@app.job("async", retry=ONCE)
async def on_loop() -> int:
    return await sync_to_async(backend)()


def query(sql: str, *values: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, values)


def save(name: str) -> None:
    query("INSERT INTO receipts VALUES (%s)", name)


def locked_rows():
    with transaction.atomic():
        save("lost")
        yield from range(2)


@app.job("save", retry=ONCE)
def save_plainly(name: str) -> None:
    with transaction.atomic():
        save(name)


@app.job("save-async", retry=ONCE)
async def save_on_loop(name: str) -> None:
    await sync_to_async(save)(name)


@app.job("raise-in-generator", retry=ONCE)
def raise_in_generator() -> None:
    rows = locked_rows()
    for _ in rows:
        raise ConnectionError("the partner does not answer")


@app.job("return-in-atomic", retry=ONCE)
def return_in_atomic() -> None:
    transaction.atomic().__enter__()
    save("lost")


@app.job("return-in-atomic-async", retry=ONCE)
async def return_in_atomic_on_loop() -> None:
    await sync_to_async(return_in_atomic.function)()


@app.job("return-in-atomic-step", retry=ONCE)
def return_in_atomic_from_step(ctx: StrictContext) -> None:
    ctx.step_blocking(Step("save", retry=ONCE), return_in_atomic.function)


@app.job("charge", retry=ONCE)
async def charge() -> None:
    """Stays inside `atomic` until it is cancelled."""
    await sync_to_async(return_in_atomic.function)()
    await sync_to_async(Path("charging").touch)()
    await asyncio.Event().wait()


@app.job("enter-tenant", retry=ONCE)
def enter_tenant() -> None:
    query("SET search_path = acme")
    connection.schema_name = "acme"  # as backends for tenants do


@app.job("enter-tenant-async", retry=ONCE)
async def enter_tenant_on_loop() -> None:
    await sync_to_async(enter_tenant.function)()


@app.job("enter-tenant-in-own-loop", retry=ONCE)
def enter_tenant_in_own_loop() -> None:
    asyncio.run(sync_to_async(enter_tenant.function)())


@app.job("tenant-in-own-loop", retry=ONCE)
def tenant_in_own_loop() -> str | None:
    return asyncio.run(sync_to_async(tenant.function)())


@app.job("stuck", retry=ONCE, timeout=0.5)
async def stuck(patience: float | None = None) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(sync_to_async(query)("SELECT pg_sleep(3600)"), patience)


@app.job("tenant", retry=ONCE)
def tenant() -> str | None:
    return getattr(connection, "schema_name", None)


@app.job("count-threads", retry=ONCE)
async def count_threads() -> int:
    return sum(thread.name.startswith("ThreadPoolExecutor") for thread in threading.enumerate())


@app.observer("plain", states=["Succeeded"], wire_names=["plain"], start="beginning", retry=ONCE)
def observe(transition) -> None:
    note("plain", transition.job_id)


@app.observer("async", states=["Succeeded"], wire_names=["plain"], start="beginning", retry=ONCE)
async def observe_on_loop(transition) -> None:
    await sync_to_async(note)("async", transition.job_id)


def note(observer: str, job_id: str) -> None:
    backend()
    Path(f"{observer}-{job_id.partition('/')[2]}").touch()


def pooled_row(sql: str, alias: str = "pooled") -> tuple | None:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone() if cursor.description else None


def use_pool(marker: str) -> None:
    pooled_row("SELECT 1")
    Path(marker).touch()


shared_executor = ThreadPoolExecutor()


def use_pool_in_own_executor(marker: str) -> None:
    with ThreadPoolExecutor() as executor:
        executor.submit(use_pool, marker)


STARTERS = {
    "thread": lambda marker: threading.Thread(target=use_pool, args=(marker,)).start(),
    "own executor": use_pool_in_own_executor,
    "shared executor": lambda marker: shared_executor.submit(use_pool, marker),
    "thread and executor": lambda marker: threading.Timer(0, STARTERS["shared executor"], [marker]).start(),
    "to_thread": lambda marker: asyncio.to_thread(use_pool, marker),
    "not thread-sensitive": sync_to_async(use_pool, thread_sensitive=False),
}


@app.job("start", retry=ONCE)
def start(how: str, marker: str) -> None:
    if asyncio.iscoroutine(started := STARTERS[how](marker)):
        asyncio.run(started)


@app.job("start-async", retry=ONCE)
async def start_on_loop(how: str, marker: str) -> None:
    if asyncio.iscoroutine(started := STARTERS[how](marker)):
        await started


late_tasks = set()


def leave_task(marker: str) -> None:
    """The task queries once the test has created a file, and needs one session for both of its calls."""

    async def late() -> None:
        while not Path(f"{marker}-go").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
        await sync_to_async(pooled_row)("CREATE TEMPORARY TABLE late AS SELECT 1")
        await sync_to_async(pooled_row)("SELECT * FROM late")
        await sync_to_async(use_pool)(marker)

    late_tasks.add(asyncio.create_task(late()))


@app.job("leave-task", retry=ONCE)
async def leave_task_in_handler(marker: str) -> None:
    await sync_to_async(pooled_row)("SELECT 1")
    leave_task(marker)


@app.job("leave-task-in-step", retry=ONCE)
async def leave_task_in_step(ctx: StrictContext, marker: str) -> None:
    await ctx.step("leave", leave_task_in_handler.function, marker)


@app.chunk("leave-task-in-chunk", size=2, wait=0.01)
async def leave_task_in_chunk(marker: list[str]) -> None:
    leave_task(*marker)


@app.job("leave-task-in-observer", retry=ONCE)
def observed(marker: str) -> None: ...


@app.observer("leaving", states=["Succeeded"], wire_names=["leave-task-in-observer"], start="beginning")
async def leave_task_in_observer(transition) -> None:
    await asyncio.to_thread(pooled_row, "SELECT 1")
    leave_task(transition.wire_name)


def set_tenant() -> None:
    query("SET search_path = acme")


executor_with_initializer = ThreadPoolExecutor(1, initializer=set_tenant)


@app.job("use-initializer", retry=ONCE)
def use_initializer() -> list[str]:
    calls = [executor_with_initializer.submit(pooled_row, "SHOW search_path", "default") for _ in range(2)]
    found = [call.result()[0] for call in calls]
    executor_with_initializer.submit(connections.close_all).result()
    return found


@receiver(connection_created)
def limit_statements(connection, **_) -> None:
    if connection.alias != "default":
        connection.cursor().execute("SET statement_timeout = '1min'")


def as_request(function, *arguments):
    """Call a function outside of any attempt, as a web server in this process would."""

    def request():
        try:
            return function(*arguments)
        finally:
            connections.close_all()

    with ThreadPoolExecutor() as server:
        return Context().run(server.submit, request).result()


def change_session(alias: str) -> None:
    for statement in (
        "SET ROLE pg_read_all_stats",
        "SET TIME ZONE 'Europe/Berlin'",
        "SET search_path = acme",
        "CREATE TEMPORARY TABLE basket (item text)",
        "SELECT pg_advisory_lock(1)",
        "LISTEN orders",
        "NOTIFY orders",
        "PREPARE own AS SELECT 1",
    ):
        pooled_row(statement, alias)
    connections[alias].connection.read_only = True


def read_session(alias: str) -> list:
    with transaction.atomic(alias):
        row = pooled_row(
            """SELECT pg_backend_pid(), current_setting('role'), current_setting('TimeZone'),
            current_setting('statement_timeout'), current_setting('search_path'),
            current_setting('transaction_read_only'), to_regclass('basket')::text,
            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
            (SELECT count(*) FROM pg_listening_channels()),
            (SELECT count(*) FROM pg_prepared_statements WHERE from_sql)""",
            alias,
        )
    return [*row, len(list(connections[alias].connection.notifies(timeout=0)))]


@app.job("session", retry=ONCE)
def use_session(alias: str, user: str, changes: bool = False) -> list | None:
    function = change_session if changes else read_session
    return as_request(function, alias) if user == "request" else function(alias)


@app.job("leave-transaction", retry=ONCE)
def leave_transaction() -> None:
    transaction.set_autocommit(False, "pooled")
    pooled_row("SELECT pg_advisory_lock(1)")


waiting = []


def order(_):
    job = jobs.wait(jobs.enqueue(plain.job()))
    return HttpResponse(f"{job.state}")


def wait(_, key):
    job_id = jobs.enqueue(plain.job(), key=key, delay=3600)
    waiting.append(key)
    return HttpResponse(f"{jobs.wait(job_id, timeout=100).state}")


def cancel(_, key):
    return HttpResponse(f"{jobs.cancel(f'default/{key}')}")


def catalogue(_):
    """Has nothing to do with Tidelog."""
    # After `--preload`, all greenlets share Django's default connection, which only the first one may use.
    own = connections.create_connection("default")
    own.cursor().close()
    own.close()
    return HttpResponse(" ".join(["ok", *waiting]))


urlpatterns = [
    path("order", order),
    path("wait/<key>", wait),
    path("cancel/<key>", cancel),
    path("catalogue", catalogue),
]
application = get_wsgi_application()
