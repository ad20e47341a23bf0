"""The progress bar of commands that take long."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, Self

from tidelog.cli.console import console, print_message
from tidelog.cli.logs import json_handler
from tidelog.runtime.reporting import Reporter, ShowProgress

if TYPE_CHECKING:
    from rich.progress import Progress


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


@contextmanager
def _progress(unit: str) -> Iterator[ShowProgress]:
    with ProgressBar(unit) as bar:
        yield bar.show


TERMINAL: Final = Reporter(print_message, _progress, lambda: sys.stderr.isatty() and json_handler() is None)
