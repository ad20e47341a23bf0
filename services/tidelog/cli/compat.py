"""What only installations of earlier releases need: the command `stats`."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from tidelog.cli.logs import LogLevel, set_up_logging
from tidelog.cli.options import LogLevelOption
from tidelog.runtime.stopping import stop_on_signals

if TYPE_CHECKING:
    pass

logger = logging.getLogger("tidelog.cli")


async def stats(log_level: LogLevelOption = None) -> None:
    """No longer needed: the projector keeps the statistics. Waits until it is stopped."""
    set_up_logging(log_level or LogLevel.INFO)
    # If it ended, a supervisor would start it again and again.
    async with stop_on_signals() as stop:
        logger.warning(
            "`tidelog stats` is no longer needed, because the projector keeps tidelog.queue_stats. This "
            "process does nothing. Remove it from your services."
        )
        await stop.wait()
