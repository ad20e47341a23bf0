"""Reaching Postgres: addresses, connections, the embedded server and migrations. The log uses this, too."""
