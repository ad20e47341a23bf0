"""One record for each check. Every command imports this module for `--help`, so it imports no check."""

from typing import Final, NamedTuple


class DoctorCheck(NamedTuple):
    """A check of `tidelog doctor`.

    Attributes:
        function: `module:function` in this package. None for the services, which `examine` opens itself.
        runbook: the page in `docs/runbooks` for its warnings and errors.
        needs_postgres: whether it reads `CheckContext.postgres`.
        on_request: if it runs only when `--only` names it, what it examines.
    """

    function: str | None
    runbook: str
    needs_postgres: bool = False
    on_request: str | None = None


CHECKS: Final = {
    "log": DoctorCheck(None, "engine-is-down.md"),
    "postgres": DoctorCheck(None, "postgres-is-behind.md", needs_postgres=True),
    "topics": DoctorCheck("topics:check_topics", "engine-is-down.md#the-topics-are-wrong"),
    "growth": DoctorCheck("topics:check_growth", "engine-is-down.md"),
    "owners": DoctorCheck("engines:check_owners", "engine-is-down.md"),
    "lag": DoctorCheck("readers:check_lag", "engine-is-down.md"),
    "projection": DoctorCheck("readers:check_projection", "postgres-is-behind.md", needs_postgres=True),
    "queues": DoctorCheck("queues:check_queues", "jobs-do-not-run.md", needs_postgres=True),
    "failures": DoctorCheck("queues:check_failures", "dead-letters.md", needs_postgres=True),
    "rests": DoctorCheck("rests:check_rests", "dead-letters.md#a-worker-rests", needs_postgres=True),
    "schedules": DoctorCheck(
        "queues:check_schedules", "jobs-do-not-run.md#a-schedule-creates-no-jobs", needs_postgres=True
    ),
    "observers": DoctorCheck("readers:check_observers", "observer-is-stuck.md"),
    "outbox": DoctorCheck("outbox:check_outboxes", "jobs-do-not-run.md#a-job-never-appears"),
    "values": DoctorCheck(
        "large_values:check_large_values", "jobs-do-not-run.md#the-store-of-large-values-fails"
    ),
    "encryption": DoctorCheck(
        "encryption:check_encryption", "jobs-do-not-run.md#jobs-are-stored-in-plain-text", needs_postgres=True
    ),
    "clock": DoctorCheck("engines:check_clocks", "engine-is-down.md#the-clocks-differ", needs_postgres=True),
    "rejects": DoctorCheck(
        "topics:check_rejects", "jobs-do-not-run.md#a-job-never-appears", needs_postgres=True
    ),
    "worker": DoctorCheck(
        "examine:check_workers", "jobs-do-not-run.md", on_request="the workers of this host"
    ),
}
"""By name, in the order of the report."""
