"""Why the followers of jobs miss values."""

from typing import Final

from tidelog.admin.doctor.findings import Finding, Health
from tidelog.util.formatting import plural
from tidelog_projections.read.inspection import Inspection
from tidelog_projections.tables.job_values import Unwritten

_RUNBOOK: Final = "docs/runbooks/jobs-do-not-run.md#followers-miss-values"
_REASONS: Final[dict[str, tuple[str, str]]] = {
    Unwritten.REFUSED: (
        "Postgres has refused them",
        "Grant the workers SELECT and INSERT on tidelog.job_values, and SELECT on tidelog.jobs.",
    ),
    Unwritten.UNAVAILABLE: (
        "their worker could not reach Postgres",
        "Unless there was an outage, check TIDELOG_POSTGRES on the workers.",
    ),
}


def judge_emitted(check: str, postgres: Inspection) -> list[Finding]:
    """The warnings about emitted values. A healthy installation has none."""
    found = []
    for reason, count, job_id in postgres.unwritten:
        if reason in _REASONS:
            (cause, advice), jobs = _REASONS[reason], f"{plural(count, 'job')} of the last hour"
            message = f"the emitted values of {jobs}, such as {job_id}, are missing, because {cause}"
            found.append((message, f"{advice} The worker's log has the error."))
    if postgres.hides_values:
        message = (
            "tidelog.job_values has row security without a policy, so only its owner sees emitted values"
        )
        found.append((message, "Add policies for the roles of followers, workers and projectors."))
    return [Finding(check, Health.WARNING, *each, runbook=_RUNBOOK, name="emits") for each in found]
