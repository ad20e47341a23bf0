"""`check`: is this deploy safe?"""

from contextlib import AsyncExitStack
from functools import partial
from os.path import expanduser
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import lazy_log, open_tables
from tidelog.cli.console import print_json, print_line
from tidelog.cli.exits import ExitCode, UsageError
from tidelog.cli.loading import load_app
from tidelog.cli.options import AppArgument, JsonOption, duration_option
from tidelog_events.spellings import NotUtf8, decode_text

if TYPE_CHECKING:
    from tidelog.admin.check.report import DeployCheck
    from tidelog.admin.check.shapes import Shapes


async def check(
    target: AppArgument,
    queue: Annotated[
        list[str] | None,
        typer.Option("--queue", metavar="QUEUE", help="Its workers serve this queue too. Can be repeated."),
    ] = None,
    other_queue: Annotated[
        list[str] | None,
        typer.Option(
            metavar="QUEUE", help="Another application serves this queue. Can be repeated, and have a *."
        ),
    ] = None,
    days: Annotated[int, typer.Option(min=0, max=400, help="Days of the log to sample.")] = 35,
    ignore: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WIRE_NAME",
            help="Ignore a type's ended jobs, controlled keys and keys of unknown origin. Can be repeated.",
        ),
    ] = None,
    save: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the shapes of the payloads, without values.")
    ] = None,
    against: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Check saved shapes, without any connection.")
    ] = None,
    replay: Annotated[
        bool, typer.Option("--replay", help="Run durable handlers on the records of their waiting jobs.")
    ] = False,
    replay_timeout: Annotated[float, duration_option(minimum=0.1, help="Time limit of each replay.")] = 10.0,
    lifespan: Annotated[bool, typer.Option("--lifespan", help="Enter the lifespan for --replay.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Check that new code can decode waiting jobs, their steps, schedules, and a sample of the log.

    It also compares the keys that are in use with those that the new templates give.
    Prints no payload, and runs handlers only with --replay. Exits with 1 if there is a finding, or if jobs
    wait in a queue that no application is known to serve.
    """
    from tidelog.admin.check.deploy import DAYS, CheckTarget, check_deploy
    from tidelog.cli.replay_process import ReplayProcess
    from tidelog.client.sending.encoding import open_codec

    if against is not None and (save is not None or queue or days != DAYS):
        raise UsageError("--against excludes --save, --queue and --days. Use them when you save the file.")
    if against is not None and replay:
        raise UsageError("--replay needs the values of jobs, which a file lacks. Run it without --against.")
    app = load_app(target)
    async with AsyncExitStack() as stack:
        jobs: CheckTarget | Shapes
        if against is not None:
            jobs = _read_shapes(against)
        else:
            settings = app.settings
            log = await stack.enter_async_context(lazy_log(settings))
            projection = await stack.enter_async_context(open_tables(settings, log=log))
            codec = await stack.enter_async_context(open_codec(app.encryption, settings))
            process = ReplayProcess(target, replay_timeout, with_lifespan=lifespan)
            stack.push_async_callback(process.aclose)
            jobs = CheckTarget(
                await log.get(),
                settings.topics,
                projection,
                codec,
                queue or (),
                days,
                save=None if save is None else partial(_write_shapes, save),
                replay=process.replay if replay else None,
            )
        result = await check_deploy(app, jobs, ignored=ignore or (), other_queues=other_queue or ())
    if as_json:
        print_json(result)
    else:
        _print(result)
    if not result.is_safe:
        raise typer.Exit(ExitCode.FAILED)


def _print(result: DeployCheck) -> None:
    for finding in result.findings:
        print_line(finding.message)
    for warning in result.warnings:
        print_line(f"Warning: {warning.message}")
    print_line(result.summary)
    if result.unowned:
        print_line(
            "If you have removed their handlers, keep these until the jobs have ended. If another "
            "application serves such a queue, name it with --other-queue."
        )
    if result.not_checked:
        print_line("Not checked:")
    for note in result.not_checked:
        print_line(f"- {note}")


def _read_shapes(path: Path) -> Shapes:
    import msgspec

    from tidelog.admin.check.shapes import Shapes

    try:
        return msgspec.json.decode(decode_text(Path(expanduser(path)).read_bytes()), type=Shapes)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from None
    except NotUtf8 as error:
        raise UsageError(f"{path} is {error}.") from None
    except msgspec.DecodeError as error:
        raise UsageError(f"{path} is not a file of `tidelog check --save`: {error}.") from None


def _write_shapes(path: Path, shapes: Shapes) -> None:
    import msgspec

    try:
        Path(expanduser(path)).write_bytes(msgspec.json.format(msgspec.json.encode(shapes)) + b"\n")
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}.") from None
