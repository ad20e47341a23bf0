"""The commands `engine`, `projector`, `worker`, and `up`, which runs them all in one process."""

from __future__ import annotations

import asyncio
import gc
import logging
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.console import print_message
from tidelog.cli.entry import end_process, print_error
from tidelog.cli.exits import ExitCode, UsageError, exit_code
from tidelog.cli.loading import load_app
from tidelog.cli.logs import LogFormat, LogLevel, set_up_logging
from tidelog.cli.metrics import (
    MetricsFileOption,
    MetricsOption,
    metrics_of_children,
    serve_metrics,
    serve_metrics_of_up,
)
from tidelog.cli.observers import open_observers
from tidelog.cli.options import (
    AppArgument,
    LifelineOption,
    LogFormatOption,
    LogLevelOption,
    duration_option,
    parse_queues,
    parse_weights,
)
from tidelog.cli.processes import StopRequest, stop_on_signals
from tidelog.cli.session import (
    open_client,
    open_log,
    open_projection,
    read_settings,
    without_password,
)
from tidelog.cli.threads import Role, on_own_loop, require_topics, run_when_available
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.settings import Settings
    from tidelog.worker.settings import WorkerSettings
    from tidelog_events.identity import JobId

logger = logging.getLogger("tidelog.cli")

_MAX_HANGING_IN_UP: Final = 1_000
"""`tidelog up` often has no supervisor to restart it, and the engine stops when it exits. So it tolerates
many more hanging handlers than a worker."""

QueuesOption = Annotated[
    str | None, typer.Option(metavar="A,B", help="Queues to serve, by priority. Default: all.")
]
WeightsOption = Annotated[
    str | None, typer.Option(metavar="A=6,B=3", help="Queues to serve, each with its share of the work.")
]
ConcurrencyOption = Annotated[int, typer.Option(help="Maximum number of jobs that run at the same time.")]
LeaseOption = Annotated[
    float,
    duration_option("--lease-seconds", help="Seconds until the jobs of a crashed worker run again."),
]
PruneOption = Annotated[
    bool,
    typer.Option(
        "--prune-schedules", help="Delete schedules that this application created but no longer declares."
    ),
]
GraceOption = Annotated[
    float, duration_option("--grace-seconds", help="Seconds that running jobs have to finish after a stop.")
]

QuarantineOption = Annotated[
    float,
    duration_option(
        "--quarantine-after",
        help="Seconds for which a job without a matching handler is returned to its queue. Then it is "
        "quarantined. 0: at once.",
    ),
]
DashboardPortOption = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=65_535,
        help="Port of the dashboard. 0: any free one. Default: 8377, or another if it is taken.",
    ),
]


