"""Assembles all roles of an application in one process, for `tidelog up` and `tidelog.running`.

The worker runs on the caller's event loop, which handlers may block, and every other role on another thread.
The worker stops first, then the lifespan, the engine and the rest. So the engine and the projector still
process the worker's last outcomes, and what the lifespan enqueues at its end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from tidelog.app import App
from tidelog.metrics.probes import Probe
from tidelog.roles.worker.driver.driver import WorkerHangs
from tidelog.roles.worker.lifespan import Lifespan
from tidelog.roles.worker.settings import NO_LIMITS, WorkerLimits, WorkerSettings
from tidelog.runtime.connections import open_log
from tidelog.runtime.engine_role import open_engine
from tidelog.runtime.observer_role import SelectedObservers
from tidelog.runtime.projector_role import open_projector
from tidelog.runtime.roles import OpenRole, Role, on_own_loop, require_topics, run_roles, together
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.topic_role import check_all_can_run
from tidelog.runtime.worker_role import open_worker
from tidelog.util.clock import unless_stopped
from tidelog_postgres.embedded import embedded_folder

_MAX_HANGING: Final = 1_000
"""Such a process often has no supervisor to restart it, and the engine stops with the worker. So it tolerates
many more hanging handlers than a worker."""


def preparing(app: App) -> AbstractAsyncContextManager[object]:
    """Enter this before creating the installation, and leave it when the roles have connected.

    It refuses sources and sinks that cannot run. It also keeps an embedded Postgres running, which would
    otherwise stop with its last user and start again.
    """
    check_all_can_run(app)
    return nullcontext() if embedded_folder(app.settings.log) is None else open_log(app.settings, create=True)


@dataclass(frozen=True, slots=True)
class Assembly:
    """How to open each role. `open_worker` explains the fields and arguments that concern the worker."""

    app: App
    observers: SelectedObservers
    worker_settings: WorkerSettings
    metrics_enabled: bool

    def projector(self, probe: Probe | None = None) -> AbstractAsyncContextManager[Role]:
        """Open the projector on its own event loop."""
        role = partial(open_projector, self.app.settings, metrics_enabled=self.metrics_enabled)
        return on_own_loop("tidelog-projector", partial(role, probe=probe))

    def engine(
        self, probe: Probe | None = None, on_ready: Callable[[], object] | None = None
    ) -> AbstractAsyncContextManager[Role]:
        """Open the engine on its own event loop."""
        role = partial(open_engine, self.app.settings, metrics_enabled=self.metrics_enabled)
        return on_own_loop("tidelog-engine", partial(role, probe=probe, on_ready=on_ready))

    @asynccontextmanager
    async def worker(
        self,
        observers: OpenRole,
        stop: StopRequest,
        *,
        give_up: Callable[[WorkerHangs], object] | None = None,
        limits: WorkerLimits = NO_LIMITS,
        probe: Probe | None = None,
        before_work: Callable[[], Coroutine[None, None, None]] | None = None,
    ) -> AsyncIterator[Role]:
        """Open the lifespan, and what needs its state: the worker, and the `observers` with `shared_loop`."""
        app = self.app
        async with open_log(
            app.settings
        ) as log:  # so that the tries during an outage do not run the lifespan
            await require_topics(log, app.settings, reads_state=False)
        async with Lifespan(app.lifespan(app), app.registry.redact) as lifespan:
            self.observers.shared.state = lifespan.state
            worker = open_worker(
                app,
                replace(self.worker_settings, max_hanging=_MAX_HANGING),
                stop,
                metrics_enabled=self.metrics_enabled,
                give_up=give_up,
                limits=limits,
                entered=lifespan,
                probe=probe,
            )

            async def work_when_ready(stopped: asyncio.Event) -> None:
                if before_work is not None:
                    await unless_stopped(stopped, before_work())
                await work(stopped)

            async with worker as work, observers() as observe:
                yield partial(run_roles, [work_when_ready, observe, lifespan.run])

    @asynccontextmanager
    async def open_all(
        self, worker: Callable[[OpenRole], AbstractAsyncContextManager[Role]], on_ready: Callable[[], object]
    ) -> AsyncIterator[Role]:
        """Open all roles as one, which ends if any of them fails. `worker` calls the method of that name."""
        async with (
            together(self.observers.apart) as observe,
            together(self.observers.sharing) as observe_with_state,
            self.projector() as project,
            self.engine(on_ready=on_ready) as decide,
            worker(lambda: nullcontext(observe_with_state)) as work,
        ):
            yield partial(run_roles, [work, decide, project, observe])
