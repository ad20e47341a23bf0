"""A Django project in one file: views that enqueue, and handlers and observers that query."""

import asyncio
import os
import threading
from contextlib import suppress
from pathlib import Path

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections, transaction
from django.http import HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

from tidelog import App, Retry, Step, StrictContext

address = conninfo_to_dict(os.environ["SHOP_DATABASE"])
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": address.pop("dbname"),
            "CONN_MAX_AGE": None,
            "OPTIONS": {**address, "application_name": "shop"},
        },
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
