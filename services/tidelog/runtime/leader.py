"""Runs roles in only one of the processes of a host, the leader.

Leading saves connections, and guards nothing: consumer groups and the fence make any number of leaders safe.
So a process that cannot use the lock file simply leads.

While the leader is alive but does not work, one other process runs the roles too, the *deputy*. It holds a
second lock file, so a fault that all processes share starts the roles only twice. Only a process whose worker
reaches the log becomes the deputy, so an outage of the log starts none.

Each process is a *candidate*, which chooses one of three states ten times a second:

                    +----------+
         +--- 1 --- | FOLLOWER | --- 3 ---+
         |  +- 2 -> +----------+ <- 4 -+  |
         v  |                          |  v
      +--------+                    +--------+
      | LEADER | <------- 1 ------- | DEPUTY |
      +--------+                    +--------+

1. It gets the leader's lock, because the leader has stopped, has died, or hangs. A deputy then frees the
   deputy's lock, and its roles continue without a restart.
2. Another process has replaced the leader's lock file, because this one had stopped writing (`lock_file.py`).
   If 3 holds at that moment, it continues as the deputy instead.
3. It wants a deputy, and gets the deputy's lock. It wants one if its own worker reaches the log, and the
   leader has been at fault for some time (`_is_leader_at_fault`, `deputy_timer.py`).
4. It no longer wants a deputy, or has lost the deputy's lock as a leader does in 2.

A leader and a deputy run the same roles, and keep writing the problems of these roles into their lock file.
A follower runs none of them, and reads their problems from those files. A leader never steps down because
its roles fail. It keeps restarting them, and does not know whether it has a deputy.
"""

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from enum import Enum, auto
from hashlib import sha256
from pathlib import Path
from typing import Final

from tidelog.app import App
from tidelog.metrics.probes import Probe
from tidelog.roles.worker.pings import PingingProbe
from tidelog.runtime.deputy_timer import DeputyTimer
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.lock_file import LockFile
from tidelog.runtime.restarting import restarting
from tidelog.runtime.roles import OpenRole, Role, on_own_loop
from tidelog.util.clock import pause
from tidelog.util.together import meanwhile

_logger: Final = logging.getLogger("tidelog")

_POLL_SECONDS: Final = 0.1
_WRITE_SECONDS: Final = 4 * _POLL_SECONDS
_PATIENCE_SECONDS: Final = 10.0
"""How long the leader may be at fault before a deputy starts."""
_STAY_SECONDS: Final = (30.0, 3_600.0)
"""How long a deputy stays after the leader's fault has ended: the first time, and at most."""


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


class _CandidateState(Enum):
    """See the diagram at the top of this file."""

    FOLLOWER = auto()
    LEADER = auto()
    DEPUTY = auto()


