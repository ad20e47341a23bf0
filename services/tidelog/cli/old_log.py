"""What `init` and `up` do if they find the log of release 0.1.0, a SQLite file."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tidelog.cli.console import print_message
from tidelog.cli.progress import ProgressBar, rebuild_with_bar
from tidelog.log.port import TopicPartition
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.sqlite_import import import_file

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

_COMPARE_SECONDS: Final = 60.0


async def import_sqlite_log(log: Log, settings: Settings, topics: list[str]) -> bool:
    """Import the file that the settings name, or the one that was the default. Returns whether it did."""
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
    from tidelog.inspection.mismatches import find_mismatches

    positions = (await projection.positions()).values()
    marks = {
        TopicPartition(settings.topics.transitions, position.partition): position.last
        for position in positions
        if position.last is not None
    }
    if await find_mismatches(log, marks, timeout=_COMPARE_SECONDS):
        done = await rebuild_with_bar(log, settings, projection)
        print_message(f"The tables were of another log. Rebuilt {done.jobs} jobs from the imported one.")
