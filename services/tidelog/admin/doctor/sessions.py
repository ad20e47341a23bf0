"""Other users of Postgres: those whose locks stop Tidelog, and those whose snapshots stop vacuum."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from tidelog.admin.doctor.findings import Finding, Health
from tidelog.util.clock import pause
from tidelog.util.formatting import seconds
from tidelog_events.errors import TidelogError
from tidelog_projections.postgres import holders
from tidelog_projections.projection import Projection

POSTGRES: Final = "postgres"
_WAIT_SECONDS: Final = 3.0
"""Shorter waits for a lock are normal. Those behind a migration take 2 s."""
_SNAPSHOT_SECONDS: Final = 3_600
_SNAPSHOT_TRANSACTIONS: Final = 100_000
_TIMEOUT_SECONDS: Final = 10.0
_RUNBOOK: Final = "docs/production.md#for-the-databases-administrator"


async def check_sessions(address: str, others_ended: asyncio.Event) -> list[Finding]:
    """The warnings for one database. If it does not answer, other checks report that."""
    findings: list[Finding] = []
    with suppress(TidelogError, TimeoutError):
        async with (
            asyncio.timeout(_TIMEOUT_SECONDS),
            await Projection.connect(address, retry_seconds=0) as tables,
        ):
            await pause(others_ended, _WAIT_SECONDS + 2)  # a lock may stop the other checks themselves
            for holder, remedy, waited in await tables.read(holders.blockers, _WAIT_SECONDS):
                problem = f"Tidelog has waited {seconds(waited)} for a lock of {holder}"
                findings.append(_warning(f"{tables.address}: {problem}", remedy))
            if found := await tables.read(holders.oldest_snapshot, _SNAPSHOT_SECONDS, _SNAPSHOT_TRANSACTIONS):
                holder, statement, age = found
                problem = f"{holder} holds an old snapshot, so vacuum is {age:,} transactions behind"
                findings.append(_warning(f"{tables.address}: {problem}", statement))
    return findings


def _warning(message: str, remedy: str | None) -> Finding:
    advice = (
        f"End it, unless somebody still needs its work: `{remedy}`. If its process is frozen or its host is"
        " gone, it does not finish by itself."
    )
    if remedy is None:
        advice = "It serves a standby. Look for a long transaction there, or check whether it is behind."
    return Finding(POSTGRES, Health.WARNING, message, advice, runbook=_RUNBOOK)
