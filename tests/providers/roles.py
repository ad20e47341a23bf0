"""Database roles with few rights."""

from contextlib import contextmanager
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg


@contextmanager
def reader_of(dsn, tables):
    """The address of a role that may read only these tables."""
    role, parts = f"role_{uuid4().hex}", urlsplit(dsn)
    with psycopg.connect(dsn, autocommit=True) as admin:
        admin.execute(
            f"CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT USAGE ON SCHEMA tidelog TO {role};"
            f" SET search_path = tidelog; GRANT SELECT ON {tables} TO {role}"
        )
        try:
            yield parts._replace(netloc=f"{role}:secret@{parts.netloc.rpartition('@')[2]}").geturl()
        finally:
            admin.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
