"""Whether the jobs of an engine are about to fill its memory or its disk."""

from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.inspection.shortage import Shortage
from tidelog.log.port import LogError
from tidelog.log.tail import newest_records
from tidelog.util.formatting import listed

_TITLE: Final = "An engine is short of memory or disk space"
_NAMES: Final = {"an-engine-is-short-of-memory": "memory", "an-engine-is-short-of-disk-space": "disk"}
"""By the anchor of the runbook, which is all that identifies the resource in an engine's note."""


async def find_shortages(context: CheckContext, check: str) -> list[Finding]:
    """Report what engines have noted with their positions. A note outlasts an engine that was killed."""
    try:
        states = await context.partitions_of(context.topics.state)
        positions = await newest_records(context.log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    except LogError:  # the rest of the check needs no right on `state`, and other checks name the error
        return []
    partitions: dict[str, dict[int, Shortage]] = {}
    for state, position in sorted(positions.items(), key=lambda item: item[1].written_at or 0):
        for shortage in Shortage.all_in(position):
            partitions.setdefault(shortage.runbook, {})[state.partition] = shortage
    findings = []
    for runbook, found in partitions.items():
        partition, newest = next(reversed(found.items()))
        message = f"the {newest.what} (reported by {listed([partition])})"
        name = _NAMES.get(runbook.partition("#")[2])
        findings.append(
            Finding(check, Health.WARNING, message, newest.advice, title=_TITLE, runbook=runbook, name=name)
        )
    return findings
