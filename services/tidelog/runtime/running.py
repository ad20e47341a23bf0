"""Runs the roles inside an application's process, for `tidelog.running`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from tidelog.app import App
from tidelog.client.client import Client
from tidelog.metrics.probes import Probe
from tidelog.roles.observer.handlers import SharedLoop
from tidelog.roles.worker.runner.group_stop import watch_for_stop
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.assembly import Assembly, preparing
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.initialising import initialise
from tidelog.runtime.leader import Candidate
from tidelog.runtime.monitor_role import monitor_beside
from tidelog.runtime.observer_role import SelectedObservers, select_observers
from tidelog.runtime.restarting import restarting
from tidelog.runtime.roles import OpenRole, Role, on_own_loop, together
from tidelog.runtime.running_metrics import collecting_metrics
from tidelog.runtime.start_warnings import warn_of_few_connections, warn_of_missing_observers
from tidelog.runtime.stopping import StopRequest
from tidelog.settings import current_project
from tidelog.util.together import meanwhile
from tidelog_postgres.sparing import sparing_connections

_logger: Final = logging.getLogger("tidelog")


@dataclass(slots=True)
class RunningRoles:
    """The roles of one block of `running`, whose arguments these fields are."""

    app: App
    worker_settings: WorkerSettings
    only_worker: bool
    port: int | None
    prune: bool
    metrics: bool | int | str
    watch: RoleWatch = field(default_factory=RoleWatch)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Client]:
        """Run the roles, each of which restarts alone."""
        app, probe, is_ending = self.app, Probe("worker"), asyncio.Event()
        grace_seconds, metrics = self.worker_settings.grace_seconds, bool(self.metrics)
        self.watch.probes.append(probe)
        await _complete(app)
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            if metrics:
                await enter(collecting_metrics(self.metrics, self.watch))
            if self.only_worker:
                observers = SelectedObservers({}, {}, SharedLoop(asyncio.get_running_loop()))
            else:
                await enter(preparing(app))
                await initialise(app.settings, is_implicit=True)
                observers = await enter(select_observers(app, (), grace_seconds, metrics_enabled=metrics))
            roles = Assembly(app, observers, self.worker_settings, self.prune, metrics)
            stack.enter_context(sparing_connections())
            client = await enter(app.client())
            if self.only_worker:
                await enter(meanwhile(warn_of_missing_observers(app)))
            else:
                for group in self._servers(roles):
                    await enter(restarting(group, self.watch))
            if self.port is not None:
                await enter(monitor_beside(app, self.port, owns_logging=False))
            stack.enter_context(watch_for_stop(is_ending.is_set))
            sharing = partial(self._open_candidate if observers.sharing else together, observers.sharing)
            worker = partial(roles.worker, sharing, StopRequest(), probe=probe)
            await enter(restarting({"worker": worker}, self.watch))
            await enter(meanwhile(warn_of_few_connections(app.settings, only_log=self.only_worker)))
            yield client
            is_ending.set()

    def _servers(self, roles: Assembly) -> list[dict[str, OpenRole]]:
        """The roles that do not need the application's lifespan, in the order of their start.

        On Kafka, each process has an engine. It needs no connection to Postgres there, and a group that has
        lost its last member would make the successor wait for `group.initial.rebalance.delay.ms`.
        """
        probe, readers = Probe("engine"), {**roles.observers.apart, "projector": roles.projector}
        engine: dict[str, OpenRole] = {"engine": partial(roles.engine, probe)}
        if self.app.settings.kafka is None:
            return [{"leader": partial(self._open_candidate, engine | readers, probe)}]
        self.watch.probes.append(probe)
        return [{"leader": partial(self._open_candidate, readers)}, engine]

    @asynccontextmanager
    async def _open_candidate(self, roles: Mapping[str, OpenRole], *probes: Probe) -> AsyncIterator[Role]:
        """Only processes with the same application, roles and settings can stand in for each other."""
        settings = self.app.settings
        values = [each for each in settings if isinstance(each[1], str | int | float | tuple)]
        name = sha256(repr((self.app.name, sorted(roles), values)).encode()).hexdigest()[:12]
        path = Path(settings.store, f"leader.{name}")
        candidate = Candidate(path, roles, RoleWatch(list(probes)))
        self.watch.others.append(candidate.problems)
        try:
            async with on_own_loop("tidelog-leader", candidate.open) as run:
                yield run
        finally:
            self.watch.others.remove(candidate.problems)


async def _complete(app: App) -> None:
    """Add the handlers and tasks of a Django project. Their modules may query the database when imported."""
    if (project := current_project()) is not None:
        try:
            await asyncio.to_thread(project.complete, app)
        except Exception:  # the handlers that the application has imported itself still work
            _logger.exception("Tidelog cannot load all tasks and jobs of the project, so some will not run.")
