"""Copies the job types to the databases in which applications enqueue (docs/how-to/job-types.md).

So SQL and the outbox learn a declaration within their transaction, and depend on no other server. Every
projector copies after each change, so one that overwrites a newer copy repairs that in its next round.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidelog.log.postgres.job_types import replace_job_types
from tidelog.util.clock import Backoff
from tidelog_events.errors import TidelogError
from tidelog_events.wire import encode
from tidelog_projections.tables.job_types import job_types, job_types_version

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Session
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.projector.relay")

_ROUND_SECONDS: Final = 2.0


async def keep_job_types_copied(tables: Projection, session: Session, topic: str) -> None:
    """Run until it is cancelled. `session` reaches the database of a log or an outbox with this topic."""
    copied_version, backoff = None, Backoff()
    while True:
        try:
            version = await tables.read(job_types_version)
            if version != copied_version and await _copy(tables, session, topic):
                copied_version = version
        except TidelogError as error:
            _logger.log(backoff.log_level, "The job types are not copied for SQL; retrying: %s", error)
            await asyncio.sleep(backoff.take())
        else:
            backoff.reset()
            await asyncio.sleep(_ROUND_SECONDS)


async def _copy(tables: Projection, session: Session, topic: str) -> bool:
    rows = await tables.read(job_types)
    declarations = {(row.wire_name, row.application): encode(row.declaration).decode() for row in rows}
    return await replace_job_types(session, topic, declarations)
