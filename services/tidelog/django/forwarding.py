"""Takes tasks from a database without an outbox to the log, so that no crash and no outage loses one.

1. `enqueue` inserts the task into the `TaskTable`, within the application's transaction.
2. After the commit, the same thread sends the oldest rows of the table, and deletes them.
3. Workers send the rows that are left.

Nobody locks a row, so two processes may send the same task. Engines recognize the repeat by its id.
Each sender begins with the oldest row, so no task overtakes one that was committed before it was enqueued.
"""

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Final

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from tidelog.app import App
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.invalid import CommandRefused
from tidelog.client.methods.base import send_encoded
from tidelog.client.outbox_keys import job_for_outbox
from tidelog.client.sending.encoding import stored_command
from tidelog.client.sync import SyncClient, without_await
from tidelog.django.configuration import table_aliases
from tidelog.django.task_table import TaskRow, TaskTable
from tidelog.util.clock import Reminder
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog.values.errors import StoreUnavailable
from tidelog.values.reference import needs_store
from tidelog_events.bounds import MAX_PAYLOAD_BYTES
from tidelog_events.codec import encode_command
from tidelog_events.commands import Enqueue
from tidelog_events.wire import Unreadable, decode

_logger: Final = logging.getLogger("tidelog.django")

_SEND_SECONDS: Final = 3.0
"""How long a request may wait for the log after its commit."""
_PAUSE_SECONDS: Final = 30.0
"""After a failure, a process leaves its tasks to the workers for this long, so that few requests wait."""
_POLL_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 60.0
"""How often a worker tries the rows that are set aside, and a database that has no table."""

_paused_until: Final[dict[str, float]] = {}
"""By alias, on the monotonic clock."""


def enqueue(app: App, alias: str, job: NewJob) -> None:
    """Enqueue a task in the open transaction of a database, or at once. It raises no error of the log.

    Raises:
        ImproperlyConfigured: the database has no table for tasks.
        KeyStoreUnavailable: the task's data key cannot be read or created.
    """
    job = job_for_outbox(app.encryption, job)
    command = job.command()
    if alias not in table_aliases():  # the project has no database, so it has nothing to commit
        _send_at_once(app, command, DEFAULT_TIMEOUT)
        return
    connection, table = connections[alias], TaskTable(alias, app.settings.prefix)
    if not table.exists():
        raise ImproperlyConfigured(
            f"The database {alias!r} has no table for Tidelog's tasks, so the task was not enqueued. Run "
            f"`python manage.py migrate --database {alias}`."
        )
    is_in_transaction = connection.in_atomic_block or not connection.get_autocommit()
    if not is_in_transaction and not _is_paused(alias) and table.newest_id() is None:
        with _leaving_to_workers(alias):  # a row would cost two commits, and wait for SQLite's writer
            _send_at_once(app, command, _SEND_SECONDS)
            return
    table.add(job.job_id.partition("/")[2], encode_command(command))
    if connection.in_atomic_block or connection.get_autocommit():  # Django reports no manual commit
        connection.on_commit(partial(_after_commit, app, table))


def _after_commit(app: App, table: TaskTable) -> None:
    """Send one batch for each task of the transaction. So no request has to work off a whole backlog."""
    if not _is_paused(table.alias):
        with _leaving_to_workers(table.alias):
            if (newest := table.newest_id()) is not None:
                _forward(app, table, table.oldest(newest))


def _is_paused(alias: str) -> bool:
    return time.monotonic() < _paused_until.get(alias, -inf)


@contextmanager
def _leaving_to_workers(alias: str) -> Iterator[None]:
    """Only log an error: the task will run, so its caller must not take it for failed and repeat it."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  of the log, or of any database driver
        _paused_until[alias] = time.monotonic() + _PAUSE_SECONDS
        _logger.warning("Tasks wait in the database %r until a worker sends them. %s", alias, _cause(error))


@contextmanager
def relaying(app: App) -> Iterator[None]:
    """Send the rows that are left during the block. Each database has a thread, so none blocks another."""
    stop = threading.Event()
    for alias in table_aliases():
        relay = _TableRelay(app, TaskTable(alias, app.settings.prefix), stop)
        threading.Thread(target=relay.run, name=f"tidelog-tasks-{alias}", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


class _TableRelay:
    """Polls a table, and sends the rows that were already there at its previous poll.

    A newer row is probably being sent. Deleting it could make a transaction of SQLite fail that has only read
    so far, so a relay does not write while all is well.
    """

    def __init__(self, app: App, table: TaskTable, stop: threading.Event) -> None:
        self._app = app
        self._table = table
        self._stop = stop
        self._seen_id: int | None = None
        self._retry_at = -inf
        self._has_table = False

    def run(self) -> None:
        reminder = Reminder()
        while not self._stop.is_set():
            try:
                self._poll()
            except Exception as error:  # noqa: BLE001  of the log, or of any database driver
                message = "The tasks that may wait in the database %r are not sent; retrying. %s"
                _logger.log(reminder.log_level, message, self._table.alias, _cause(error))
            self._stop.wait(_POLL_SECONDS)

    def _poll(self) -> None:
        is_retry_due = time.monotonic() >= self._retry_at
        if not (self._has_table or is_retry_due):
            return
        connection = connections[self._table.alias]
        try:
            connection.set_autocommit(True)
            self._has_table = self._table.exists()
            if is_retry_due:
                if self._has_table:
                    self._table.take_back_all()
                self._retry_at = time.monotonic() + _RETRY_SECONDS
            if self._has_table:
                self._send_seen_rows()
        finally:
            connection.close()

    def _send_seen_rows(self) -> None:
        up_to, self._seen_id = self._seen_id, self._table.newest_id()
        while up_to is not None and not self._stop.is_set() and (rows := self._table.oldest(up_to)):
            _forward(self._app, self._table, rows)


def _forward(app: App, table: TaskTable, rows: Sequence[TaskRow]) -> None:
    """Send rows and delete them. A row that cannot be sent is set aside, and ends the batch."""
    client = app.sync_client()
    commands: dict[int, Enqueue] = {}
    for row in rows:
        try:
            commands[row.id] = _with_small_payload(client, decode(Enqueue, row.command))
        except (Unreadable, CommandRefused, StoreUnavailable) as error:
            table.set_aside(row.id)
            message = "The task %s in the database %r cannot be sent. Workers try again every minute. %s"
            _logger.error(message, row.job_key, table.alias, _cause(error))  # noqa: TRY400
            break
    if commands:
        _send(client, list(commands.values()), timeout=_SEND_SECONDS)
        table.delete(commands)


def _send_at_once(app: App, command: Enqueue, timeout: float) -> None:
    client = app.sync_client()
    _send(client, [_with_small_payload(client, command)], timeout=timeout)


def _with_small_payload(client: SyncClient, command: Enqueue) -> Enqueue:
    is_large = needs_store(command.payload, MAX_PAYLOAD_BYTES)
    return _store(client, command, timeout=_SEND_SECONDS) if is_large else command


@without_await
async def _store(client: Client, command: Enqueue, *, timeout: float) -> Enqueue:  # noqa: ARG001
    """Put a large payload into its store, which may take longer. `timeout` is for opening the client."""
    return await stored_command(client.codec, command)


@without_await
async def _send(client: Client, commands: list[Enqueue], *, timeout: float) -> None:
    await send_encoded(client, commands, timeout)


def _cause(error: Exception) -> str:
    return DEFAULT_REDACTOR(f"{type(error).__name__}: {error}")
