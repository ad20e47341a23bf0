"""The workers that engines let rest, because they only fail a job type, or all of them."""

from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.inspection.rests import find_rests
from tidelog.util.formatting import escape

RESTS: Final = "rests"


async def check_rests(context: CheckContext) -> list[Finding]:
    """One warning for each worker and job type."""
    states = await context.partitions_of(context.topics.state)
    findings = [
        Finding(
            RESTS,
            Health.WARNING,
            escape(str(rest)),
            "Read its log, and repair or replace it. It tries one job now and then, and works again after a"
            " success.",
            queue=rest.queue,
            title=f"The worker {escape(rest.worker_id)} rests",
        )
        for rest in await find_rests(context.log, states, context.clock())
    ]
    return findings or [Finding(RESTS, Health.OK, "no worker rests")]
