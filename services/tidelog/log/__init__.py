"""Owns: the append-only log: its port, its topics, and the adapters for Postgres and Kafka.
May use: `util`, the messages, and `tidelog_postgres`.
Start at: `port.py`, then `address.py`, which opens a log.
"""
