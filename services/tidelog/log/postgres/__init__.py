"""Owns: the log and the outbox in Postgres, for any number of processes and hosts.
May use: the rest of `log`, `util`, the messages, `tidelog_postgres`, and asyncpg.
Start at: `schema/functions.sql`, then `log.py`.
"""
