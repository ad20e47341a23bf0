"""Runs a query that a user has written, for `tidelog sql`."""

from __future__ import annotations

import csv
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
        InvalidQuery: Postgres refuses the query.
    """
    query, copied = query.rstrip("; \t\r\n"), BytesIO()
    try:
        async with connection.transaction(readonly=True):
            await connection.prepare(query, name="")  # `COPY` alone would accept several statements
            limited = f"SELECT * FROM ({query}\n) AS query LIMIT {limit}"  # noqa: S608  the user's own SQL
            await connection.copy_from_query(limited, output=copied, format="csv", header=True)
    except asyncpg.PostgresError as error:
        if (error.sqlstate or "").startswith(_OUTAGES):
            raise
        raise InvalidQuery(
            f"Postgres refused the query: {error}. This command runs a single SELECT; use psql for anything "
            "else."
        ) from error
    text = copied.getvalue().decode()
    csv.field_size_limit(max(len(text), csv.field_size_limit()))
    return [row or [""] for row in csv.reader(StringIO(text, newline=""))]
