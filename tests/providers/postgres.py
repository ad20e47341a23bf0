"""PostgreSQL for the tests: the embedded server, unless a variable names another one."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit, urlunsplit
from uuid import uuid4

import asyncpg

from tidelog_projections.postgres.embedded import EmbeddedPostgres

ADDRESS_VARIABLE = "TIDELOG_TEST_POSTGRES"
"""The DSN of a user who can create a database for each test, or `docker` for a container."""
_IMAGE = "postgres:16-alpine"


@contextmanager
def running_postgres() -> Iterator[str]:
    """The DSN of a server for the tests."""
    address = os.environ.get(ADDRESS_VARIABLE)
    if address == "docker":
        with _container() as dsn:
            yield dsn
    elif address:
        yield address
    else:
        with server_folder() as folder:
            server = EmbeddedPostgres.start_blocking(folder)
            _turn_off_fsync(folder / "data")
            try:
                yield server.dsn
            finally:
                server.stop_blocking()


@contextmanager
def server_folder() -> Iterator[Path]:
    """A folder for an embedded server.

    Not one of pytest, which makes its folders private: if the tests run as root, the server has another
    account.
    """
    with TemporaryDirectory(prefix="tidelog-postgres-") as folder:
        yield Path(folder)


def _turn_off_fsync(data: Path) -> None:
    """Make it faster to create and drop databases. They need not survive a crash of the machine."""
    with (data / "postgresql.conf").open("a", encoding="utf-8") as settings:
        settings.write("fsync = off\n")
    postmaster = int((data / "postmaster.pid").read_text(encoding="utf-8").split()[0])
    os.kill(postmaster, signal.SIGHUP)  # reads the settings again


@contextmanager
def _container() -> Iterator[str]:
    # Not at the top: without Docker the tests do not need the package.
    from testcontainers.community.postgres import PostgresContainer

    with PostgresContainer(_IMAGE, driver=None) as container:
        yield container.get_connection_url()


def in_database(dsn: str, name: str) -> str:
    """The DSN of another database on the same server."""
    parts = urlsplit(dsn)
    return urlunsplit(parts._replace(path=f"/{name}"))


async def create_database(server: str, template: str | None = None) -> str:
    """Create an empty database, or a copy of `template`, and return its DSN."""
    name = f"tidelog_test_{uuid4().hex}"
    source = "template0 ENCODING 'UTF8'" if template is None else urlsplit(template).path[1:]
    connection = await asyncpg.connect(server)
    try:
        # The default strategy since Postgres 15 takes five times the CPU time.
        strategy = "STRATEGY FILE_COPY" if connection.get_server_version().major >= 15 else ""
        await connection.execute(f"CREATE DATABASE {name} TEMPLATE {source} {strategy}")
    finally:
        await connection.close()
    return in_database(server, name)


async def drop_database(server: str, dsn: str) -> None:
    """Drop a database, even if it has connections."""
    connection = await asyncpg.connect(server)
    try:
        await connection.execute(f"DROP DATABASE {urlsplit(dsn).path[1:]} WITH (FORCE)")
    finally:
        await connection.close()
