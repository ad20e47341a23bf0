"""The projection is the user of connections that most of these tests watch."""

from tests.projections.conftest import dsn, folder, projection, tables

__all__ = ["dsn", "folder", "projection", "tables"]
