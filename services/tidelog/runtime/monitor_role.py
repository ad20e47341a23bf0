"""Opens a monitor, alone or beside the other roles."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tidelog.runtime.reporting import WITHOUT_BARS, Reporter
from tidelog.runtime.roles import Role, beside, on_own_loop
from tidelog.runtime.usage import current_user, missing_package
from tidelog.util.clock import unless_stopped
from tidelog.util.shell import suggest_words

if TYPE_CHECKING:
    from tidelog.admin.check.report import Application
    from tidelog.app import App
    from tidelog.monitor.serving import Served
    from tidelog.settings import Settings

DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_PORT: Final = 8377


@asynccontextmanager
async def open_monitor(
    settings: Settings,
    host: str = DEFAULT_HOST,
    port: int = DEFAULT_PORT,
    *,
    any_port: bool = False,
    application: Application | None = None,
    is_probed: bool = False,
    owns_logging: bool = True,
    reporter: Reporter = WITHOUT_BARS,
) -> AsyncIterator[Role]:
    """Open the monitor and print its address. Raises `UsageError` or `MonitorError` if it cannot start."""
    from tidelog.metrics.probes import probed

    try:
        from tidelog.monitor.serving import serve_monitor
    except ModuleNotFoundError as error:
        raise missing_package(error, "monitor") from None
    async with serve_monitor(
        settings,
        host,
        port,
        user=current_user(),
        any_port=any_port,
        application=application,
        owns_logging=owns_logging,
    ) as served:
        command = _link_command(settings, served)
        if reporter.is_terminal():
            reporter.say(f"Dashboard: {served.new_link()} (signs you in once, within 10 minutes)")
        else:  # whoever reads a log must not get all scopes
            reporter.say(f"Dashboard: {served.address} (to sign in, run {command})")
        if any_port and served.port != port:
            reporter.say(
                f"Port {port} is taken, so the dashboard uses {served.port}. For a link, run {command}."
            )
        async with probed("monitor", served.is_ready) if is_probed else nullcontext():
            yield served.run


def _link_command(settings: Settings, served: Served) -> str:
    """The command that prints a link to this monitor, even if its settings are only in the application."""
    words = ["tidelog", "monitor", "link"]
    if served.host != DEFAULT_HOST:
        words += ["--host", served.host]
    if served.port != DEFAULT_PORT:
        words += ["--port", str(served.port)]
    variables = [f"TIDELOG_MONITOR_PREFIX={settings.monitor_prefix}"] if settings.monitor_prefix else []
    access_file, place = Path(settings.monitor_access), ""
    if access_file.parts[-2:] == (".tidelog", "monitor.toml"):
        place = f" in {access_file.parents[1]}"
    else:
        variables.append(f"TIDELOG_MONITOR_ACCESS={access_file}")
    if variables:
        words = ["env", *variables, *words]
    return suggest_words(*words) + place


@asynccontextmanager
async def monitor_beside(
    app: App,
    port: int | None,
    *,
    after: asyncio.Event | None = None,
    owns_logging: bool = True,
    reporter: Reporter = WITHOUT_BARS,
) -> AsyncIterator[None]:
    """Run the monitor while the block runs. Jobs run without it, so its errors are only logged."""
    opening = partial(
        open_monitor,
        app.settings,
        port=DEFAULT_PORT if port is None else port,
        any_port=port is None,
        application=app,
        reporter=reporter,
        owns_logging=owns_logging,
    )

    async def serve(stop: asyncio.Event) -> None:
        if after is None or await unless_stopped(stop, after.wait()):
            async with AsyncExitStack() as stack:
                with _frequent_thread_switches():
                    role = await stack.enter_async_context(on_own_loop("tidelog-monitor", opening))
                await role(stop)

    async with beside(serve, "The dashboard is not available. Jobs run as usual."):
        yield


@contextmanager
def _frequent_thread_switches() -> Iterator[None]:
    """Keep a thread that imports from slowing down the first jobs.

    By default, each other thread would wait 5 ms for the interpreter lock after each of its system calls.
    """
    usual = sys.getswitchinterval()
    sys.setswitchinterval(0.0002)
    try:
        yield
    finally:
        sys.setswitchinterval(usual)
