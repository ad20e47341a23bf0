"""Keeps the table `queue_stats` of release 0.1.0 through migration 009, which drops it.

A reader can skip this module, because it acts only in an upgrade from that release.

The table is renamed, and an empty one is dropped in its place. The view `queue_stats` shows its rows.
Users' views follow a renamed table, so they are then moved to that view.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import asyncpg

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_logger: Final = logging.getLogger("tidelog_projections.postgres.old_stats")

_VERSIONS: Final = range(5, 9)
"""The versions of the schema in which `queue_stats` is a table."""

_VIEWS: Final = """
SELECT DISTINCT v.oid::regclass::text, format(
    'CREATE OR REPLACE VIEW %s %s AS %s', v.oid::regclass,
    'WITH (' || array_to_string(v.reloptions, ', ') || ')', pg_get_viewdef(v.oid)
)
FROM pg_depend d JOIN pg_rewrite r ON r.oid = d.objid JOIN pg_class v ON v.oid = r.ev_class
WHERE d.classid = 'pg_rewrite'::regclass AND d.refobjid = 'queue_stats'::regclass
"""


@asynccontextmanager
async def keeping_queue_stats(connection: Connection, version: int) -> AsyncIterator[None]:
    """Run the migrations in this block, in a transaction whose `search_path` is the schema."""
    if version not in _VERSIONS:
        yield
        return
    views = await connection.fetch(_VIEWS)
    await connection.execute(
        "ALTER TABLE queue_stats RENAME TO earlier_queue_stats; CREATE TABLE queue_stats ()"
    )
    yield
    for name, definition in views:
        try:
            async with connection.transaction():
                await connection.execute(definition)
        except (asyncpg.InsufficientPrivilegeError, asyncpg.WrongObjectTypeError) as error:
            _logger.warning(
                "The view %s shows only the statistics from before this upgrade (%s). To see later ones,"
                " create it again on tidelog.queue_stats.",
                *(name, error),
            )
