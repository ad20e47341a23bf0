"""How work that the command line shares with `tidelog.running` tells a person what it does."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog.util.formatting import escape_lines

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.roles.projector.rebuild import RebuildProgress
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

ShowProgress = Callable[[str, int, int | None], None]
"""Takes a label, how much is done, and the total if it is known."""


class Reporter(NamedTuple):
    """Where messages for a person go.

    Attributes:
        say: prints a message.
        progress: takes a unit, and shows a bar during its block.
        is_terminal: whether `say` prints to a terminal and into no log, so that it may show a credential.
    """

    say: Callable[[str], None]
    progress: Callable[[str], AbstractContextManager[ShowProgress]]
    is_terminal: Callable[[], bool] = lambda: sys.stderr is not None and sys.stderr.isatty()


WITHOUT_BARS: Final = Reporter(
    lambda message: print(escape_lines(message), file=sys.stderr),  # noqa: T201
    lambda _: nullcontext(lambda *_: None),
)


async def rebuild_and_report(
    log: Log, settings: Settings, projection: Projection, reporter: Reporter, *, is_restored: bool = False
) -> RebuildProgress:
    """Rebuild the tables, show the progress, and say which changes are lost."""
    from tidelog.roles.projector.rebuild import rebuild

    with reporter.progress("partitions") as bar:

        def show(now: RebuildProgress) -> None:
            bar(f"Rebuilding: {now.jobs} jobs, {now.transitions} events", now.done, now.partitions)

        done = await rebuild(log, settings.topics, projection, progress=show, is_restored=is_restored)
    if done.lost:
        reporter.say(f"tidelog: Jobs that the log lacks, saved for `tidelog enqueue-lost`: {done.lost}")
    if counts := ", ".join(f"{action} {count}" for action, count in done.lost_changes.items()):
        reporter.say(
            f"Changes that the log lacks, saved in tidelog.lost_changes: {counts}. Before you start workers,"
            " run `tidelog repeat-lost` as docs/runbooks/kafka-was-lost.md shows."
        )
    return done
