"""The pages, a module for each. Importing them adds their routes."""

from tidelog.monitor.pages import (
    audit,
    bulk,
    failures,
    job,
    job_list,
    now,
    queues,
    schedules,
    search,
    sign_in,
    system,
    upcoming,
    workers,
    workflows,
)

__all__ = [
    "audit",
    "bulk",
    "failures",
    "job",
    "job_list",
    "now",
    "queues",
    "schedules",
    "search",
    "sign_in",
    "system",
    "upcoming",
    "workers",
    "workflows",
]
