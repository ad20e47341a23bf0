"""The workers that engines let rest, because they only fail a job type, or all of them."""

from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.inspection.roster import verified
from tidelog.util.formatting import escape, listed
from tidelog_events.identity import WorkerId
from tidelog_projections.tables.roster import WorkerRest

RESTS: Final = "rests"
_MAX_FINDINGS: Final = 20
"""A bad deploy can make a whole fleet rest in each of its queues."""


async def check_rests(context: CheckContext) -> list[Finding]:
    """One warning for each worker and job type. Returns nothing without Postgres."""
    if context.postgres is None:
        return []
    if (stored := context.postgres.roster) is None:
        return [Finding(RESTS, Health.OK, "not checked, because this role may not read tidelog.roster")]
    with_rests = {worker.partition for worker in stored.workers if worker.rests}
    roster = await verified(context.log, context.topics, stored, with_rests, context.clock())
    findings = [_resting(worker.worker_id, rest) for worker in roster.workers for rest in worker.rests]
    unknown = f", but the workers of {listed(roster.unknown)} are not known" if roster.unknown else ""
    return findings[:_MAX_FINDINGS] or [Finding(RESTS, Health.OK, f"no worker rests{unknown}")]


def _resting(worker_id: WorkerId, rest: WorkerRest) -> Finding:
    jobs = "all jobs" if rest.job_type is None else f"the jobs {rest.job_type!r}"
    return Finding(
        RESTS,
        Health.WARNING,
        escape(
            f"worker {worker_id} rests from {jobs} of the queue {rest.queue},"
            " because it only fails them, and another worker does not"
        ),
        "Read its log, and repair or replace it. It tries one job now and then, and works again after a"
        " success.",
        queue=rest.queue,
        title=f"The worker {escape(worker_id)} rests",
    )
