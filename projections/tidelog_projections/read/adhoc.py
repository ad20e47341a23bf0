"""Runs a query that a user has written, for `tidelog sql`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import asyncpg

from tidelog_projections.errors import InvalidQuery

if TYPE_CHECKING:
    from tidelog_projections.postgres.connection import Connection

_OUTAGES: Final = ("08", "57")
"""The classes of SQLSTATE for a lost connection, a shutdown and a timeout. Other errors are the query's."""


async def first_rows(connection: Connection, query: str, limit: int) -> list[asyncpg.Record]:
    """The first rows of one statement, which runs in a read-only transaction.

    The connection is left with the driver's own codecs, so do not use it for other queries of this package.

    Raises:
        InvalidQuery: Postgres refuses the statement.
    """
    for name in ("timestamptz", "json"):
        await connection.reset_type_codec(name, schema="pg_catalog")
    try:
        async with connection.transaction(readonly=True):
            cursor = await connection.cursor(query)
            return await cursor.fetch(limit)
    except asyncpg.PostgresError as error:
        if (error.sqlstate or "").startswith(_OUTAGES):
            raise
        raise InvalidQuery(f"Postgres refused the query: {error}") from error