async def engine(
    metrics: MetricsOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run an engine, which decides what happens to jobs.

    Engines share the partitions. You can run several; an idle one is a standby.
    """
    set_up_logging(log_level or LogLevel.INFO, log_format)
    tune_collector()
    settings = read_settings()
    counts = serve_metrics(metrics, "engine")
    async with stop_on_signals(lifeline) as stop:
        await run_when_available(lambda: _engine(settings, counts=counts, exempt_jobs=True), stop)


async def projector(
    metrics: MetricsOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run a projector, which copies the log into Postgres."""
    set_up_logging(log_level or LogLevel.INFO, log_format)
    settings = read_settings()
    counts = serve_metrics(metrics, "projector")
    async with stop_on_signals(lifeline) as stop:
        await run_when_available(lambda: _projector(settings, counts=counts), stop)


async def worker(
    target: AppArgument,
    queues: QueuesOption = None,
    weights: WeightsOption = None,
    concurrency: ConcurrencyOption = 10,
    processes: Annotated[int, typer.Option(min=1, help="Number of worker processes.")] = 1,
    lease_seconds: LeaseOption = 60.0,
    grace_seconds: GraceOption = 30.0,
    quarantine_after: QuarantineOption = 600.0,
    prune_schedules: PruneOption = False,
    metrics: MetricsOption = None,
    metrics_file: MetricsFileOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run a worker, which runs the jobs of an application."""
    set_up_logging(log_level or LogLevel.INFO, log_format)
    settings = _worker_settings(queues, weights, concurrency, lease_seconds, grace_seconds, quarantine_after)
    if metrics_file is not None:
        from tidelog.metrics.serving import count_for_parent

        count_for_parent(metrics_file)  # before the application creates metrics
    app = _load(target, prune=prune_schedules)
    if processes > 1:
        from tidelog.cli.processes import keep_running

        arguments = ["worker", target, "--concurrency", str(concurrency)]
        arguments += ["--lease-seconds", str(lease_seconds), "--grace-seconds", str(grace_seconds)]
        arguments += ["--quarantine-after", str(quarantine_after)]
        arguments += [] if queues is None else ["--queues", queues]
        arguments += [] if weights is None else ["--weights", weights]
        arguments += ["--prune-schedules"] if prune_schedules else []
        arguments += [] if log_level is None else ["--log-level", log_level.value]
        arguments += ["--log-format", log_format.value]
        with metrics_of_children(metrics, "worker") as folder:
            async with stop_on_signals(lifeline) as stop:
                await keep_running(
                    arguments, processes, stop, grace_seconds=grace_seconds, metrics_folder=folder
                )
        return
    counts = serve_metrics(metrics, "worker") or metrics_file is not None
    async with stop_on_signals(lifeline) as stop:
        await run_when_available(
            lambda: _worker(app, settings, stop, prune=prune_schedules, counts=counts, lifeline=lifeline),
            stop,
        )


async def up(
    target: AppArgument,
    queues: QueuesOption = None,
    weights: WeightsOption = None,
    concurrency: ConcurrencyOption = 10,
    lease_seconds: LeaseOption = 60.0,
    grace_seconds: GraceOption = 30.0,
    quarantine_after: QuarantineOption = 600.0,
    prune_schedules: PruneOption = False,
    no_monitor: Annotated[
        bool, typer.Option("--no-monitor", help="Run without the dashboard and the HTTP API.")
    ] = False,
    port: DashboardPortOption = None,
    metrics: MetricsOption = None,
    lifeline: LifelineOption = None,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run everything in one process: engine, projector, worker, observers and dashboard.

    Without settings, the log and Postgres are embedded, in the folder .tidelog. Both are created if they are
    missing.
    """
    set_up_logging(log_level or LogLevel.INFO, log_format)
    worker_settings = _worker_settings(
        queues,
        weights,
        concurrency,
        lease_seconds,
        grace_seconds,
        quarantine_after,
        max_hanging=_MAX_HANGING_IN_UP,
    )
    app = _load(target, prune=prune_schedules)
    settings = app.settings
    counts = serve_metrics_of_up(metrics)
    await _initialise(settings, lifeline)
    # Handlers may block this event loop; the other roles have their own.
    async with (
        stop_on_signals(lifeline) as stop,
        open_observers(settings, list(app.observers), grace_seconds, counts=counts) as observe,
        on_own_loop("tidelog-projector", lambda: _projector(settings, counts=counts)) as project,
        on_own_loop("tidelog-engine", lambda: _engine(settings, counts=counts)) as decide,
        _worker(app, worker_settings, stop, prune=prune_schedules, counts=counts) as work,
    ):
        log, postgres = map(without_password, (settings.log, settings.postgres))
        where = f"Postgres {postgres}" if log == postgres else f"log {log}, Postgres {postgres}"
        print_message(f"Tidelog is up: {where}. Press Ctrl-C to stop.")
        async with nullcontext() if no_monitor else _monitor(settings, port):
            # The worker stops first, so that the engine and the projector still process its last outcomes.
            await run_roles([work, decide, project, observe], stop)


async def _initialise(settings: Settings, lifeline: int | None) -> None:
    """Do what `tidelog init` does. If the log has to be moved first, wait for that."""
    from tidelog.cli.admin import initialise
    from tidelog.clock import pause
    from tidelog.log.port import LogNotMoved

    async with stop_on_signals(lifeline) as stop:
        for attempt in count():
            try:
                await initialise(settings)
                break
            except LogNotMoved as error:
                if not attempt:
                    logger.warning("Waiting for the move to Kafka. %s", error)
            await pause(stop, 1)
            if stop.is_set():
                break
    if stop.is_set():
        raise typer.Exit


@asynccontextmanager
async def _monitor(settings: Settings, port: int | None) -> AsyncIterator[None]:
    """Run the monitor while the block runs. Jobs run without it, so its errors are only logged."""
    from tidelog.cli.monitor import DEFAULT_PORT, open_monitor

    opening = partial(
        open_monitor, settings, port=DEFAULT_PORT if port is None else port, any_port=port is None
    )

    async def serve(stop: asyncio.Event) -> None:
        async with on_own_loop("tidelog-monitor", opening) as role:
            await role(stop)

    async with _beside(serve, "The dashboard is not available. Jobs run as usual."):
        yield


async def run_roles(roles: list[Role], stop: asyncio.Event) -> None:
    """Run roles until `stop` is set or one of them ends, then stop them one by one, in order.

    Raises the exception of the first role in the list that failed.
    """
    stops = [asyncio.Event() for _ in roles]
    tasks = [asyncio.ensure_future(role(event)) for role, event in zip(roles, stops, strict=True)]
    stopped = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([stopped, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task, event in zip(tasks, stops, strict=True):
            event.set()
            await asyncio.wait([task])
    except asyncio.CancelledError:
        for task in tasks:
            task.cancel()
            await asyncio.wait([task])
        raise
    finally:
        stopped.cancel()
    for task in tasks:
        task.result()


def tune_collector() -> None:
    """Run Python's garbage collector less often.

    An engine has many long-lived objects and creates few reference cycles. With the default thresholds the
    collector visits all of these objects again and again. With 60,000 jobs, one collection takes up to 0.8 s,
    and collections use a seventh of the engine's CPU time. Processes that run handlers keep the defaults: the
    handlers' garbage would fill the memory before it is collected.
    """
    gc.set_threshold(50_000, 20, 1_000)


@asynccontextmanager
async def _engine(settings: Settings, *, counts: bool, exempt_jobs: bool = False) -> AsyncIterator[Role]:
    """An engine.

    Args:
        settings: of the installation.
        counts: whether it counts what it does, for the metrics.
        exempt_jobs: exempts them from garbage collection: only for processes without handlers.
    """
    from tidelog.engine import Engine, ProcessorSettings

    async with open_log(settings) as log:
        await require_topics(log, settings.topics)
        logger.info("Engine started. Log: %s.", log.address)
        engine = Engine(
            log,
            settings.topics,
            retention=settings.retention,
            store=Path(settings.store),
            processor_settings=ProcessorSettings(exempt_jobs=exempt_jobs),
        )
        if not counts:
            yield engine.run
            return
        from tidelog.engine.metrics import EngineMetrics
        from tidelog.metrics.definitions import COMMANDS_BEHIND
        from tidelog.metrics.serving import read_unread, reading

        engine.metrics = EngineMetrics(engine)
        with reading(engine.metrics.read, read_unread(COMMANDS_BEHIND, log, lambda: engine.next_offsets)):
            yield engine.run


@asynccontextmanager
async def _projector(settings: Settings, *, counts: bool) -> AsyncIterator[Role]:
    from tidelog.clock import gather
    from tidelog.projector.projector import Projector
    from tidelog.projector.relay import Relay
    from tidelog_projections.embedded import require_server

    async with open_log(settings) as log:
        require_server(settings.postgres)  # only `up` and `init` create one
        async with open_projection(settings, create=True) as projection:
            await require_topics(log, settings.topics)
            logger.info("Projector started. Log: %s. Postgres: %s.", log.address, projection.address)
            relays = [
                Relay(log, settings.topics, address, create=address == settings.postgres)
                for address in settings.outboxes
            ]
            projecting = Projector(log, settings.topics, projection)
            roles = [projecting.run, *(relay.run for relay in relays)]

            async def run(stop: asyncio.Event) -> None:
                await gather(role(stop) for role in roles)

            if not counts:
                yield run
                return
            from tidelog.metrics.definitions import EVENTS_BEHIND
            from tidelog.metrics.serving import read_unread, reading
            from tidelog.projector.metrics import read_projector

            with reading(
                partial(read_projector, projecting),
                read_unread(EVENTS_BEHIND, log, lambda: projecting.next_offsets),
            ):
                yield run


@asynccontextmanager
async def _worker(
    app: App,
    settings: WorkerSettings,
    stop: StopRequest,
    *,
    prune: bool,
    counts: bool,
    lifeline: int | None = None,
) -> AsyncIterator[Role]:
    from tidelog.cli.processes import report_ready
    from tidelog.client.client import Client
    from tidelog.client.exchange import Exchange
    from tidelog.log.address import open_log as open_address
    from tidelog.worker.lifespan import Lifespan
    from tidelog.worker.worker import Worker
    from tidelog_projections.projection import Projection

    metrics = None
    if counts:
        from tidelog.worker.metrics import WorkerMetrics

        metrics = WorkerMetrics(settings.concurrency)
    app_settings = app.settings
    async with open_log(app_settings) as log:
        await require_topics(log, app_settings.topics)
        partitions = await log.partitions(app_settings.topics.commands)
    exchange = Exchange(partial(open_log, app_settings), app_settings.topics)
    projection = partial(Projection.connect, app_settings.postgres)
    async with (
        Client.using(exchange, partitions, projection=projection) as client,
        Lifespan(app.lifespan(app), app.registry.redact) as lifespan,
    ):
        worker = Worker(
            registry=app.registry,
            open_log=lambda: open_address(app_settings.log, kafka=app_settings.kafka, create=False),
            topics=app_settings.topics,
            settings=settings,
            client=client,
            state=lifespan.state,
            metrics=metrics,
        )
        lifespan.task.add_done_callback(lambda _: worker.request_stop())
        stop.add_listener(worker.request_stop)
        worker.ended.add_done_callback(partial(exit_if_blocked, asyncio.get_running_loop()))

        async def work(stopped: asyncio.Event) -> None:
            gc.freeze()  # no collection need visit what was imported
            report_ready(lifeline)
            async with _declared_schedules(app, prune=prune):
                await worker.run(stopped)
            await lifespan.leave()  # here, because `tidelog up` now stops the engine

        yield work


def exit_if_blocked(
    loop: asyncio.AbstractEventLoop, ended: Future[list[JobId]], *, seconds: float = 10.0
) -> None:
    """Exit if the worker has too many hanging handlers and one of them blocks the event loop.

    Called on the worker's own thread, because a blocked event loop cannot end the process.
    """
    error = ended.exception()
    if not isinstance(error, TidelogError) or exit_code(error) != ExitCode.HANGING:
        return
    responded = threading.Event()
    loop.call_soon_threadsafe(responded.set)
    if not responded.wait(seconds):
        end_process(print_error(error, as_json=False))


@asynccontextmanager
async def _declared_schedules(app: App, *, prune: bool) -> AsyncIterator[None]:
    """Create or update the schedules that the application declares, while the block runs.

    It retries until engines have replied. It has its own event loop, since handlers may block the worker's.
    """
    if not app.schedules and not prune:
        yield
        return
    async with (
        on_own_loop("tidelog-schedules", lambda: _schedule_sync(app, prune=prune)) as sync,
        _beside(sync, "Could not update the declared schedules. The worker continues to run jobs."),
    ):
        yield


@asynccontextmanager
async def _beside(role: Role, failure: str) -> AsyncIterator[None]:
    """Run a role while the block runs. If it fails, only log that."""
    stop = asyncio.Event()

    async def run() -> None:
        try:
            await role(stop)
        except TidelogError as error:
            logger.warning("%s %s", failure, error)
        except Exception:
            logger.exception(failure)

    work = asyncio.ensure_future(run())
    try:
        yield
    finally:
        stop.set()
        await work


@asynccontextmanager
async def _schedule_sync(app: App, *, prune: bool) -> AsyncIterator[Role]:
    from tidelog.scheduling.sync import ScheduleSync

    yield ScheduleSync(
        app.schedules, lambda: open_client(app.settings, reads=prune), name=app.name, prune=prune
    ).run


def _load(target: str, *, prune: bool) -> App:
    app = load_app(target)
    if prune and app.name is None:
        raise UsageError(
            "--prune-schedules needs a name, to tell this application's schedules from others: App(name=...)."
        )
    return app


def _worker_settings(
    queues: str | None,
    weights: str | None,
    concurrency: int,
    lease_seconds: float,
    grace_seconds: float,
    quarantine_after: float,
    max_hanging: int = 16,
) -> WorkerSettings:
    from tidelog.worker.settings import WorkerSettings

    if queues is not None and weights is not None:
        raise UsageError("Use either --queues or --weights, not both.")
    return WorkerSettings(
        queues=() if queues is None else parse_queues(queues),
        weights=None if weights is None else parse_weights(weights),
        concurrency=concurrency,
        lease_seconds=lease_seconds,
        grace_seconds=grace_seconds,
        quarantine_after=quarantine_after,
        max_hanging=max_hanging,
    )
