"""Runs the roles inside an application's process, for `tidelog.running`."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from tidelog.app import App, answer_seconds, connecting_client
from tidelog.client.client import Client
from tidelog.log.port import LogNotFound, LogUnavailable
from tidelog.metrics.probes import Probe
from tidelog.roles.observer.handlers import SharedLoop
from tidelog.roles.worker.pings import PingingProbe
from tidelog.roles.worker.runner.group_stop import watch_for_stop
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.assembly import Assembly, preparing
from tidelog.runtime.connections import open_log
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.initialising import initialise
from tidelog.runtime.leader import Election
from tidelog.runtime.monitor_role import monitor_beside
from tidelog.runtime.observer_role import SelectedObservers, select_observers
from tidelog.runtime.restarting import restarting
from tidelog.runtime.roles import OpenRole, Role, run_roles, together
from tidelog.runtime.running_metrics import collecting_metrics
from tidelog.runtime.start_warnings import warn_of_few_connections, warn_of_missing_observers
from tidelog.runtime.stopping import StopRequest
from tidelog.settings import Settings, current_project
from tidelog.util.together import meanwhile
from tidelog_postgres.sparing import sparing_connections

_logger: Final = logging.getLogger("tidelog")

_SILENT_SECONDS: Final = 5.0
"""How long a ping may wait for its answer before `health` names the engine."""


@dataclass(slots=True)
class RunningRoles:
    """The roles of one block of `running`, whose arguments these fields are."""

    app: App
    worker_settings: WorkerSettings
    require_log: bool
    only_worker: bool
    port: int | None
    prune: bool
    metrics: bool | int | str
    watch: RoleWatch = field(default_factory=RoleWatch)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Client]:
        """Run the roles, each of which restarts alone."""
        app, is_ending = self.app, asyncio.Event()
        await _complete(app)
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            if self.metrics:
                await enter(collecting_metrics(self.metrics, self.watch))
            stack.enter_context(watch_for_stop(is_ending.is_set))
            closed_last = await enter(AsyncExitStack())
            await enter(restarting({"worker": self._start}, self.watch, may_wait=not self.require_log))
            closed_last.enter_context(sparing_connections())
            is_away = bool(self.watch.failures)
            client = (
                connecting_client(app, checks=False) if is_away else app.client(require_log=self.require_log)
            )
            yield await closed_last.enter_async_context(client)
            is_ending.set()

    @asynccontextmanager
    async def _start(self) -> AsyncIterator[Role]:
        """Create the installation, and start all roles. They run until the end of the block."""
        app, watch = self.app, RoleWatch()
        probe = Probe("worker") if self.only_worker else PingingProbe("worker")
        grace_seconds, metrics = self.worker_settings.grace_seconds, bool(self.metrics)
        watch.probes.append(probe)
        self.watch.others[:] = [watch.problems]
        if not self.require_log and not self.watch.failures:
            await _require_answer(app.settings)
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            if self.only_worker:
                observers = SelectedObservers({}, {}, SharedLoop(asyncio.get_running_loop()))
                await enter(meanwhile(warn_of_missing_observers(app)))
            else:
                await enter(preparing(app))
                await initialise(app.settings, is_implicit=True)
                observers = await enter(select_observers(app, (), grace_seconds, metrics_enabled=metrics))
            roles = Assembly(app, observers, self.worker_settings, self.prune, metrics)
            stack.enter_context(sparing_connections())
            sharing: OpenRole = partial(together, {})
            if isinstance(probe, PingingProbe):
                watch.others.append(partial(_silence, probe))
                async with open_log(app.settings) as log:
                    log_id = await log.fingerprint(app.settings.topics.commands) or log.address
                election = Election(app, log_id, probe, watch)
                for group in _servers(roles, election):
                    await enter(restarting(group, watch))
                if observers.sharing:
                    sharing = partial(election.open, observers.sharing)
            if self.port is not None:
                await enter(monitor_beside(app, self.port, owns_logging=False))
            worker = partial(roles.worker, sharing, StopRequest(), probe=probe)
            await enter(restarting({"worker": worker}, watch))
            await enter(meanwhile(warn_of_few_connections(app.settings, only_log=self.only_worker)))
            yield partial(run_roles, [])


def _servers(roles: Assembly, election: Election) -> list[dict[str, OpenRole]]:
    """The roles that do not need the application's lifespan, in the order of their start.

    On Kafka, each process has an engine. It needs no connection to Postgres there, and a group that has
    lost its last member would make the successor wait for `group.initial.rebalance.delay.ms`.
    """
    deciding, projecting = Probe("engine"), Probe("projector")
    engine: dict[str, OpenRole] = {"engine": partial(roles.engine, deciding)}
    projector: OpenRole = partial(roles.projector, projecting)
    readers = {**roles.observers.apart, "projector": projector}
    if roles.app.settings.kafka is None:
        return [{"leader": partial(election.open, engine | readers, deciding, projecting)}]
    election.watch.probes.append(deciding)
    return [{"leader": partial(election.open, readers, None, projecting)}, engine]


def _silence(probe: PingingProbe) -> dict[str, str]:
    is_silent = not probe.problem and time.monotonic() - probe.asked_at > _SILENT_SECONDS
    return {"engine": "No engine answers the worker."} if is_silent else {}


async def _require_answer(settings: Settings) -> None:
    """Raise `LogUnavailable` soon if the log is silent. The start itself would wait much longer."""
    if (seconds := answer_seconds(settings)) < inf:
        try:
            with suppress(LogNotFound):
                async with asyncio.timeout(seconds), open_log(settings):
                    pass
        except TimeoutError:
            raise LogUnavailable(f"The log has not responded within {seconds:g} s.") from None


async def _complete(app: App) -> None:
    """Add the handlers and tasks of a Django project. Their modules may query the database when imported."""
    if (project := current_project()) is not None:
        try:
            await asyncio.to_thread(project.complete, app)
        except Exception:  # the handlers that the application has imported itself still work
            _logger.exception("Tidelog cannot load all tasks and jobs of the project, so some will not run.")
