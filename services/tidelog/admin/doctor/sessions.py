"""Other users of Postgres: their locks may stop Tidelog, their snapshots vacuum, and their number both."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from tidelog.admin.doctor.findings import Finding, Health
from tidelog.util.clock import pause
from tidelog.util.formatting import seconds
from tidelog_events.errors import TidelogError
from tidelog_postgres import holders
from tidelog_projections.projection import Projection

POSTGRES: Final = "postgres"
_WAIT_SECONDS: Final = 3.0
"""Shorter waits for a lock are normal. Those behind a migration take up to 2 s."""
_PAUSE_SECONDS: Final = _WAIT_SECONDS + 1.5
"""How long to wait for the other checks. After `SMALL_POOL_IDLE_SECONDS`, it would have to reconnect."""
_SNAPSHOT_SECONDS: Final = 3_600
_SNAPSHOT_TRANSACTIONS: Final = 100_000
_TIMEOUT_SECONDS: Final = 10.0
_FULL_SHARE: Final = 0.8
_RUNBOOK: Final = "docs/production.md#for-the-databases-administrator"


async def check_sessions(address: str, others_ended: asyncio.Event) -> list[Finding]:
    """The warnings for one database. If it does not answer, other checks report that."""
    findings: list[Finding] = []
    began = time.monotonic()
    with suppress(TidelogError, TimeoutError):
        async with (
            asyncio.timeout(_TIMEOUT_SECONDS),
            await Projection.connect(address, retry_seconds=0) as tables,
        ):
            if found := await tables.read(holders.oldest_snapshot, _SNAPSHOT_SECONDS, _SNAPSHOT_TRANSACTIONS):
                holder, statement, age = found
                problem = f"{holder} holds an old snapshot, so vacuum is {age:,} transactions behind"
                findings.append(_warning(f"{tables.address}: {problem}", statement))
            findings += await check_connections(tables, time.monotonic() - began + 0.1)
            await pause(others_ended, _PAUSE_SECONDS)  # a lock may stop the other checks themselves
            for holder, remedy, waited in await tables.read(holders.blockers, _WAIT_SECONDS):
                problem = f"Tidelog has waited {seconds(waited)} for a lock of {holder}"
                findings.append(_warning(f"{tables.address}: {problem}", remedy))
    return findings


async def check_connections(tables: Projection, own_seconds: float = 0.0) -> list[Finding]:
    """Warn if Postgres will soon refuse connections. Tidelog's own of the last seconds do not count."""
    name, used, allowed = await tables.read(holders.tightest_limit, own_seconds)
    if used < _FULL_SHARE * allowed:
        return []
    message = f"{tables.address}: {used} of the {allowed} connections that {name} allows are in use"
    advice = f"Raise {name}, run fewer processes, or make the pools of your application smaller."
    return [Finding(POSTGRES, Health.WARNING, message, advice, runbook="docs/production.md#postgres")]


def _warning(message: str, remedy: str | None) -> Finding:
    advice = (
        f"End it, unless somebody still needs its work: `{remedy}`. If its process is frozen or its host is"
        " gone, it does not finish by itself."
    )
    if remedy is None:
        advice = "It serves a standby. Look for a long transaction there, or check whether it is behind."
    return Finding(POSTGRES, Health.WARNING, message, advice, runbook=_RUNBOOK)
