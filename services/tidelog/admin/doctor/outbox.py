"""The databases in which applications enqueue jobs: what waits there to be forwarded."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.util.clock import gather
from tidelog.util.formatting import plural, span
from tidelog_events.errors import TidelogError
from tidelog_events.instants import SECOND, Instant

if TYPE_CHECKING:
    from tidelog.log.postgres.outbox import OutboxStatus
    from tidelog.settings import Settings

OUTBOX: Final = "outbox"
_LATE_SECONDS: Final = 30


async def outbox_statuses(settings: Settings) -> list[OutboxStatus]:
    """What waits in each outbox."""
    from tidelog.log.postgres.outbox import outbox_status  # loads the client of Postgres

    addresses = settings.outbox if await _has_one_database(settings) else settings.outboxes
    return await gather(outbox_status(address, settings.topics.commands) for address in addresses)


async def _has_one_database(settings: Settings) -> bool:
    """Whether the log and the tables have two addresses of the same database, such as that of a pooler."""
    from tidelog_projections.projection import Projection
    from tidelog_projections.wakeups import DATABASE_ID

    async def identify(address: str) -> object:
        async with await Projection.connect(address, retry_seconds=0, statement_seconds=2) as tables:
            return await tables.read(lambda connection: connection.fetchval(DATABASE_ID))

    if settings.kafka is None and settings.log != settings.postgres:
        with suppress(TidelogError):  # the status then has the error
            return await identify(settings.postgres) == await identify(settings.log)
    return False


async def check_outboxes(context: CheckContext) -> list[Finding]:
    """Look for jobs that no projector forwards."""
    statuses, now = await context.outboxes(), context.clock()
    found = [judge_outbox(status, now) for status in statuses]
    found += [
        Finding(
            OUTBOX,
            Health.WARNING,
            f"{status.address}: the outbox of the prefix {prefix} has {plural(jobs, 'job')} to"
            f" forward, the oldest for {span(oldest, now)}",
            "Start a projector of that installation. If it now has this prefix, see"
            " docs/runbooks/kafka-was-lost.md#an-outbox-of-another-prefix.",
        )
        for status in statuses
        for prefix, jobs, oldest in status.others
        if now - oldest >= _LATE_SECONDS * SECOND
    ]
    return found or [Finding(OUTBOX, Health.OK, "none is needed: jobs are enqueued in the log itself")]


def judge_outbox(found: OutboxStatus, now: Instant) -> Finding:
    """Whether the jobs of a database are forwarded."""
    if found.jobs is None:
        return Finding(OUTBOX, Health.ERROR, f"{found.address}: {found.error}")
    if found.oldest is None:
        return Finding(OUTBOX, Health.OK, f"{found.address}: no jobs wait")
    waiting = f"{plural(found.jobs, 'job')} to forward, the oldest for {span(found.oldest, now)}"
    if now - found.oldest < _LATE_SECONDS * SECOND:
        return Finding(OUTBOX, Health.OK, f"{found.address}: {waiting}")
    return Finding(
        OUTBOX,
        Health.ERROR,
        f"{found.address}: {waiting}",
        "Check that `tidelog projector` runs, with this database in its TIDELOG_OUTBOX, and read its log.",
    )