class _Candidate:
    """The part of one process in the election for some roles."""

    def __init__(
        self, process: Election, roles: Mapping[str, OpenRole], engine: Probe | None, projector: Probe | None
    ) -> None:
        folder = Path(process.app.settings.store)
        name = _election_name(process, roles)
        self._leader_lock = LockFile(folder / f"leader.{name}")
        self._deputy_lock = LockFile(folder / f"deputy.{name}")
        self._timer = DeputyTimer(_PATIENCE_SECONDS, _STAY_SECONDS)
        self._roles = roles
        self._worker = process.worker
        self._engine_may_wait = process.engine_may_wait
        self._watch = RoleWatch([engine] if engine else [])
        # `health` does not name a projector that waits for Postgres, but a deputy may be able to reach it.
        self._probes = [probe for probe in (engine, projector) if probe] or [self._worker]
        self._runs_roles = False
        """True for a leader and a deputy, also while their roles start and stop."""
        self._has_started = False
        """Whether `open` has seen the roles open, in this process or in another."""

    def problems(self) -> Mapping[str, str]:
        """The problems of the roles, wherever they run. Thread-safe."""
        if self._runs_roles:
            return self._watch.problems()
        if self._wants_deputy and self._deputy_lock.works:  # another process stands in for the leader
            return {}
        return self._leader_lock.problems or {}

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Role]:
        """Wait until a leader has opened the roles, so that a new observer misses no later event.

        If this process is that leader, the errors of their start are raised.
        """
        async with meanwhile(self._keep_writing()), AsyncExitStack() as open_roles:

            async def run(stop: asyncio.Event) -> None:
                while not stop.is_set():
                    await self._start_or_stop(open_roles)
                    await pause(stop, _POLL_SECONDS)

            await self._start_or_stop(open_roles)
            while not self._runs_roles and self._leader_lock.problems is None:
                await asyncio.sleep(_POLL_SECONDS)
                await self._start_or_stop(open_roles)
            self._has_started = True
            yield run

    # Choosing the state

    def _choose_state(self) -> _CandidateState:
        """Keep or take the lock of the highest state that this process can have now."""
        if self._leader_lock.hold():
            self._deputy_lock.release()
            return _CandidateState.LEADER
        # `hold` has just read what the leader wrote.
        self._timer.note_check(
            time.monotonic(), self._leader_lock.holder, is_at_fault=self._is_leader_at_fault()
        )
        if self._wants_deputy and self._deputy_lock.hold():
            return _CandidateState.DEPUTY
        return _CandidateState.FOLLOWER

    def _is_leader_at_fault(self) -> bool:
        """Whether the leader has a fault at this moment that a deputy could make up for."""
        if self._leader_lock.is_silent:  # the leader hangs, and is about to be replaced
            return False
        if self._worker.problem:  # this process could do no better, as in an outage of the log
            return False
        if not self._leader_lock.works:  # the leader says itself that one of its roles does not work
            return True
        # The leader says that its engine works, so an engine should answer our worker.
        return "engine" in self._roles and self._worker.awaits_answer

    @property
    def _wants_deputy(self) -> bool:
        # A worker that is only stopping has a `problem` but no `error`. Its last jobs still need the engine.
        return not self._worker.error and self._timer.is_deputy_needed(time.monotonic())

    # Acting on the state

    async def _start_or_stop(self, open_roles: AsyncExitStack) -> None:
        """Choose the state, and start or stop the roles if it requires that."""
        if self._choose_state() is _CandidateState.FOLLOWER:
            await open_roles.aclose()
        elif not self._runs_roles:
            await open_roles.enter_async_context(self._running_roles())

    @asynccontextmanager
    async def _running_roles(self) -> AsyncIterator[None]:
        """Run the roles during the block, and free the locks at its end.

        The locks are freed as soon as the engine has stopped, and before the other roles stop. So the
        successor starts early, but finds the engine's stores unlocked.
        """
        readers = dict(self._roles)
        engine = {"engine": readers.pop("engine")} if "engine" in readers else {}
        must_start = not self._has_started
        _logger.info("Process %d leads on this host, and runs: %s.", os.getpid(), ", ".join(self._roles))
        if self._wants_deputy:
            _logger.warning(
                "Tidelog's leader on this host does not work, so this process runs its roles too."
            )
        self._runs_roles = True
        try:
            async with restarting(readers, self._watch, must_start=must_start):
                async with restarting(
                    engine, self._watch, must_start=must_start, may_wait=self._engine_may_wait
                ):
                    yield
                self._release_locks()
        finally:
            self._release_locks()
            self._runs_roles = False

    def _release_locks(self) -> None:
        self._leader_lock.release()
        self._deputy_lock.release()

    async def _keep_writing(self) -> None:
        """Show the others how the roles do. If the engine hangs, stay silent, so that they take over."""
        while True:
            if self._runs_roles and not any(probe.hangs for probe in self._watch.probes):
                problems = self.problems() if self._has_started else None
                works = not problems and not any(probe.problem for probe in self._probes)
                for lock in (self._leader_lock, self._deputy_lock):
                    lock.write(problems, works=works)  # it writes nothing unless this process holds the lock
            await asyncio.sleep(_WRITE_SECONDS)


def _election_name(process: Election, roles: Mapping[str, OpenRole]) -> str:
    """Only processes with the same application, roles, settings and log can stand in for each other."""
    app = process.app
    values = [each for each in app.settings if isinstance(each[1], str | int | float | tuple)]
    return sha256(repr((app.name, sorted(roles), values, process.log_id)).encode()).hexdigest()[:12]
