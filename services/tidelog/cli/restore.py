"""The command `restore`."""

from __future__ import annotations

from typing import Annotated

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_line, print_message, print_table
from tidelog.cli.exits import UsageError
from tidelog.cli.progress import rebuild_with_bar
from tidelog.runtime.connections import open_log, open_projection
from tidelog.util.shell import suggest


async def restore(
    prefix: Annotated[
        str, typer.Argument(metavar="PREFIX", help="Prefix of the topics to read, such as primary.tidelog.")
    ],
    address: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="KAFKA",
            help="The cluster that has them. Default: TIDELOG_LOG.",
            show_default=False,
        ),
    ] = None,
    observers: Annotated[
        list[str] | None,
        typer.Option(
            "--observer",
            metavar="NAME",
            help="Start this observer at the oldest event if its offsets were not mirrored. Can be repeated.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Restore an installation on Kafka from a mirror, or after partitions were added.

    Copies it into new topics with TIDELOG_PREFIX, and rebuilds the tables. Stop all processes first.
    """
    from tidelog.admin.move.restore import Restore
    from tidelog.log.address import open_log as open_address
    from tidelog.log.kafka.options import KAFKA_SCHEME
    from tidelog.log.topics import Topics
    from tidelog_events.errors import TidelogError
    from tidelog_events.instants import format_instant

    settings = read_settings()
    address = address or settings.log
    if not (address.startswith(KAFKA_SCHEME) and settings.log.startswith(KAFKA_SCHEME)):
        raise UsageError(f"TIDELOG_LOG and --from must be on Kafka: {KAFKA_SCHEME}host:port.")
    async with (
        await open_address(address, kafka=settings.kafka) as source,
        open_log(settings) as target,
        open_projection(settings, create=True) as projection,
    ):
        work = Restore(source, Topics(prefix), target, settings.topics, settings.partitions, print_message)
        report = await work.run(observers or ())
        print_table(
            ("partition", "last decision", "events", "undone"),
            [
                (
                    str(partition),
                    format_instant(cut.position.now) if cut.position and cut.position.now else "",
                    str(len(cut.events)),
                    str(cut.undone),
                )
                for partition, cut in enumerate(report.cuts)
            ],
            right=("events", "undone"),
        )
        print_line(f"Records with commands that engines will decide: {report.commands}")
        print_line(f"Observers that continue: {', '.join(report.observers) or 'none'}")
        try:
            await rebuild_with_bar(target, settings, projection)
            # Unlike `init`, create no outbox: one for a temporary prefix makes `tidelog.enqueue` ambiguous.
            await work.create_replies()
        except TidelogError as error:
            error.add_note("The topics are restored. Finish with `tidelog rebuild` and `tidelog init`.")
            raise
    print_line(f"Restored into {settings.prefix}.* at {settings.log}.")
    if not f".{prefix}".endswith(f".{settings.prefix}"):
        print_message(
            f"Start the processes only if {settings.prefix} is the prefix that the installation was created"
            " with: outboxes keep their jobs under that one. Otherwise delete the old topics, and run"
            f" {suggest('restore', settings.prefix)} with it as TIDELOG_PREFIX."
        )
