"""What only installations of earlier releases need: the command `stats`, and the import of a SQLite log."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from tidelog.cli.console import print_message
from tidelog.cli.logs import LogLevel, set_up_logging
from tidelog.cli.options import LogLevelOption
from tidelog.cli.progress import ProgressBar, rebuild_with_bar
from tidelog.runtime.stopping import stop_on_signals

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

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


async def import_sqlite_log(log: Log, settings: Settings, topics: list[str]) -> bool:
    """Import the SQLite log of 0.1.0, from the configured or the default path. Returns whether it did."""
    from tidelog.log.postgres.log import PostgresLog
    from tidelog.log.postgres.sqlite_import import import_file

    if not isinstance(log, PostgresLog):
        return False
    file = settings.sqlite_log or Path.cwd() / ".tidelog/log.db"
    with ProgressBar("records") as bar:
        count = await import_file(
            log.session,
            file,
            topics,
            is_named=settings.sqlite_log is not None,
            progress=partial(bar.show, "Importing"),
        )
    if count is not None:
        print_message(
            f"Imported {count} records from {file} into the log. The file is no longer used, but still has"
            " the payloads. Delete it when you no longer need it as a backup."
        )
    return count is not None


async def rebuild_if_of_another_log(log: Log, settings: Settings, projection: Projection) -> None:
    """Rebuild tables that release 0.2.0 has filled from the empty log that it created beside the file."""
    from tidelog.inspection.mismatches import is_of_another_log

    if await is_of_another_log(projection, log, settings.topics):
        done = await rebuild_with_bar(log, settings, projection)
        print_message(f"The tables were of another log. Rebuilt {done.jobs} jobs from the imported one.")
