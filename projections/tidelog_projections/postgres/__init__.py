"""Owns: reaching Postgres: addresses, connections, the embedded server and migrations. The log uses it too.
May use: `errors.py`, the messages, and asyncpg.
Start at: `connection.py`, or `migration.py` for the schema.
"""
