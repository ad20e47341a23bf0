"""`observe`, which runs observers, and `observers`, which lists and controls them."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_message, print_result, print_table
from tidelog.cli.entry import command
from tidelog.cli.exits import CommandFailed, UsageError
from tidelog.cli.loading import load_app, refuse_gevent
from tidelog.cli.log_guard import guard_logging
from tidelog.cli.logs import LogFormat, LogLevel, set_up_logging
from tidelog.cli.metrics import MetricsOption, serve_metrics
from tidelog.cli.options import (
    ActorOption,
    AppArgument,
    JsonOption,
    LifelineOption,
    LogFormatOption,
    LogLevelOption,
    ObserverIdArgument,
    duration_option,
    parse_time,
)
from tidelog.runtime.connections import open_log
from tidelog.runtime.restarting import run_when_available
from tidelog.runtime.stopping import stop_on_signals
from tidelog.util.formatting import plural
from tidelog.util.shell import suggest

if TYPE_CHECKING:
    from tidelog.observer.definition import Start

app = typer.Typer(invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})


async def observe(
    target: AppArgument,
    observer: Annotated[
        list[str] | None,
        typer.Option("--observer", metavar="ID", help="Run only this observer. Can be repeated."),
    ] = None,
    grace_seconds: Annotated[
        float,
        duration_option(minimum=0.0, help="Seconds that running deliveries have to finish after a stop."),
    ] = 30.0,
    metrics: MetricsOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run the observers, sources and sinks of an application."""
    from tidelog.runtime.observer_role import open_observers, select_observers

    set_up_logging(log_level or LogLevel.INFO, log_format)
    guard_logging()
    application = load_app(target)
    refuse_gevent()
    selected = select_observers(
        application, observer or (), grace_seconds, metrics_enabled=metrics is not None
    )
    async with selected as found:
        if not found.apart and not found.sharing:
            raise UsageError(f"{target} has no observers. Declare one with @app.observer(…).")
        serve_metrics(metrics, "observe")
        async with stop_on_signals(lifeline) as stop:
            await run_when_available(lambda: open_observers(application, found), stop)


@app.callback()
def observers(context: typer.Context, as_json: JsonOption = False) -> None:
    """List observers with their lag and dead letters, or control one."""
    if context.invoked_subcommand is None:
        command(_list)(as_json=as_json)
    elif as_json:
        raise typer.BadParameter(f"put it after {context.invoked_subcommand}", param_hint="--json")


async def _list(*, as_json: bool) -> None:
    from tidelog.admin.views import ObserverView
    from tidelog.observer.status import observer_statuses
    from tidelog.util.clock import wall_clock

    settings = read_settings()
    async with open_log(settings) as log:
        found = await observer_statuses(log, settings.topics)
    now = wall_clock()
    if as_json:
        print_json({"observers": [ObserverView.of(status, now) for status in found]})
        return
    print_table(
        ("observer", "processes", "behind", "seconds", "dead letters", "stopped partitions", "last error"),
        [
            (
                status.observer_id,
                str(status.members),
                str(status.events),
                f"{status.lag_seconds(now):.1f}",
                str(status.dead_letters),
                ", ".join(map(str, status.lost)),
                status.error or "",
            )
            for status in found
        ],
        right=("processes", "behind", "seconds", "dead letters"),
    )


