"""`monitor`, which serves the dashboard and the HTTP API, and the commands for signing in."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_line, print_message
from tidelog.cli.encryption import AppOption, settings_and_app
from tidelog.cli.entry import command
from tidelog.cli.exits import UsageError
from tidelog.cli.log_guard import guard_logging
from tidelog.cli.logs import LogFormat, LogLevel, set_up_logging
from tidelog.cli.metrics import MetricsOption, serve_metrics
from tidelog.cli.options import LifelineOption, LogFormatOption, LogLevelOption, parse_time
from tidelog.cli.progress import TERMINAL
from tidelog.runtime.monitor_role import DEFAULT_HOST, DEFAULT_PORT, open_monitor
from tidelog.runtime.stopping import stop_on_signals
from tidelog.runtime.usage import current_user, missing_package
from tidelog_postgres.paths import is_missing

if TYPE_CHECKING:
    from pathlib import Path

HostOption = Annotated[str, typer.Option(help="Address to listen on.")]
PortOption = Annotated[int, typer.Option(min=0, max=65_535, help="Port to listen on. 0: any free one.")]

app = typer.Typer(invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})


@app.callback()
def monitor(
    context: typer.Context,
    host: HostOption = DEFAULT_HOST,
    port: PortOption = DEFAULT_PORT,
    target: AppOption = None,
    metrics: MetricsOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Serve the dashboard and the HTTP API."""
    if context.invoked_subcommand is None:
        set_up_logging(log_level or LogLevel.INFO, log_format)
        command(_serve)(host, port, target, metrics, lifeline)


async def _serve(host: str, port: int, target: str | None, metrics: str | None, lifeline: int | None) -> None:
    guard_logging()
    settings, application = settings_and_app(target)
    metrics_enabled = serve_metrics(metrics, "monitor")
    async with (
        stop_on_signals(lifeline) as stop,
        open_monitor(
            settings, host, port, application=application, is_probed=metrics_enabled, reporter=TERMINAL
        ) as run,
    ):
        await run(stop)


@app.command()
def link(
    host: Annotated[str | None, typer.Option(help="The monitor's host. Default: where it listens.")] = None,
    port: Annotated[
        int | None, typer.Option(min=0, max=65_535, help="The monitor's port. Default: where it listens.")
    ] = None,
) -> None:
    """Print a link that signs you in once, with all permissions."""
    command(_link)(host, port)


async def _link(host: str | None, port: int | None) -> None:
    from tidelog.monitor.security.access import AccessFile
    from tidelog.monitor.security.addresses import newest_address
    from tidelog.monitor.security.signing import Signer, sign_in_link

    settings = read_settings()
    access_file = AccessFile(settings.monitor_access)
    if is_missing(access_file.path):
        raise UsageError(
            f"There is no {access_file.path}, with which the monitor signs links. Run this command in the "
            "folder in which the monitor was started."
        )
    signer = Signer(access_file.rules().secret)
    used_host, used_port = newest_address(access_file.path) or (DEFAULT_HOST, DEFAULT_PORT)
    address = f"http://{host or used_host}:{port or used_port}{settings.monitor_prefix}"
    print_line(sign_in_link(address, signer, current_user()))


@app.command()
def token(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Who or what uses it, for the audit.")],
    scopes: Annotated[
        str, typer.Option(help="Permissions, for example 'view requeue cancel:mail,billing-*', or all.")
    ] = "view",
    expires: Annotated[
        str | None, typer.Option(metavar="TIME", help="When it ends, for example 2027-01-31, or 90d.")
    ] = None,
) -> None:
    """Create a token for the HTTP API or the dashboard, and print it once."""
    command(_token)(name, scopes, expires)


async def _token(name: str, scopes: str, expires: str | None) -> None:
    from tidelog.monitor.security.access import AccessFile

    settings = read_settings()
    until = None if expires is None else parse_time("--expires", expires)
    if until is not None and until <= datetime.now(UTC):
        raise UsageError(
            f"--expires is {expires}, which has passed. Name a later time, or a duration such as 90d."
        )
    access_file = AccessFile(settings.monitor_access)
    if "monitor_access" not in settings.model_fields_set:
        _refuse_subfolder(access_file.path)
    print_line(access_file.add_token(name, scopes, until))
    print_message(f"Its hash and scopes are in {settings.monitor_access}. To revoke it, delete its lines.")


def _refuse_subfolder(path: Path) -> None:
    """Raise `UsageError` if this folder has no `.tidelog`, while a parent folder has an access file."""
    if not is_missing(path.parent):
        return
    here = path.parents[1]
    for folder in here.parents:
        if (found := folder / path.relative_to(here)).is_file():
            raise UsageError(
                f"There is no {path}, but there is {found}. Run this command in {folder}. To create another "
                "access file, name it in TIDELOG_MONITOR_ACCESS."
            )


async def mcp(
    scopes: Annotated[
        str, typer.Option(help="What the assistant may do, for example 'view requeue:mail', or all.")
    ] = "view",
    target: AppOption = None,
) -> None:
    """Let an assistant look at jobs, over the Model Context Protocol (MCP) on standard input and output.

    With more scopes, it can also control them.
    """
    from tidelog.monitor.security.access import Access, Grants

    try:
        from mcp.server.stdio import stdio_server

        from tidelog.monitor.app import monitor_app
        from tidelog.monitor.tools import mcp_server
    except ModuleNotFoundError as error:
        raise missing_package(error, "mcp") from None
    settings, application = settings_and_app(target)
    app = monitor_app(settings, application=application)
    server = mcp_server(app, Access(current_user(), Grants.parse(scopes)))
    async with app.router.lifespan_context(app), stdio_server() as (reading, writing):
        await server.run(reading, writing, server.create_initialization_options())
