"""`running`: runs Tidelog inside an application's process (docs/contract/in-process.md)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, TypedDict, Unpack

from tidelog.app import App, overriding_client
from tidelog.client.client import Client
from tidelog.handler.signature import DefinitionError
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.roles import OpenRole
from tidelog.util.clock import Backoff, pause

_logger: Final = logging.getLogger("tidelog")

_NEED_A_SUPERVISOR: Final = ("processes", "supervise", "hard_timeout", "max_jobs", "max_memory", "reload")
_LONGEST_PAUSE: Final = 30.0


class WorkerOptions(TypedDict, total=False):
    """The options of the worker, as in `WorkerSettings`."""

    queues: Sequence[str]
    weights: Mapping[str, int]
    concurrency: int
    prefetch: int
    lease_seconds: float | timedelta
    grace_seconds: float | timedelta
    quarantine_after: float | timedelta


@asynccontextmanager
async def running(
    app: App,
    *,
    only_worker: bool = False,
    port: int | None = None,
    prune_schedules: bool = False,
    **options: Unpack[WorkerOptions],
) -> AsyncIterator[Client]:
    """Run what `tidelog up` runs while the block runs, for example in the lifespan of a web application.

    Yields a client. Async handlers run on the current event loop. A role that fails later is logged and
    restarted. At the end of the block, running jobs have the grace time to finish.

    Example:
        ```python
        async with running(app, concurrency=20) as client:
            assert await client.call(add.job(2, 3)) == 5
        ```

    Args:
        app: the application. While a test harness has it, nothing is started.
        only_worker: run no engine, projector or observer, and create nothing, as `tidelog worker` does.
        port: serve the dashboard on this port of 127.0.0.1. By default, no port is opened.
        prune_schedules: delete the schedules that this application has created but no longer declares.
        options: `queues`, `weights`, `concurrency`, `prefetch`, `lease_seconds`, `grace_seconds` and
            `quarantine_after`, as the options of `tidelog worker`.

    Raises:
        DefinitionError: an option needs a supervisor, such as `processes` or `hard_timeout`.
        TidelogError: a role cannot start, or does not stop properly.
    """
    settings = _worker_settings(dict(options))
    if prune_schedules and app.name is None:
        raise DefinitionError("prune_schedules needs App(name=...), to tell whose schedules they are.")
    if (client := overriding_client(app)) is not None:
        yield client
        return
    # Only now, because clients and tests also work on systems on which the roles cannot be imported.
    from tidelog.runtime.all_roles import MAX_HANGING, open_all_roles, preparing
    from tidelog.runtime.stopping import StopRequest
    from tidelog.runtime.worker_role import open_worker

    settings = replace(settings, max_hanging=MAX_HANGING)
    opening = open_worker if only_worker else open_all_roles
    async with AsyncExitStack() as stack:
        if not only_worker:
            from tidelog.runtime.initialising import initialise

            await stack.enter_async_context(preparing(app))
            await initialise(app.settings, is_implicit=True)
        client = await stack.enter_async_context(app.client())
        await stack.enter_async_context(
            _kept_running(
                lambda: opening(
                    app, settings, StopRequest(), prune=prune_schedules, metrics_enabled=False, give_up=None
                )
            )
        )
        if port is not None:
            from tidelog.runtime.monitor_role import monitor_beside

            await stack.enter_async_context(monitor_beside(app, port, owns_logging=False))
        yield client


def _worker_settings(options: dict[str, Any]) -> WorkerSettings:
    for name in sorted(options.keys() - WorkerOptions.__optional_keys__):
        if name not in _NEED_A_SUPERVISOR:
            raise TypeError(f"running() got an unexpected keyword argument {name!r}")
        raise DefinitionError(
            f"{name} needs a supervisor that may end the process, so it cannot be used inside an application."
            " Run `tidelog worker` with this option, as a process of its own."
        )
    return WorkerSettings(**options)


@asynccontextmanager
async def _kept_running(open_role: OpenRole) -> AsyncIterator[None]:
    """Run a role while the block runs. Raises the errors of its first start and of its stop.

    Other errors only restart it, because a web server continues even if its lifespan has failed.
    """
    stop, has_started = asyncio.Event(), asyncio.Event()

    async def run() -> None:
        backoff = Backoff(1.0, _LONGEST_PAUSE)
        while not stop.is_set():
            began = time.monotonic()
            try:
                async with open_role() as role:
                    has_started.set()
                    await role(stop)
            except Exception:
                if stop.is_set() or not has_started.is_set():
                    raise
                if time.monotonic() - began > _LONGEST_PAUSE:
                    backoff.reset()
                seconds = backoff.take()
                _logger.exception("Tidelog has failed and runs no jobs. It restarts in %.0f s.", seconds)
                await pause(stop, seconds)

    task = asyncio.create_task(run(), name="tidelog")
    task.add_done_callback(lambda _: has_started.set())
    try:
        await has_started.wait()
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait([task])
        raise
    try:
        if task.done():
            task.result()
        yield
    finally:
        stop.set()
        await task
