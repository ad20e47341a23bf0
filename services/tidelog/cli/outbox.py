"""`outbox`, which shows and creates the databases in which applications enqueue jobs."""

from typing import Annotated

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message, print_table
from tidelog.cli.entry import command
from tidelog.cli.options import JsonOption

app = typer.Typer(invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})


@app.callback()
def outbox(context: typer.Context, as_json: JsonOption = False) -> None:
    """List outboxes with the jobs that wait there, or create one.

    An outbox is a database in which applications enqueue jobs, while the log is elsewhere.
    """
    if context.invoked_subcommand is None:
        command(_list)(as_json=as_json)
    elif as_json:
        raise typer.BadParameter(f"put it after {context.invoked_subcommand}", param_hint="--json")


async def _list(*, as_json: bool) -> None:
    from tidelog.admin.doctor.outbox import outbox_statuses
    from tidelog.util.clock import wall_clock
    from tidelog.util.formatting import span

    settings = read_settings()
    found = await outbox_statuses(settings)
    now = wall_clock()
    if as_json:
        fields = ("address", "jobs", "oldest", "error")
        print_json({"outboxes": [{name: getattr(status, name) for name in fields} for status in found]})
        return
    if not found:
        print_message("There is no outbox: the log is in Postgres, and jobs are enqueued there directly.")
        return
    print_table(
        ("database", "waiting", "oldest", "error"),
        [
            (
                status.address,
                "" if status.jobs is None else str(status.jobs),
                "" if status.oldest is None else span(status.oldest, now),
                status.error or "",
            )
            for status in found
        ],
        right=("waiting",),
    )


@app.command()
def init(
    dsn: Annotated[str, typer.Argument(metavar="DSN", help="The database, as postgresql://user@host/name.")],
    as_json: JsonOption = False,
) -> None:
    """Create an outbox in a database, or upgrade it. Safe to repeat.

    Add the database to TIDELOG_OUTBOX of the projectors, so that they forward its jobs.
    """
    command(_init)(dsn, as_json=as_json)


async def _init(dsn: str, *, as_json: bool) -> None:
    from tidelog.log.postgres.outbox import Outbox

    settings = read_settings()
    async with await Outbox.open(dsn, settings.topics.commands, create=True) as created:
        address = created.address
    if as_json:
        print_json({"outbox": address})
        return
    print_line(f"Outbox {address}: ready")
    if dsn not in settings.outboxes:
        print_message("Add this database to TIDELOG_OUTBOX of the projectors, so that they forward its jobs.")