@app.command()
def redrive(
    observer_id: ObserverIdArgument,
    actor: ActorOption,
    limit: Annotated[
        int | None, typer.Option(min=1, help="Maximum number of dead letters, oldest first. Default: all.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Deliver an observer's dead letters again."""
    command(_redrive)(observer_id, actor=actor, limit=limit, as_json=as_json)


async def _redrive(observer_id: str, *, actor: str, limit: int | None, as_json: bool) -> None:
    from tidelog.observer.dead_letters import request_redrive
    from tidelog.observer.status import consumer_group
    from tidelog.util.clock import wall_clock

    settings = read_settings()
    topics = settings.topics
    async with open_log(settings) as log:
        with _as_results():
            group = await consumer_group(log, topics, observer_id)
        count = await request_redrive(log, topics, observer_id, actor=actor, at=wall_clock(), limit=limit)
    print_result("Ok", {"observer": observer_id, "dead_letters": count}, as_json=as_json)
    letters = plural(count, "dead letter")
    if not count:
        print_message(f"{observer_id} has no dead letters.")
    elif group.members:
        print_message(f"{observer_id} is delivering {letters} again.")
    else:
        print_message(f"{letters} will be delivered when {observer_id} runs (`tidelog observe`).")


@app.command()
def seek(
    observer_id: ObserverIdArgument,
    start: Annotated[
        str, typer.Argument(metavar="beginning|now|retained|TIME", help="New position. TIME is RFC 3339.")
    ],
    again: Annotated[
        bool, typer.Option("--again", help="For a source: run the records again, as new jobs.")
    ] = False,
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="With --again: only the records before this time.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Set where a stopped observer resumes.

    If that is earlier, events are delivered again. If it is later, the events between are skipped. `retained`
    moves only the partitions whose next event was deleted, to their oldest one. A source runs a record a
    second time only with `--again`.
    """
    command(_seek)(observer_id, start, again=again, until=until, as_json=as_json)


async def _seek(observer_id: str, start: str, *, again: bool, until: str | None, as_json: bool) -> None:
    from tidelog.roles.observer.offsets import reset_offsets
    from tidelog.roles.observer.topics.control import replay_source
    from tidelog.topics.groups import SOURCE

    to: Start | Literal["retained"]
    match start:
        case "beginning" | "now" | "retained":
            to = start
        case _:
            to = parse_time("The position", start)
    end = None if until is None else parse_time("--until", until)
    can_replay = observer_id.startswith(SOURCE) and to not in ("now", "retained")
    if again and not can_replay:
        raise UsageError("--again needs the id of a source, and `beginning` or a time.")
    if end is not None and (not again or (not isinstance(to, str) and end <= to)):
        raise UsageError("--until needs --again, and a time after the new position.")
    settings = read_settings()
    async with open_log(settings) as log:
        with _as_results():
            if again and to != "retained":
                offsets = await replay_source(log, settings.topics, observer_id, to, end)
            else:
                offsets = await reset_offsets(log, settings.topics, observer_id, to)
    if as_json:
        print_json({"result": "Ok", "observer": observer_id, "next_offsets": list(offsets.values())})
    else:
        print_result("Ok", {}, as_json=False)
    if can_replay and not again:
        _warn_of_known_records(observer_id, start)


@app.command()
def skip(
    observer_id: ObserverIdArgument,
    job_id: Annotated[str, typer.Argument(metavar="JOB_ID", help="The job that the sink's error names.")],
    as_json: JsonOption = False,
) -> None:
    """Let a sink go on without the output that it cannot write."""
    command(_skip)(observer_id, job_id, as_json=as_json)


async def _skip(observer_id: str, job_id: str, *, as_json: bool) -> None:
    from tidelog.roles.observer.topics.control import skip_output
    from tidelog.topics.groups import SINK

    if not observer_id.startswith(SINK):
        raise UsageError(f"{observer_id!r} is not a sink. The id of a sink begins with {SINK!r}.")
    settings = read_settings()
    async with open_log(settings) as log:
        with _as_results():
            is_requested = await skip_output(log, settings.topics, observer_id, job_id)
    if not is_requested:
        raise CommandFailed(
            "NotSkippable",
            f"{observer_id} is not failing at {job_id!r}. `tidelog observers` shows its error.",
        )
    print_result("Ok", {"observer": observer_id, "job_id": job_id}, as_json=as_json)
    print_message(
        f"{observer_id} tries the records of this job once more, and leaves them out if that fails."
    )


@app.command()
def forget(observer_id: ObserverIdArgument, as_json: JsonOption = False) -> None:
    """Delete the position of a stopped observer.

    If it runs again, it begins at its declared start.
    """
    command(_forget)(observer_id, as_json=as_json)


async def _forget(observer_id: str, *, as_json: bool) -> None:
    from tidelog.roles.observer.offsets import delete_offsets
    from tidelog.topics.groups import SOURCE

    settings = read_settings()
    async with open_log(settings) as log:
        with _as_results():
            await delete_offsets(log, settings.topics, observer_id)
    print_result("Ok", {"observer": observer_id}, as_json=as_json)
    print_message(
        f"If {observer_id} runs again, it begins at its declared start. Its dead letters stay in the log."
    )
    if observer_id.startswith(SOURCE):
        _warn_of_known_records(observer_id, "beginning", "let the source start, stop it, and ")


@app.command("hand-over")
def hand_over(
    observer_id: ObserverIdArgument,
    application: Annotated[
        str | None,
        typer.Argument(metavar="APPLICATION", help="As in App(name=…). Leave it out for one without a name."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Give an observer to another application, or to one that was renamed.

    The observer keeps its position and its dead letters. Running processes of the old owner continue, but no
    new one starts.
    """
    command(_hand_over)(observer_id, application, as_json=as_json)


async def _hand_over(observer_id: str, application: str | None, *, as_json: bool) -> None:
    from tidelog.observer.bookmarks import Bookmark, Bookmarks, write_bookmark

    settings = read_settings()
    async with open_log(settings) as log:
        if (await Bookmarks(log, settings.topics).of(observer_id)) == Bookmark():
            raise CommandFailed(
                "NotFound", f"There is no observer {observer_id!r}. `tidelog observers` lists all."
            )
        await write_bookmark(
            log, settings.topics, observer_id, Bookmark(owner=application or "", is_handover=True)
        )
    print_result("Ok", {"observer": observer_id, "application": application}, as_json=as_json)


def _warn_of_known_records(source_id: str, start: str, first: str = "") -> None:
    print_message(
        "Records that already had a job will not run again while Tidelog remembers its id. To run them, "
        f"{first}use {suggest('observers seek', source_id, start, again=True)}."
    )


@contextmanager
def _as_results() -> Iterator[None]:
    """Turn an observer's errors into results of a command."""
    from tidelog.observer.errors import ObserverRunning, UnknownObserver

    try:
        yield
    except UnknownObserver as error:
        raise CommandFailed("NotFound", str(error)) from None
    except ObserverRunning as error:
        raise CommandFailed("Running", str(error)) from None
