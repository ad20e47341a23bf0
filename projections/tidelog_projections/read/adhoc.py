"""Runs a query that a user has written, for `tidelog sql`."""

import csv
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from io import BytesIO, TextIOWrapper
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Final

import asyncpg

from tidelog_postgres.errors import InvalidQuery

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_OUTAGES: Final = ("08", "57")
"""The classes of SQLSTATE for a lost connection, a shutdown and a timeout. Other errors are the query's."""


class SpooledRows:
    """Rows as CSV in a temporary file, so that only one is in memory. Without room on disk, all of them are.

    Printing rows as they come would let a slow reader time the query out, and a retry print them twice.
    """

    def __init__(self) -> None:
        self.file: IO[bytes] = BytesIO()
        with suppress(OSError):
            self.file = TemporaryFile(buffering=0)  # noqa: SIM115  see `close`

    async def write(self, data: bytes) -> None:
        """Append a part of the result."""
        written = 0
        with suppress(OSError):
            written = self.file.write(data)
        if written < len(data):
            with self.file as full:
                full.seek(0)
                self.file = BytesIO()
                self.file.writelines((full.read(), data[written:]))

    @cached_property
    def _text(self) -> IO[str]:
        return TextIOWrapper(self.file, "utf-8", newline="")

    def __iter__(self) -> Iterator[list[str]]:
        csv.field_size_limit(2**31 - 1)
        self._text.seek(0)
        return (row or [""] for row in csv.reader(self._text))

    def close(self) -> None:
        """Delete the file."""
        self.file.close()


async def first_rows(connection: Connection, query: str, limit: int | None, rows: SpooledRows) -> None:
    """Spool the column names and the first rows of one `SELECT`, which runs in a read-only transaction.

    The rows come by `COPY`, so Postgres itself writes each value as text. Null is an empty string.

    Raises:
        InvalidQuery: it is not a single `SELECT`, or Postgres refuses it.
    """
    if query.encode(errors="replace").decode() != query:
        raise InvalidQuery("The query is not valid UTF-8.")
    rows.file.truncate(rows.file.seek(0))  # this may be a retry
    try:
        async with connection.transaction(readonly=True):
            await _as_csv(connection, query.rstrip("; \t\r\n"), limit, rows)
    except asyncpg.PostgresError as error:
        if (error.sqlstate or "").startswith(_OUTAGES):
            raise
        raise InvalidQuery(f"Postgres refused the query: {error}") from error


async def _as_csv(connection: Connection, query: str, limit: int | None, rows: SpooledRows) -> None:
    # `COPY` alone would accept several statements. The driver need not know the types of the columns.
    with suppress(asyncpg.InternalClientError):
        await connection.prepare(query, name="")
    limited = f"SELECT * FROM ({query}\n) AS query LIMIT {limit or 'ALL'}"  # noqa: S608
    try:
        await connection.copy_from_query(limited, output=rows.write, format="csv", header=True)
    except asyncpg.PostgresSyntaxError as error:  # the statement is valid, but not as a subquery
        raise InvalidQuery(
            "This command runs a single SELECT, with nothing after its semicolon. Otherwise, use psql."
        ) from error
