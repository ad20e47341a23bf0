"""A Django project in one file: views that enqueue, and handlers and observers that query."""

import asyncio
import os
from pathlib import Path

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections
from django.http import HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

from tidelog import App, Retry

address = conninfo_to_dict(os.environ["SHOP_DATABASE"])
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": address.pop("dbname"),
            "OPTIONS": {**address, "application_name": "shop"},
        }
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


@app.job("read-slowly", retry=ONCE)
async def read_slowly() -> int:
    """Keeps a cursor open until the file `continue` exists."""
    cursor = await sync_to_async(lambda: connection.chunked_cursor())()
    await sync_to_async(cursor.execute)("SELECT 42")
    await sync_to_async(Path("reading").touch)()
    while not await sync_to_async(Path("continue").exists)():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return await sync_to_async(read_and_close)(cursor)


def read_and_close(cursor) -> int:
    with cursor:
        return cursor.fetchone()[0]


@app.job("stay", retry=ONCE)
async def stay() -> None:
    await sync_to_async(Path("staying").touch)()
    await asyncio.Event().wait()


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
