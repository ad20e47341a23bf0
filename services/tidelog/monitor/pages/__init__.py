"""Owns: the pages and their forms, a module for each. Importing them adds their routes.
May use: the rest of `monitor`.
Start at: `job.py`.
"""

from tidelog.monitor.pages import (
    actions,
    audit,
    bulk,
    deploy_check,
    failures,
    job,
    job_list,
    job_types,
    keys,
    now,
    queue_limits,
    queues,
    schedules,
    search,
    sign_in,
    system,
    upcoming,
    what_if,
    workers,
    workflows,
)

__all__ = [
    "actions",
    "audit",
    "bulk",
    "deploy_check",
    "failures",
    "job",
    "job_list",
    "job_types",
    "keys",
    "now",
    "queue_limits",
    "queues",
    "schedules",
    "search",
    "sign_in",
    "system",
    "upcoming",
    "what_if",
    "workers",
    "workflows",
]
