"""The command `init`."""

from __future__ import annotations

from typing import Annotated

import typer

from tidelog.cli.admin import initialise
from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message
from tidelog.cli.move import move_if_in_postgres
from tidelog.cli.options import JsonOption
from tidelog.runtime.connections import open_log


async def init(
    finalize: Annotated[
        bool,
        typer.Option(
            "--finalize",
            help="At the end of an upgrade from 0.2.0: compress the log in Postgres, and refuse "
            "processes of that release from now on. Fails while one is running.",
        ),
    ] = False,
    reply_partitions: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1_024,
            help="How many partitions a new topic `replies` gets; by default 12. With hundreds of workers, "
            "choose a multiple of four near their number.",
        ),
    ] = None,
    move_log: Annotated[
        bool,
        typer.Option(
            "--move-log",
            help="If TIDELOG_LOG is on Kafka and Postgres has the log, move it first. Processes that still "
            "use the old log are refused at once; `tidelog move-log` forwards their commands instead.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create the topics and the Postgres schema. Safe to repeat.

    Upgrades an older schema, and applies TIDELOG_LOG_RETENTION. Fails if existing topics have incompatible
    settings.
    """
    settings = read_settings()
    if move_log and settings.kafka is not None:
        await move_if_in_postgres(settings)
    result = await initialise(settings, reply_partitions)
    if finalize:
        async with open_log(settings) as log:
            is_new = await log.finalize_upgrade()
        print_message("The upgrade is finalized." if is_new else "There is no upgrade to finalize.")
    if as_json:
        print_json(result)
        return
    created, found = result.topics_created, result.topics_found
    topics = f"created {', '.join(created)}" if created else "all topics exist"
    existing = f"; {', '.join(found)} exist" if created and found else ""
    print_line(f"Log {result.log}: {topics}{existing}")
    print_line(f"Postgres {result.postgres}: schema is up to date")
    for difference in result.weaker:
        print_message(f"tidelog: {difference}. For the consequences, run `tidelog doctor --only topics`.")
