"""The child process of `check --replay`, which is killed if a job exceeds its time limit.

A handler may spin, block, exit, or print the values of its job. Only a process keeps all of that away from
the command and its output.
"""

import asyncio
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe
from subprocess import DEVNULL, Popen, TimeoutExpired
from typing import Final, NoReturn

from tidelog.admin.check.decoding import Misfit
from tidelog.admin.check.replay import ReplayRunner
from tidelog.app import App
from tidelog.cli.loading import load_app
from tidelog.client.client import Client
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import ClientBase
from tidelog.client.reading import Reads
from tidelog.client.sending.exchange import Exchange
from tidelog.roles.worker.lifespan import without_lifespan
from tidelog_events.errors import TidelogError
from tidelog_projections.projection import Projection
from tidelog_projections.read.payloads_in_use import JobPast

_START_SECONDS: Final = 120.0
_MAX_UNFINISHED: Final = 3
"""After this many replays of a job type have not ended, its other jobs are not tried."""


class ReplayProcess:
    """Starts the child when it is needed. `target` names the application."""

    def __init__(self, target: str, seconds: float, *, with_lifespan: bool) -> None:
        self._seconds = seconds
        self._command = [sys.executable, "-P", "-m", __name__, target, str(seconds), "yes" * with_lifespan]
        self._child: tuple[Popen[bytes], Connection] | None = None
        self._unfinished: Counter[str] = Counter()

    async def replay(self, job: JobPast) -> Misfit | None:
        """As `ReplayRunner.replay`. Raises `TidelogError` if the child cannot start."""
        if self._unfinished[job.record.wire_name] < _MAX_UNFINISHED:
            with suppress(EOFError, OSError):
                return await asyncio.to_thread(self._ask, job)
            self._unfinished[job.record.wire_name] += 1
            await self.aclose(0)
        return Misfit(f"their handler takes more than {self._seconds:g} s, or exits", is_certain=False)

    async def aclose(self, seconds: float = 5.0) -> None:
        """End the child. It has `seconds` to leave the lifespan."""
        if self._child is not None:
            (process, pipe), self._child = self._child, None
            pipe.close()
            with suppress(TimeoutExpired):
                process.wait(seconds)
            process.kill()
            process.wait()

    def _ask(self, job: JobPast) -> Misfit | None:
        if self._child is None:
            pipe, theirs = Pipe()
            env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OTEL_SDK_DISABLED": "true"}
            with theirs:
                process = Popen(self._command, stdin=theirs.fileno(), stdout=DEVNULL, stderr=DEVNULL, env=env)  # noqa: S603
            self._child = process, pipe
            if not (pipe.poll(_START_SECONDS) and os.read(pipe.fileno(), 1)):
                raise TidelogError(
                    "The process for --replay could not import the application or enter its lifespan. Check "
                    "that a worker starts with the same settings, and that the lifespan sends no command."
                )
        (pipe := self._child[1]).send(job)
        if not pipe.poll(self._seconds):
            raise TimeoutError
        problem: Misfit | None = pipe.recv()
        return problem


def _close_stores(client: ClientBase, refuse: Callable[..., NoReturn]) -> None:
    """A client writes data keys and large values before it sends a command."""
    vars(client.codec.data_keys).update(add=refuse, erase=refuse)
    if client.large_values is not None:
        vars(client.large_values).update(put=refuse)


async def _serve(pipe: Connection, app: App, seconds: float, with_lifespan: bool) -> None:
    """Replay jobs until the pipe is closed. The client can read, but it can write nowhere."""
    settings, refused = app.settings, list[object]()
    lacks_state = not with_lifespan and app.lifespan is not without_lifespan

    def refuse(*_: object) -> NoReturn:
        refused.append(True)
        raise RuntimeError("A replay sends no command, and stores nothing.")

    exchange, projection = Exchange(refuse, settings.topics), partial(Projection.connect, settings.postgres)
    async with Client.using(
        exchange, 1, projection=projection, encryption=app.encryption, large_values=settings
    ) as client:
        _close_stores(client, refuse)
        client.reads = Reads(partial(client.reads.showing, Writes.NONE))  # the command has caught up
        app.override_client(client)
        async with app.lifespan(app) if with_lifespan else nullcontext() as state:
            runner = ReplayRunner(app.registry, client, state)
            os.write(pipe.fileno(), b"!")
            with suppress(EOFError):
                while job := await asyncio.to_thread(pipe.recv):
                    refused.clear()
                    signal.alarm(int(seconds) + 2)  # in case the command was killed
                    problem = await runner.replay(job)
                    signal.alarm(0)
                    if problem and refused:
                        problem = Misfit("their handler writes outside of a step", is_certain=False)
                    elif problem and problem.outcome == "failed" and lacks_state:
                        problem = Misfit("their handler raises without --lifespan", is_certain=False)
                    pipe.send(problem)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(_serve(Connection(os.dup(0)), load_app(sys.argv[1]), float(sys.argv[2]), bool(sys.argv[3])))
