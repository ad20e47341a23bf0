"""The command `what-if`."""

from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import lazy_log, open_tables, read_settings
from tidelog.cli.console import format_time, print_json, print_line, print_table
from tidelog.cli.exits import UsageError
from tidelog.cli.options import JsonOption, parse_queue, parse_time
from tidelog.cli.progress import ProgressBar
from tidelog.util.formatting import plural, seconds

if TYPE_CHECKING:
    from tidelog.explain.whatif.answer import Waits, WhatIf


async def what_if(
    queue: Annotated[str, typer.Option(help="The queue to simulate.")],
    since: Annotated[
        str,
        typer.Option(metavar="TIME", help="Start of the period: 2026-01-31T09:00:00Z, or 1d for a day ago."),
    ] = "1h",
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="End of the period. Default: now.")
    ] = None,
    slots: Annotated[
        int | None, typer.Option(metavar="N", help="How many of its jobs all workers together can run.")
    ] = None,
    limit: Annotated[
        str | None, typer.Option(metavar="N|none", help="How many jobs may run at once.")
    ] = None,
    key_limit: Annotated[
        str | None, typer.Option(metavar="N|none", help="Like --limit, for each concurrency key.")
    ] = None,
    rate: Annotated[
        str | None, typer.Option(metavar="N/s|N/min|N/h|N/d|none", help="How many jobs may start.")
    ] = None,
    key_rate: Annotated[
        str | None,
        typer.Option(metavar="N/s|N/min|N/h|N/d|none", help="Like --rate, for each concurrency key."),
    ] = None,
    fair: Annotated[
        bool | None, typer.Option("--fair/--no-fair", help="Whether the concurrency keys take turns.")
    ] = None,
    key: Annotated[
        str | None,
        typer.Option(help="Apply --key-limit, --key-rate and --weight only to this concurrency key."),
    ] = None,
    weight: Annotated[int | None, typer.Option(metavar="N", help="The key's share of the queue.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Show how long the jobs of a queue would have waited with other limits or slots.

    It simulates the recorded jobs, and changes nothing. Settings that you do not give stay as they were.
    """
    from tidelog.explain.whatif import answer
    from tidelog.explain.whatif.question import BadQuestion, Question, parse_changes
    from tidelog.util.clock import wall_clock
    from tidelog_events.instants import from_datetime

    name, now = parse_queue(queue), wall_clock()
    start = from_datetime(parse_time("--since", since, ago=True))
    end = now if until is None else min(now, from_datetime(parse_time("--until", until, ago=True)))
    try:
        changes = parse_changes(
            name,
            limit=limit,
            key_limit=key_limit,
            rate=rate,
            key_rate=key_rate,
            fair=fair,
            key=key,
            weight=weight,
        )
        question = Question(name, start, end, slots, changes)
    except BadQuestion as error:
        raise UsageError(str(error)) from None
    settings = read_settings()
    async with lazy_log(settings) as lazy, open_tables(settings, name, log=lazy) as projection:
        log = await lazy.get()
        try:
            with ProgressBar("") as bar:
                found = await answer.what_if(log, settings.topics, projection, question, progress=bar.show)
        except BadQuestion as error:
            raise UsageError(str(error)) from None
    if as_json:
        print_json(found)
    else:
        _print(found)


def _cells(waits: Waits) -> list[str]:
    return [seconds(wait) for wait in (waits.p50, waits.p95, waits.longest)]


def _print(found: WhatIf) -> None:
    period = f"from {format_time(found.since)} to {format_time(found.until)}"
    print_line(f"{plural(found.jobs, 'job')} arrived in {found.queue} {period}.")
    if not found.jobs:
        return
    columns = ("waits", "slots", "p50", "p95", "longest", "still waiting", "missed deadlines")
    scenarios = {
        "recorded": found.recorded,
        "simulated, unchanged": found.unchanged,
        "what if": found.simulated,
    }
    rows = [
        (name, str(each.slots), *_cells(each.waits), f"{each.waiting:,}", f"{each.missed_deadlines:,}")
        for name, each in scenarios.items()
    ]
    print_line("")
    print_table(columns, rows, right=columns[1:])
    if found.keys:
        names = ("key", "attempts", "p50", "p95", "longest")
        rows = [
            (
                each.key or "(all others)",
                f"{each.recorded.attempts:,}",
                *map("{} → {}".format, _cells(each.unchanged), _cells(each.simulated), strict=True),
            )
            for each in found.keys
        ]
        print_line("")
        print_line("Each key, simulated unchanged → what if:")
        print_table(names, rows, right=names[1:])
    print_line("")
    for note in found.notes:
        print_line(note)
