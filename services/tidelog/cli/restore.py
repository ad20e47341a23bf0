"""The commands `restore`, `enqueue-lost` and `repeat-lost`."""

from collections.abc import AsyncIterator
from typing import Annotated, Literal

import typer

from tidelog.cli.common import lazy_log, open_tables, read_settings
from tidelog.cli.console import print_line, print_message, print_table
from tidelog.cli.exits import ExitCode, UsageError
from tidelog.cli.options import ActorOption, TimeoutOption
from tidelog.cli.progress import TERMINAL
from tidelog.runtime.connections import open_log, open_projection  # noqa: TID251
from tidelog.runtime.reporting import rebuild_and_report
from tidelog.util.formatting import plural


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
    if_unsure: Annotated[
        Literal["skip", "repeat"] | None,
        typer.Option(
            help="If the mirror does not show which commands of a partition were decided: skip all of them, "
            "or decide all of them again. Default: refuse.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Restore an installation on Kafka from a mirror, or after partitions were added.

    Copies it into new topics with TIDELOG_PREFIX, and rebuilds the tables. Stop all processes first. Jobs
    and changes that only the tables have are saved for `tidelog enqueue-lost` and `tidelog repeat-lost`.
    """
    from tidelog.admin.move.restore import Restore
    from tidelog.admin.move.target import CopyTarget, copy_lock
    from tidelog.log.address import open_log as open_address
    from tidelog.log.kafka.options import KAFKA_SCHEME
    from tidelog.log.topics import Topics
    from tidelog_events.errors import TidelogError
    from tidelog_events.instants import format_instant
    from tidelog_projections.read import lost_jobs

    settings = read_settings()
    address = address or settings.log
    if not (address.startswith(KAFKA_SCHEME) and settings.log.startswith(KAFKA_SCHEME)):
        raise UsageError(f"TIDELOG_LOG and --from must be on Kafka: {KAFKA_SCHEME}host:port.")
    async with (
        await open_address(address, kafka=settings.kafka) as source,
        open_log(settings) as target,
        open_projection(settings, create=True) as projection,
        copy_lock(projection) as lock,
    ):
        new = CopyTarget(target, settings.topics, lock, settings.log_retention)
        work = Restore(source, Topics(prefix), new, projection, settings.partitions, print_message, if_unsure)
        report = await work.run(observers or ())
        print_table(
            ("partition", "last decision", "events", "undone", "last command"),
            [
                (
                    str(partition),
                    format_instant(cut.position.now) if cut.position and cut.position.now else "",
                    str(len(cut.events)),
                    str(cut.undone),
                    report.placements[partition].value,
                )
                for partition, cut in enumerate(report.cuts)
            ],
            right=("events", "undone"),
        )
        print_line(f"Records with commands that engines will decide: {report.commands}")
        print_line(f"Observers that continue: {', '.join(report.observers) or 'none'}")
        saved, unfinished = await projection.read(lost_jobs.count)
        print_line(f"Jobs that the log lacks, saved in tidelog.lost_jobs: {saved}")
        if unfinished:
            print_line(
                f"{unfinished} of them had not ended. Once engines run, enqueue these again with"
                " `tidelog enqueue-lost`."
            )
        try:
            await rebuild_and_report(target, settings, projection, TERMINAL, is_restored=True)
            # Unlike `init`, create no outbox: one for a temporary prefix makes `tidelog.enqueue` ambiguous.
            await work.create_replies()
        except TidelogError as error:
            error.add_note("The topics are restored. Finish with `tidelog rebuild` and `tidelog init`.")
            raise
    print_line(f"Restored into {settings.prefix}.* at {settings.log}.")
    if not f".{prefix}".endswith(f".{settings.prefix}"):
        print_message(
            f"Start the processes only if {settings.prefix} is the prefix that the installation was created"
            " with: outboxes keep their jobs under that one. Otherwise restore back to that prefix, as"
            " docs/runbooks/kafka-was-lost.md shows."
        )


async def enqueue_lost(
    actor: ActorOption,
    everything: Annotated[bool, typer.Option("--all", help="Also jobs whose work may run twice.")] = False,
    timeout: TimeoutOption = 10.0,
) -> None:
    """Enqueue the unfinished jobs that `restore` or `rebuild` has saved in tidelog.lost_jobs. Safe to repeat.

    They keep their ids and start from the beginning. Names the jobs that it leaves out, and exits with 1.
    """
    from tidelog.admin.move.lost import enqueue_saved

    settings = read_settings()
    async with open_log(settings) as log, open_projection(settings) as projection:
        results = enqueue_saved(log, settings.topics, projection, actor, timeout, everything=everything)
        await _report(results, "lost_jobs", "Enqueued {} again.", "job")


async def repeat_lost(timeout: TimeoutOption = 10.0) -> None:
    """Repeat the cancellations, pauses, resumes, signals and limits in tidelog.lost_changes.

    Run it after `enqueue-lost`, and before workers start. The commands keep their order and their actors.
    Names those that it leaves out, and exits with 1. Safe to repeat.
    """
    from tidelog.admin.move.repeat import repeat_saved

    settings = read_settings()
    async with lazy_log(settings) as log, open_tables(settings, log=log) as projection:
        results = repeat_saved(await log.get(), settings.topics, projection, timeout)
        await _report(results, "lost_changes", "Repeated {}.", "command")


async def _report(results: AsyncIterator[tuple[str, str | None]], table: str, total: str, noun: str) -> None:
    """Name what stays in the table, and count the rest."""
    sent = left = 0
    async for what, obstacle in results:
        if obstacle is None:
            sent += 1
        else:
            left += 1
            print_message(f"tidelog: {what} stays in tidelog.{table}, because {obstacle}.")
    print_line(total.format(plural(sent, noun)))
    if left:
        raise typer.Exit(ExitCode.FAILED)
