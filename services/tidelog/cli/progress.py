"""The progress bar of commands that take long."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Self

from tidelog.cli.console import console, print_message
from tidelog.cli.logs import json_handler

if TYPE_CHECKING:
    from rich.progress import Progress

    from tidelog.log.port import Log
    from tidelog.roles.projector.rebuild import RebuildProgress
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection


class ProgressBar:
    """A bar on standard error, from the first `show` to the end of the block.

    Attributes:
        is_visible: whether standard error is a terminal, and is not reserved for JSON.
    """

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._bar: Progress | None = None
        self.is_visible = sys.stderr.isatty() and json_handler() is None

    def show(self, label: str, done: int, total: int | None) -> None:
        """Update the bar. `total` is None if it is not known."""
        if self.is_visible:
            bar = self._bar = self._bar or self._create()
            bar.update(bar.task_ids[0], description=label, completed=done, total=total)
            bar.start()  # only the first call has an effect

    def _create(self) -> Progress:
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        bar = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn(self._unit),
            TimeElapsedColumn(),
            console=console(stderr=True),
            transient=True,
        )
        bar.add_task("", total=None)
        return bar

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()


async def rebuild_with_bar(
    log: Log, settings: Settings, projection: Projection, *, is_restored: bool = False
) -> RebuildProgress:
    """Rebuild the tables, show the progress, and say which changes are lost."""
    from tidelog.roles.projector.rebuild import rebuild

    with ProgressBar("partitions") as bar:

        def show(now: RebuildProgress) -> None:
            bar.show(f"Rebuilding: {now.jobs} jobs, {now.transitions} events", now.done, now.partitions)

        done = await rebuild(log, settings.topics, projection, progress=show, is_restored=is_restored)
    if counts := ", ".join(f"{action} {count}" for action, count in done.lost_changes.items()):
        print_message(
            f"Changes that the log lacks, saved in tidelog.lost_changes: {counts}. Before you start workers,"
            " run `tidelog repeat-lost` as docs/runbooks/kafka-was-lost.md shows."
        )
    return done
