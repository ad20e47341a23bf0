"""Runs a query that a user has written, for `tidelog sql`."""

from __future__ import annotations

import csv
from contextlib import suppress
from io import BytesIO, StringIO
from typing import TYPE_CHECKING, Final

import asyncpg

from tidelog_projections.errors import InvalidQuery

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

_OUTAGES: Final = ("08", "57")
"""The classes of SQLSTATE for a lost connection, a shutdown and a timeout. Other errors are the query's."""


async def first_rows(connection: Connection, query: str, limit: int) -> list[list[str]]:
    """The column names and the first rows of one `SELECT`, which runs in a read-only transaction.

    The rows come by `COPY`, so Postgres itself writes each value as text. Null is an empty string.

    Raises:
        InvalidQuery: it is not a single `SELECT`, or Postgres refuses it.
    """
    if query.encode(errors="replace").decode() != query:
        raise InvalidQuery("The query is not valid UTF-8.")
    try:
        async with connection.transaction(readonly=True):
            text = await _as_csv(connection, query.rstrip("; \t\r\n"), limit)
    except asyncpg.PostgresError as error:
        if (error.sqlstate or "").startswith(_OUTAGES):
            raise
        raise InvalidQuery(f"Postgres refused the query: {error}") from error
    csv.field_size_limit(max(len(text), csv.field_size_limit()))
    return [row or [""] for row in csv.reader(StringIO(text, newline=""))]


async def _as_csv(connection: Connection, query: str, limit: int) -> str:
    # `COPY` alone would accept several statements. The driver need not know the types of the columns.
    with suppress(asyncpg.InternalClientError):
        await connection.prepare(query, name="")
    limited, copied = f"SELECT * FROM ({query}\n) AS query LIMIT {limit}", BytesIO()  # noqa: S608
    try:
        await connection.copy_from_query(limited, output=copied, format="csv", header=True)
    except asyncpg.PostgresSyntaxError as error:  # the statement is valid, but not as a subquery
        raise InvalidQuery(
            "This command runs a single SELECT, with nothing after its semicolon. Otherwise, use psql."
        ) from error
    return copied.getvalue().decode()
