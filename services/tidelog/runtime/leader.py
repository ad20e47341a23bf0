"""Runs roles in only one of the processes of a host, the leader.

Leading saves connections, and guards nothing: consumer groups and the fence make any number of leaders safe.
So a process that cannot use the lock file simply leads.

While the leader is alive but does not work, one other process runs the roles too, the *deputy*. It holds a
second lock file, so a fault that all processes share starts the roles only twice. Its own worker must reach
the log, so an outage of the log starts no deputy at all.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Final

from tidelog.app import App
from tidelog.metrics.probes import Probe
from tidelog.roles.worker.pings import PingingProbe
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.lock_file import LockFile
from tidelog.runtime.restarting import restarting
from tidelog.runtime.roles import OpenRole, Role, on_own_loop
from tidelog.util.clock import pause
from tidelog.util.together import meanwhile
from tidelog_events.backoff import ExponentialDelay

_logger: Final = logging.getLogger("tidelog")

_POLL_SECONDS: Final = 0.1
_PATIENCE_SECONDS: Final = 10.0
"""How long the leader may be out of order before a deputy starts."""
_STAY_SECONDS: Final = (30.0, 3_600.0)
"""How long a deputy stays after it was last needed. It doubles each time, since a deputy's own answers hide a
leader that gives none."""


@dataclass(frozen=True, slots=True)
class Election:
    """A process that takes part. `watch` gets the problems of the roles, wherever they run.

    `log_id` tells installations apart, since equal settings may lead to another log in another process.
    `engine_may_wait` is `may_wait` of `restarting`, for an engine among the roles.
    """

    app: App
    log_id: str
    worker: PingingProbe
    watch: RoleWatch
    engine_may_wait: bool = False

    @asynccontextmanager
    async def open(
        self, roles: Mapping[str, OpenRole], engine: Probe | None = None, projector: Probe | None = None
    ) -> AsyncIterator[Role]:
        """Open a role that runs `roles` while this process leads. The probes are of those among them."""
        candidate = _Candidate(self, roles, engine, projector)
        self.watch.others.append(candidate.problems)
        try:
            async with on_own_loop("tidelog-leader", candidate.open) as run:
                yield run
        finally:
            self.watch.others.remove(candidate.problems)


class _Candidate:
    """Only processes with the same application, roles, settings and log can stand in for each other."""

    def __init__(
        self, process: Election, roles: Mapping[str, OpenRole], engine: Probe | None, projector: Probe | None
    ) -> None:
        app, folder = process.app, Path(process.app.settings.store)
        values = [each for each in app.settings if isinstance(each[1], str | int | float | tuple)]
        name = sha256(repr((app.name, sorted(roles), values, process.log_id)).encode()).hexdigest()[:12]
        self._lock, self._deputy = LockFile(folder / f"leader.{name}"), LockFile(folder / f"deputy.{name}")
        self._roles, self._worker = roles, process.worker
        self._engine_may_wait = process.engine_may_wait
        self._watch = RoleWatch([engine] if engine else [])
        # `health` does not name a projector that waits for Postgres, but a deputy may be able to reach it.
        self._probes = [probe for probe in (engine, projector) if probe] or [self._worker]
        self._leads = self._has_started = False
        self._content_at = self._followed_at = self._needed_until = -inf
        self._followed = 0
        self._stays, self._stay = ExponentialDelay(*_STAY_SECONDS), 0.0

    def problems(self) -> Mapping[str, str]:
        """The problems of the roles, wherever they run. Thread-safe."""
        if self._leads:
            return self._watch.problems()
        return {} if self._wants_deputy and self._deputy.works else self._lock.problems or {}

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Role]:
        """Wait until a leader has opened the roles, so that a new observer misses no later event.

        If this process is that leader, the errors of their start are raised.
        """
        async with meanwhile(self._keep_writing()), AsyncExitStack() as term:

            async def check() -> None:
                if not self._should_lead():
                    await term.aclose()
                elif not self._leads:
                    await term.enter_async_context(self._leading())

            async def run(stop: asyncio.Event) -> None:
                while not stop.is_set():
                    await check()
                    await pause(stop, _POLL_SECONDS)

            await check()
            while not self._leads and self._lock.problems is None:
                await asyncio.sleep(_POLL_SECONDS)
                await check()
            self._has_started = True
            yield run

    def _should_lead(self) -> bool:
        if self._lock.hold():
            self._deputy.release()
            return True
        now = time.monotonic()
        # Each leader gets its time, counted while this process neither leads nor is frozen.
        is_new = self._followed != self._lock.holder or now - self._followed_at > _PATIENCE_SECONDS / 2
        self._followed, self._followed_at = self._lock.holder, now
        is_answered = "engine" not in self._roles or self._worker.asked_at == inf
        if is_new or self._lock.is_silent or self._worker.problem or (self._lock.works and is_answered):
            self._content_at = now
        if now - self._content_at > _PATIENCE_SECONDS:
            if now > self._needed_until:
                self._stay = self._stays.take()
            self._needed_until = now + self._stay
        return self._wants_deputy and self._deputy.hold()

    @property
    def _wants_deputy(self) -> bool:
        return not self._worker.error and time.monotonic() < self._needed_until

    @asynccontextmanager
    async def _leading(self) -> AsyncIterator[None]:
        """The successor starts when the engine has stopped, so it finds the engine's stores unlocked."""
        readers, must_start = dict(self._roles), not self._has_started
        engine = {"engine": readers.pop("engine")} if "engine" in readers else {}
        _logger.info("Process %d leads on this host, and runs: %s.", os.getpid(), ", ".join(self._roles))
        if self._wants_deputy:
            _logger.warning(
                "Tidelog's leader on this host does not work, so this process runs its roles too."
            )
        self._leads = True
        try:
            async with restarting(readers, self._watch, must_start=must_start):
                async with restarting(
                    engine, self._watch, must_start=must_start, may_wait=self._engine_may_wait
                ):
                    yield
                self._release()
        finally:
            self._release()
            self._leads = False

    def _release(self) -> None:
        self._lock.release()
        self._deputy.release()

    async def _keep_writing(self) -> None:
        while True:
            if self._leads and not any(probe.hangs for probe in self._watch.probes):
                problems = self.problems() if self._has_started else None
                works = not problems and not any(probe.problem for probe in self._probes)
                for file in (self._lock, self._deputy):
                    file.write(problems, works=works)
            await asyncio.sleep(4 * _POLL_SECONDS)
