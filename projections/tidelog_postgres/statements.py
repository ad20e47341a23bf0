"""SQL for many rows at once, and text that Postgres can store.

Rows are sent as one array for each column. `unnest` turns the arrays back into rows.
"""

from contextlib import nullcontext
from functools import cache
from typing import TYPE_CHECKING, Final, TypeAlias, overload

from asyncpg import UniqueViolationError

from tidelog_events.wire import NO_TAGS, Tag, Tags

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidelog_postgres.connection import Connection

Columns: TypeAlias = tuple[tuple[str, str], ...]
"""Names and types, in the order of a row's values."""
Row: TypeAlias = tuple[object, ...]

_MIN_COPIED: Final = 100
_MAY_COPY: Final = "SELECT NOT row_security_active($1::text)"


@overload
def storable(text: str) -> str: ...
@overload
def storable(text: None) -> None: ...
@overload
def storable(text: str | None) -> str | None: ...
def storable(text: str | None) -> str | None:
    """The text with U+2400 in place of NUL, which Postgres cannot store."""
    return text if text is None or "\0" not in text else text.replace("\0", "\u2400")


def storable_tags(tags: Iterable[Tag]) -> Tags:
    """The tags with U+2400 in place of NUL. Tags that become equal are merged."""
    if tags is NO_TAGS:
        return NO_TAGS
    return Tags(
        storable(tag) if isinstance(tag, str) else (storable(tag[0]), storable(tag[1])) for tag in tags
    )


def names(columns: Columns) -> str:
    """The names of columns, separated by commas."""
    return ", ".join(name for name, _ in columns)


def unnest(columns: Columns) -> str:
    """SQL that turns the array arguments of a statement into rows named `new`."""
    arguments = ", ".join(f"${number}::{kind}[]" for number, (_, kind) in enumerate(columns, 1))
    return f"unnest({arguments}) AS new ({names(columns)})"


@cache
def insert(table: str, columns: Columns, on_conflict: str | None) -> str:
    """SQL that inserts rows. `on_conflict` says what to do if one exists. None: fail."""
    listed = names(columns)
    statement = f"INSERT INTO {table} ({listed}) SELECT {listed} FROM {unnest(columns)}"  # noqa: S608  our own names
    return statement if on_conflict is None else f"{statement} ON CONFLICT {on_conflict}"


def keep_newer(table: str, key: str, columns: Columns) -> str:
    """SQL for `on_conflict`: update the row unless it is newer."""
    assignments = ", ".join(f"{name} = excluded.{name}" for name, _ in columns if name != key)
    return f"({key}) DO UPDATE SET {assignments} WHERE {table}.sequence < excluded.sequence"


async def execute_rows(connection: Connection, statement: str, rows: Iterable[Row]) -> int:
    """Execute a statement for all rows at once, if there are any. Returns its `row_count`."""
    return await execute_columns(connection, statement, [list(column) for column in zip(*rows, strict=True)])


async def execute_columns(connection: Connection, statement: str, columns: list[list[object]]) -> int:
    """Execute a statement with one array for each column, if there are rows. Returns its `row_count`.

    Most columns are null in most batches. They are sent as empty arrays, which `unnest` fills up with null.
    """
    if not columns or not columns[0]:
        return 0
    arrays = ([] if column.count(None) == len(column) else column for column in columns)
    return row_count(await connection.execute(statement, *arrays))


def row_count(status: str) -> int:
    """The number of rows in the status of a statement, such as `UPDATE 3`."""
    return int(status.rpartition(" ")[2])


async def copy_columns(
    connection: Connection,
    table: str,
    columns: Columns,
    arrays: list[list[object]],
    *,
    may_exist: bool = False,
) -> None:
    """Insert rows, given as one array for each column, in the caller's transaction.

    Many are inserted with COPY, which takes a third of the time. With `may_exist`, duplicates are skipped.
    Otherwise they raise `UniqueViolationError`.
    """
    if arrays and len(arrays[0]) >= _MIN_COPIED and await connection.fetchval(_MAY_COPY, table):
        # Most columns are null in most batches. None that can be null has a default.
        filled = {
            name: array
            for (name, _), array in zip(columns, arrays, strict=True)
            if array[0] is not None or array.count(None) < len(array)
        }
        try:
            async with connection.transaction() if may_exist else nullcontext():  # a savepoint
                await connection.copy_records_to_table(
                    table, records=zip(*filled.values(), strict=True), columns=list(filled)
                )
        except UniqueViolationError:
            if not may_exist:
                raise
        else:
            return
    await execute_columns(connection, insert(table, columns, "DO NOTHING" if may_exist else None), arrays)
