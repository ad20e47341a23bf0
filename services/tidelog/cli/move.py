"""The command `move-log`, and the move of `init --move-log`."""

import asyncio
import time
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.common import read_settings, without_password
from tidelog.cli.console import print_line, print_message
from tidelog.cli.exits import UsageError
from tidelog.cli.options import duration_option
from tidelog.cli.progress import TERMINAL, ProgressBar
from tidelog.runtime.connections import open_projection  # noqa: TID251
from tidelog.runtime.initialising import check_topics, create_outbox, has_log_in_postgres
from tidelog.runtime.stopping import stop_on_signals

if TYPE_CHECKING:
    from tidelog.admin.move.move import MoveProgress
    from tidelog.admin.move.target import CopyTarget
    from tidelog.log.postgres.moving import MovingLog
    from tidelog.settings import Settings

_PRINT_SECONDS: Final = 10.0


async def move_log(
    address: Annotated[
        str, typer.Argument(metavar="KAFKA", help="The new log: kafka://host:port[,host:port].")
    ],
    quiet_seconds: Annotated[
        float,
        duration_option(
            minimum=1.0,
            help="End when the old log got no commands for this long. Use more than a third of the longest"
            " --lease-seconds of your workers.",
        ),
    ] = 60.0,
) -> None:
    """Move the log from Postgres to Kafka, while workers run.

    Can be repeated after any failure: until the switch, the old log remains in use. Afterwards it forwards
    the commands of processes that still use the old log, until all are restarted with the new TIDELOG_LOG.
    """
    from tidelog.admin.move import forward_commands
    from tidelog.admin.move.target import CopyTarget, copy_lock
    from tidelog.log.address import open_log
    from tidelog.log.kafka.options import KAFKA_SCHEME
    from tidelog.log.postgres.moving import MovingLog
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

    if not address.startswith(KAFKA_SCHEME):
        raise UsageError(f"The new log must be on Kafka: {KAFKA_SCHEME}host:port, not {address}.")
    settings = read_settings()
    old = settings.postgres if settings.log.startswith(KAFKA_SCHEME) else settings.log
    new = Settings(log=address)
    async with (
        await MovingLog.open(old, create=False) as source,
        await open_log(address, kafka=new.kafka) as target,
    ):
        # The lock is released before the forwarding begins. New processes start during the forwarding, and
        # their `init --move-log` must not wait for the lock.
        async with await Projection.connect(old) as database, copy_lock(database) as lock:
            await _move(source, CopyTarget(target, new.topics, lock, new.log_retention), new)
        print_line(f"The log has moved from {without_password(old)} to {target.address}.")
        print_message(
            f"Now set TIDELOG_LOG={target.address} for every process, and restart them: engines, projectors"
            " and observers first, then workers and your application. Until then this command forwards what"
            " they send to the old log. It ends when nothing more arrives there. Ctrl-C ends it now; the old"
            " log then refuses commands."
        )
        async with stop_on_signals() as stop:
            reported: set[str] = set()

            def report(senders: set[str]) -> None:
                nonlocal reported
                if senders != reported:
                    reported = senders
                    names = ", ".join(sorted(senders)) or "none"
                    print_message(f"Clients and workers on the old log: {names}")

            await forward_commands(
                source, target, settings.topics, stop, quiet_seconds=quiet_seconds, progress=report
            )
        await create_outbox(new, TERMINAL)  # `tidelog.enqueue` in SQL fails until it exists
        print_line("The old log is closed.")


async def move_if_in_postgres(settings: Settings) -> None:
    """Move the log of `settings.postgres` to `settings.log`, or finish that move, and close the old log.

    Raises:
        MoveRefused: the log cannot move, or the tables have jobs that are in neither log.
        TargetInUse: the topics are neither empty nor an unfinished move, and the tables do not follow them.
    """
    from tidelog.admin.move import MoveRefused, forward_commands
    from tidelog.admin.move.target import CopyTarget, TargetInUse, copy_lock, filled, has_engine_run
    from tidelog.inspection.mismatches import is_of_another_log
    from tidelog.log.address import open_log
    from tidelog.log.postgres.moving import MovingLog

    topics = settings.topics
    async with (
        await open_log(settings.log, kafka=settings.kafka) as target,
        open_projection(settings, create=True) as projection,
    ):
        positions = (await projection.positions()).values()
        if not await has_log_in_postgres(settings):
            is_missing = positions and not await target.describe_topics([topics.transitions])
            if is_missing or (any(p.last for p in positions) and not await filled(target, topics.state)):
                raise MoveRefused(
                    f"The tables in Postgres have jobs, but {target.address} has nothing in"
                    f" {topics.transitions}. Check TIDELOG_LOG, TIDELOG_PREFIX and the data of the brokers."
                    " If the topics are lost, run `tidelog restore` from a mirror. To start without these"
                    " jobs, run `tidelog init --anew`."
                )
            return
        async with (
            copy_lock(projection) as lock,
            await MovingLog.open(settings.postgres, create=False) as source,
        ):
            try:
                await _move(source, CopyTarget(target, topics, lock, settings.log_retention), settings)
            except MoveRefused, TargetInUse:
                is_used = positions and await has_engine_run(target, topics)
                if not is_used or await is_of_another_log(projection, target, topics):
                    raise
                print_message(f"Nothing was moved: the installation runs on {target.address} already.")
                return
            # Old workers never stop sending, and the engines that would answer may wait for this command.
            stop = asyncio.Event()
            stop.set()
            await forward_commands(source, target, topics, stop, quiet_seconds=0)
            print_message(f"The log has moved from {source.address} to {target.address}.")


async def _move(source: MovingLog, target: CopyTarget, settings: Settings) -> None:
    """Check the settings of the topics that already exist in the new log, and then move the log."""
    from tidelog.admin.move import MoveRefused
    from tidelog.admin.move import move_log as move

    log, topics = target.log, settings.topics
    existing = await log.describe_topics([spec.name for spec in topics.specs()])
    if await source.moved_to(topics.state) != log.address:
        specs = topics.specs(await source.partitions(topics.state), await source.partitions(topics.replies))
        for difference in await check_topics(log, settings, specs, existing):
            print_message(f"tidelog: {difference}. For the consequences, run `tidelog doctor --only topics`.")
    elif topics.transitions not in existing:
        raise MoveRefused(  # nothing is copied after the switch, so the new log would be empty
            f"The log has moved to {log.address}, but the topic {topics.transitions} is gone. Check the"
            " data of the brokers. To start without these jobs, set TIDELOG_POSTGRES to another database."
        )
    with ProgressBar("events") as bar:
        await move(source, target, progress=_Reporter(bar))


class _Reporter:
    """Shows the progress in a bar. Without a terminal, prints a line per phase and every ten seconds."""

    def __init__(self, bar: ProgressBar) -> None:
        self._bar = bar
        self._phase = ""
        self._printed_at = 0.0

    def __call__(self, now: MoveProgress) -> None:
        if self._bar.is_visible:
            self._bar.show(now.phase, now.copied, now.total)
        elif now.phase != self._phase or time.monotonic() - self._printed_at > _PRINT_SECONDS:
            self._phase, self._printed_at = now.phase, time.monotonic()
            print_message(f"{now.phase} … {now.copied} of {now.total} events copied")
