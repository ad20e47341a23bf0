"""The table in which tasks wait for the log, in each database that has no outbox, such as SQLite and MySQL.

It has no installed model, because routers, `dumpdata`, `flush` and caches of the ORM must not see it.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from django.apps.registry import Apps
from django.db import OperationalError, connections, models

from tidelog_postgres.unrecorded import unrecorded

_TABLE: Final = "tidelog_unsent_task"
_OWN: Final = f"FROM {_TABLE} WHERE db_alias = %s AND prefix = %s"
_BATCH_ROWS: Final = 500
_BATCH_BYTES: Final = 1024 * 1024
"""A batch fits into one append to the log."""

_migrated: Final[set[str]] = set()
"""The aliases in whose databases this process has found the table."""


class _UnsentTask(models.Model):
    id = models.BigAutoField(primary_key=True)
    db_alias = models.TextField()
    """A replica shows the same rows under another alias, and nobody may delete them there."""
    prefix = models.TextField()
    """Several installations may share a database."""
    job_key = models.TextField()
    command = models.BinaryField()
    command_bytes = models.BigIntegerField()
    is_set_aside = models.BooleanField()
    """Sending it has failed for a reason of its own, so it must not block the others."""

    class Meta:
        apps = Apps()
        app_label = "tidelog"
        db_table = _TABLE


class TaskRow(NamedTuple):
    """A task that waits. `command` is its `enqueue`, whose payload is encrypted as in the log."""

    id: int
    job_key: str
    command: bytes


def create_table(alias: str) -> None:
    """Create the table, unless it exists."""
    if not _has_table(alias):
        with unrecorded(), connections[alias].schema_editor() as editor:
            editor.create_model(_UnsentTask)


def _has_table(alias: str) -> bool:
    with unrecorded():
        return _TABLE in connections[alias].introspection.table_names()


class TaskTable:
    """The rows of one installation in one database. It uses the Django connection of the calling thread."""

    def __init__(self, alias: str, prefix: str) -> None:
        self.alias = alias
        self._own = (alias, prefix)

    def exists(self) -> bool:
        """Whether `migrate` has created the table. A failed query would end a transaction on Postgres."""
        if self.alias not in _migrated and _has_table(self.alias):
            _migrated.add(self.alias)
        return self.alias in _migrated

    def add(self, job_key: str, command: bytes) -> None:
        """Insert a task, as part of the open transaction."""
        connection = connections[self.alias]
        connection.validate_no_broken_transaction()
        try:
            self._execute(
                f"INSERT INTO {_TABLE} (db_alias, prefix, job_key, command, command_bytes, is_set_aside)"  # noqa: S608
                " VALUES (%s, %s, %s, %s, %s, %s)",
                *(*self._own, job_key, command, len(command), False),
            )
        except OperationalError as error:
            is_locked = getattr(error.__cause__, "sqlite_errorname", "").startswith("SQLITE_BUSY")
            if is_locked and connection.in_atomic_block:
                error.add_note(
                    "An enqueue is a write, and SQLite lets no transaction wait for a write after a read. "
                    f'Set "transaction_mode": "IMMEDIATE" in the OPTIONS of the database {self.alias!r}.'
                )
            raise

    def has(self, job_key: str) -> bool:
        """Whether a task waits here."""
        return bool(self._query(f"SELECT id {_OWN} AND job_key = %s", job_key))

    def newest_id(self) -> int | None:
        """The id of the last row that is not set aside. None without one."""
        newest: int | None = self._query(f"SELECT max(id) {_OWN} AND is_set_aside = %s", False)[0][0]
        return newest

    def oldest(self, up_to: int) -> list[TaskRow]:
        """The next batch of the rows up to an id, without those that are set aside."""
        waiting = f"{_OWN} AND is_set_aside = %s AND id <= %s ORDER BY id"
        limit = connections[self.alias].ops.limit_offset_sql(0, _BATCH_ROWS)
        last_id = None
        total = 0
        for row_id, size in self._query(f"SELECT id, command_bytes {waiting} {limit}", False, up_to):
            total += size
            if last_id is not None and total > _BATCH_BYTES:
                break
            last_id = row_id
        if last_id is None:
            return []
        rows = self._query(f"SELECT id, job_key, command {waiting} {limit}", False, last_id)
        return [TaskRow(row_id, job_key, bytes(command)) for row_id, job_key, command in rows]

    def delete(self, row_ids: Collection[int]) -> None:
        """Delete rows by their ids. A range would wait for the rows of open transactions."""
        self._execute(f"DELETE FROM {_TABLE} WHERE id IN ({', '.join(['%s'] * len(row_ids))})", *row_ids)  # noqa: S608

    def set_aside(self, row_id: int, *, is_set_aside: bool = True) -> None:
        """Leave a row out of the batches, or take it back."""
        self._execute(f"UPDATE {_TABLE} SET is_set_aside = %s WHERE id = %s", is_set_aside, row_id)  # noqa: S608

    def take_back_all(self) -> None:
        """Give the rows that are set aside another try. Without any, it takes no lock for writing."""
        for (row_id,) in self._query(f"SELECT id {_OWN} AND is_set_aside = %s", True):
            self.set_aside(row_id, is_set_aside=False)

    def _query(self, statement: str, *values: object) -> list[Any]:
        with self._cursor() as cursor:
            cursor.execute(statement, (*self._own, *values))
            return list(cursor.fetchall())

    def _execute(self, statement: str, *values: object) -> None:
        with self._cursor() as cursor:
            cursor.execute(statement, values)

    @contextmanager
    def _cursor(self) -> Iterator[Any]:
        """The driver's cursor. Django's would pass the arguments of tasks to its debug log and to Sentry."""
        connection = connections[self.alias]
        with unrecorded(), connection.cursor() as wrapper, connection.wrap_database_errors:
            yield wrapper.cursor
