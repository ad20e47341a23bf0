"""Owns: starting and stopping roles in threads and processes, without the command line.
May use: `app.py`, the roles, and everything below them.
Start at: `roles.py`, the lifecycle that all roles share, then `assembly.py` and `restarting.py`.

Each role has a module of its own, so that a process loads only what it runs. They import `metrics.serving`
only if metrics are enabled, because `prometheus_client` is optional.
"""
