"""Owns: reaching Postgres, for the log and the projections: connections, migrations, the embedded server.
May use: the messages, and asyncpg.
Start at: `connector.py`, then `connection.py` for the pool, or `migration.py` for schemas.

Its loggers are named `tidelog_projections.postgres.*`, because users' configurations name them so.
"""
