"""Runs roles in a process, without the command line.

`roles` has the lifecycle that all roles share. Each role has a module of its own, so that a process loads
only what it runs. They import metrics only if these are enabled, because `prometheus_client` is optional.
"""
