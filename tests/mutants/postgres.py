"""One embedded Postgres for all forks. It is deleted at the end, with the databases of stopped tests."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import asyncpg
from tests.one_process import TEMPLATE_VARIABLE, create_template
from tests.providers.postgres import ADDRESS_VARIABLE, server_folder

from tidelog_postgres.embedded import EmbeddedPostgres


@contextmanager
def shared_postgres() -> Iterator[Path]:
    """Run the server that the fixtures then use, and yield the folder of its socket."""
    with server_folder() as folder:
        server = EmbeddedPostgres.start_blocking(folder)
        try:
            sockets = asyncio.run(_configure(server.dsn))
            template = asyncio.run(create_template(server.dsn))
            with patch.dict(os.environ, {ADDRESS_VARIABLE: server.dsn, TEMPLATE_VARIABLE: template}):
                yield sockets
        finally:
            server.stop_blocking()


async def _configure(dsn: str) -> Path:
    connection = await asyncpg.connect(dsn)
    try:
        await connection.execute("ALTER SYSTEM SET fsync = off")
        await connection.execute("SELECT pg_reload_conf()")
        return Path((await connection.fetchval("SHOW unix_socket_directories")).strip('"'))
    finally:
        await connection.close()
