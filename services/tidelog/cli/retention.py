"""`tidelog retention`: how long the log keeps events, and with them the payloads of deleted jobs."""

from math import inf
from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import open_reads, read_settings
from tidelog.cli.console import print_json, print_message, print_table
from tidelog.cli.exits import CommandFailed, UsageError
from tidelog.cli.options import JsonOption
from tidelog.runtime.connections import open_log
from tidelog.runtime.initialising import set_retention
from tidelog.util.formatting import first_few, seconds

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings


async def retention(
    duration: Annotated[
        str | None,
        typer.Argument(
            metavar="DURATION",
            help="Such as 90d or 36h, at least 1h; or forever. Without it, nothing changes.",
            show_default=False,
        ),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Even if that deletes records that were not processed yet.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show or set how long the log keeps events and the dead letters of observers.

    They have the payloads, outputs and errors of jobs, even of purged ones. Older records are deleted
    permanently. Jobs that have not been purged stay whole. Once a log in Postgres has deleted events, it
    cannot move to Kafka.
    """
    from tidelog.log.port import Cleanup
    from tidelog.settings import read_log_retention

    try:
        wanted = None if duration is None else read_log_retention(duration)
    except ValueError as error:
        raise UsageError(f"DURATION is {duration!r}; it {error}.") from None
    settings = read_settings()
    async with open_log(settings) as log:
        await log.partitions(settings.topics.transitions)  # raises if there is no installation
        if wanted is not None:
            if not force and wanted != inf:
                await _check_processed(log, settings, wanted)
            await set_retention(log, settings, wanted)
            if settings.log_retention not in {None, wanted}:
                print_message("tidelog: TIDELOG_LOG_RETENTION differs. `init` and `up` will apply it again.")
        specs = [spec for spec in settings.topics.specs() if spec.cleanup is Cleanup.DELETE]
        found = await log.describe_topics([spec.name for spec in specs])
    kept = {name: found[name].retention_seconds for name in sorted(found)}
    if as_json:
        print_json({"retention_seconds": kept})
    else:
        rows = [(name, "forever" if value is None else seconds(value)) for name, value in kept.items()]
        print_table(("topic", "retention"), rows)


async def _check_processed(log: Log, settings: Settings, wanted: float) -> None:
    """Raise `CommandFailed` if this retention would delete anything now that a reader still needs."""
    from tidelog.client.freshness import Writes
    from tidelog.log.port import TopicPartition
    from tidelog.log.topics import letters_partition
    from tidelog.observer.status import observer_statuses
    from tidelog.topics.groups import SOURCE
    from tidelog.util.clock import wall_clock
    from tidelog_events.instants import SECOND

    topics, oldest = settings.topics, wall_clock() / SECOND - wanted

    async def deleted(tp: TopicPartition) -> range:
        return range(await log.start_offset(tp), await log.offset_at(tp, oldest))

    tps = [TopicPartition(topics.transitions, n) for n in range(await log.partitions(topics.transitions))]
    # In Postgres, retention waits for the readers of events.
    doomed = [await deleted(tp) if log.is_shared else range(0) for tp in tps]
    async with open_reads(settings) as reads:
        positions = await (await reads.showing(Writes.NONE)).positions()
    projected = {int(number): at.next_offset for number, at in positions.items()}
    needs = []
    if any(offsets and projected.get(number, 0) < offsets.stop for number, offsets in enumerate(doomed)):
        needs.append("events that the projector has not read")
    has_old_letters = bool(await deleted(letters_partition(topics)))
    for status in await observer_statuses(log, topics):
        if not status.observer_id.startswith(SOURCE) and any(  # a source reads another topic
            at.events and at.next_offset in doomed[at.partition]
            for at in status.positions
            if at.next_offset is not None
        ):
            needs.append(f"events that the observer {status.observer_id} has not got")
        if status.dead_letters and has_old_letters:
            needs.append(f"dead letters, perhaps those of the observer {status.observer_id}")
    if needs:
        raise CommandFailed(
            "NotProcessed",
            f"A retention of {seconds(wanted)} would delete {first_few(needs)}. Nothing was changed. Let "
            "them be processed first, or add --force.",
        )
