"""Opens the observers of an application.

All observers of a process read the log on one event loop, through the same connections. Their handlers run
elsewhere, so none can block another. A source or a sink calls the application's functions on the loop that
reads, so each has a loop of its own.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import NamedTuple

from tidelog.app import App
from tidelog.client.sending.encoding import open_codec
from tidelog.log.port import Log
from tidelog.metrics.probes import log_responds, probed
from tidelog.observer.bookmarks import Bookmarks
from tidelog.observer.dead_letters import MAX_LETTERS
from tidelog.observer.definition import ObserverDefinition
from tidelog.roles.observer.handlers import SharedLoop
from tidelog.roles.observer.observer import Observer, ObserverSettings, run_observer
from tidelog.roles.observer.offsets import start_offsets
from tidelog.roles.worker.lifespan import Lifespan
from tidelog.runtime.connections import open_log
from tidelog.runtime.roles import (
    OpenRole,
    Role,
    on_loop,
    on_own_loop,
    own_loop,
    require_topics,
    run_roles,
    together,
)
from tidelog.runtime.topic_role import check_can_run, open_source_or_sink, sources_and_sinks
from tidelog.values.codec import ValueCodec

logger = logging.getLogger("tidelog.cli")


class SelectedObservers(NamedTuple):
    """How to open some observers, sources and sinks, by their names as roles.

    Attributes:
        apart: those that do not need the application's lifespan.
        sharing: the observers with `shared_loop`.
        shared: their event loop. Set its state before they run.
    """

    apart: dict[str, OpenRole]
    sharing: dict[str, OpenRole]
    shared: SharedLoop


@asynccontextmanager
async def select_observers(
    app: App, ids: Collection[str], grace_seconds: float, *, metrics_enabled: bool
) -> AsyncIterator[SelectedObservers]:
    """The observers, sinks and sources with these ids, or all if there are no ids. Open them in the block.

    Raises:
        UnknownObserver: the application does not declare one of them.
        DefinitionError: a source or a sink cannot run with these settings.
    """
    ends, found = sources_and_sinks(app), SelectedObservers({}, {}, SharedLoop(asyncio.get_running_loop()))
    role = partial(_open_observer, _Connections(app), grace_seconds, metrics_enabled=metrics_enabled)
    async with own_loop("tidelog-observers") as thread:
        for each in app.observers.select(ids, others=ends):
            group, shared = (found.sharing, found.shared) if each.shared_loop else (found.apart, None)
            group[f"observer {each.observer_id}"] = partial(on_loop, thread, partial(role, each, shared))
        for name, job in ends.items():
            if name in ids or not ids:
                check_can_run(app, name, job)
                end = partial(open_source_or_sink, app, name, job, metrics_enabled=metrics_enabled)
                found.apart[f"observer {name}"] = partial(on_own_loop, f"tidelog-observe-{name}", end)
        yield found


@asynccontextmanager
async def open_observers(app: App, observers: SelectedObservers) -> AsyncIterator[Role]:
    """Open them as one role, within the application's lifespan if one of them has `shared_loop`."""
    async with together(observers.apart | observers.sharing) as observe:
        if not observers.sharing:
            yield observe
            return
        async with Lifespan(app.lifespan(app), app.registry.redact) as lifespan:
            observers.shared.state = lifespan.state
            yield partial(run_roles, [observe, lifespan.run])


class _Connections:
    """The log, the codec and the bookmarks of all observers. They are open while any observer is."""

    def __init__(self, app: App) -> None:
        self.settings, self._encryption = app.settings, app.encryption
        self.application = app.name
        self._opening = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._users = 0

    @asynccontextmanager
    async def use(self) -> AsyncIterator[tuple[Log, ValueCodec, Bookmarks]]:
        async with self._opening:
            if not self._users:
                async with AsyncExitStack() as stack:
                    log = await stack.enter_async_context(open_log(self.settings))
                    log.expect_many_readers()
                    self._open = (
                        log,
                        await stack.enter_async_context(open_codec(self._encryption, self.settings)),
                        Bookmarks(log, self.settings.topics, newest=MAX_LETTERS),  # owners write theirs daily
                    )
                    self._stack = stack.pop_all()
            self._users += 1
        try:
            yield self._open
        finally:
            self._users -= 1
            if not self._users:
                await self._stack.aclose()


@asynccontextmanager
async def _open_observer(
    connections: _Connections,
    grace_seconds: float,
    definition: ObserverDefinition,
    shared: SharedLoop | None,
    *,
    metrics_enabled: bool,
) -> AsyncIterator[Role]:
    settings = connections.settings
    async with connections.use() as (log, codec, bookmarks):
        await require_topics(log, settings)
        await bookmarks.own(definition.observer_id, connections.application)
        starts = await start_offsets(log, settings.topics.transitions, definition.start)
        logger.info("Observer %s started. Log: %s.", definition.observer_id, log.address)

        chosen = ObserverSettings(grace_seconds=grace_seconds)
        observer: Observer | None = None

        def make() -> Observer:
            nonlocal observer
            observer = Observer(
                log,
                settings.topics,
                definition,
                settings=chosen,
                starts=starts,
                codec=codec,
                shared=shared,
                application=connections.application,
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
