"""Opens the observers of an application."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from tidelog.app import App
from tidelog.client.sending.encoding import open_codec
from tidelog.metrics.probes import log_responds, probed
from tidelog.observer.definition import ObserverDefinition
from tidelog.roles.observer.handlers import SharedLoop
from tidelog.roles.observer.observer import Observer, ObserverSettings, run_observer
from tidelog.roles.observer.offsets import start_offsets
from tidelog.roles.worker.lifespan import Lifespan
from tidelog.runtime.connections import open_log
from tidelog.runtime.roles import OpenRole, Role, on_own_loop, require_topics, run_roles
from tidelog.runtime.topic_role import check_can_run, open_source_or_sink, sources_and_sinks
from tidelog.settings import Settings

logger = logging.getLogger("tidelog.cli")


def select_observers(
    app: App,
    ids: Collection[str],
    grace_seconds: float,
    *,
    metrics_enabled: bool,
    shared: SharedLoop | None = None,
) -> dict[str, OpenRole]:
    """How to open the observers, sinks and sources with these ids, or all if there are no ids.

    Observers with `shared_loop` run on `shared`.

    Raises:
        UnknownObserver: the application does not declare one of them.
        DefinitionError: a source or a sink cannot run with these settings.
    """
    ends = sources_and_sinks(app)
    selected: dict[str, OpenRole] = {
        each.observer_id: partial(
            _open_observer,
            app.settings,
            each,
            grace_seconds,
            shared if each.shared_loop else None,
            metrics_enabled=metrics_enabled,
        )
        for each in app.observers.select(ids, others=ends)
    }
    for name, job in ends.items():
        if name in ids or not ids:
            check_can_run(app, name, job)
            selected[name] = partial(open_source_or_sink, app, name, job, metrics_enabled=metrics_enabled)
    return selected


@asynccontextmanager
async def open_observers(selected: Mapping[str, OpenRole]) -> AsyncIterator[Role]:
    """Open a role that runs all of these, each on its own thread and connection."""
    async with AsyncExitStack() as stack:
        roles = [
            await stack.enter_async_context(on_own_loop(f"tidelog-observe-{name}", open_role))
            for name, open_role in selected.items()
        ]

        async def run_all(stop: asyncio.Event) -> None:
            await asyncio.gather(*(role(stop) for role in roles))
            await stop.wait()  # without observers, a role must still run until it is stopped

        yield run_all


@asynccontextmanager
async def open_in_lifespan(
    app: App, selected: Mapping[str, OpenRole], shared: SharedLoop
) -> AsyncIterator[Role]:
    """As `open_observers`, but within the application's lifespan if one of them has `shared_loop`."""
    async with open_observers(selected) as observe:
        if not any(each.shared_loop and each.observer_id in selected for each in app.observers):
            yield observe
            return
        async with Lifespan(app.lifespan(app), app.registry.redact) as lifespan:
            shared.state = lifespan.state
            yield partial(run_roles, [observe, lifespan.run])


@asynccontextmanager
async def _open_observer(
    settings: Settings,
    definition: ObserverDefinition,
    grace_seconds: float,
    shared: SharedLoop | None,
    *,
    metrics_enabled: bool,
) -> AsyncIterator[Role]:
    async with open_log(settings) as log, open_codec(definition.encryption, settings) as codec:
        await require_topics(log, settings)
        starts = await start_offsets(log, settings.topics.transitions, definition.start)
        logger.info("Observer %s started. Log: %s.", definition.observer_id, log.address)

        chosen = ObserverSettings(grace_seconds=grace_seconds)
        observer: Observer | None = None

        def make() -> Observer:
            nonlocal observer
            observer = Observer(
                log, settings.topics, definition, settings=chosen, starts=starts, codec=codec, shared=shared
            )
            return observer

        run = partial(run_observer, definition.observer_id, make)
        if not metrics_enabled:
            yield run
            return
        from tidelog.metrics.serving import reading
        from tidelog.roles.observer.metrics import read_observer

        async def is_ready() -> bool:
            return observer is not None and observer.has_joined and await log_responds(log, settings.topics)

        with reading(lambda: () if observer is None else read_observer(definition.observer_id, observer)):
            async with probed(f"observer {definition.observer_id}", is_ready):
                yield run
