"""Warnings soon after a start. Their checks ignore errors, since the roles meet and log the same ones."""

import asyncio
import logging
from contextlib import suppress
from typing import Final

from tidelog.admin.doctor.sessions import check_connections
from tidelog.app import App
from tidelog.runtime.connections import open_log
from tidelog.runtime.topic_role import sources_and_sinks
from tidelog.settings import Settings
from tidelog_events.errors import TidelogError
from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog")

_SETTLE_SECONDS: Final = 10.0
"""By then, the processes that were started together with this one have connected."""


async def warn_of_few_connections(settings: Settings, *, only_log: bool = False) -> None:
    """Warn once if a database is close to its limit of connections."""
    addresses = {*([] if only_log else [settings.postgres]), *([] if settings.kafka else [settings.log])}
    for seconds in (1.0, _SETTLE_SECONDS):
        await asyncio.sleep(seconds)
        for address in addresses:
            with suppress(TidelogError):
                async with await Projection.connect(address) as tables:
                    for finding in await check_connections(tables):
                        _logger.warning("%s. %s", finding.message, finding.advice)
                        return


async def warn_of_missing_observers(app: App) -> None:
    """Warn of the application's observers, sources and sinks that no process runs."""
    if not (ids := [*(each.observer_id for each in app.observers), *sources_and_sinks(app)]):
        return
    await asyncio.sleep(_SETTLE_SECONDS)
    topics = app.settings.topics
    with suppress(TidelogError):
        async with open_log(app.settings) as log:
            running = {group.name for group in await log.groups(topics.observer_groups) if group.members}
        if missing := [each for each in ids if topics.observer_group(each) not in running]:
            _logger.warning(
                "only_worker=True leaves out the observers, and no other process is seen to run these: %s. "
                "Run `tidelog observe` or `tidelog up` for this application.",
                ", ".join(missing),
            )
