"""Replaces asyncio's pool when it is full of threads that their handlers have given up.

A timeout cancels the `await` of `asyncio.to_thread`, but not its thread. Once such threads fill the pool,
every job that needs it times out too, even if it only resolves a host name.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final

from tidelog.handler.context import JobContext, running_job
from tidelog.roles.worker.outcomes import logger
from tidelog.util.formatting import first_few

_CHECK_SECONDS: Final = 1.0
_FULL_SECONDS: Final = 20.0
"""A pool is replaced if none of its threads ends in this time."""
_HANGING_SECONDS: Final = 600.0
"""Threads that end within this time after their pool was replaced were only slow."""


@dataclass(slots=True, eq=False)
class _PoolCall:
    job: JobContext[Any]
    function: Callable[[], object]
    result: Future[object] = field(default_factory=Future)
    awaited: asyncio.Future[object] = field(init=False)
    hangs_from: float = inf

    @property
    def is_given_up(self) -> bool:
        return bool(self.job._stop_reason) or self.awaited.done()  # noqa: SLF001


async def watch_pool(report_hanging: Callable[[list[str]], None]) -> None:
    """Watch this event loop's default executor until cancelled.

    The application may have set its own executor, of any size. So a call of our own tests whether it is full.
    A full one is replaced, and `report_hanging` gets the jobs whose threads hang in earlier pools.
    """
    loop: Any = asyncio.get_running_loop()
    run_in_executor, queued, running = loop.run_in_executor, dict[_PoolCall, bool](), set[_PoolCall]()

    def run(call: _PoolCall) -> None:
        # A call that was moved is in the queues of two pools.
        if queued.pop(call, False) and call.result.set_running_or_notify_cancel():
            running.add(call)
            try:
                call.result.set_result(call.function())
            except BaseException as error:  # noqa: BLE001  the handler gets it
                call.result.set_exception(error)
            finally:
                running.remove(call)

    def tracking(executor: object, func: Callable[..., object], *args: object) -> Any:
        if executor is not None or (job := running_job.get(None)) is None:
            return run_in_executor(executor, func, *args)
        call = _PoolCall(job, partial(func, *args))
        call.awaited, queued[call] = asyncio.wrap_future(call.result, loop=loop), True
        run_in_executor(None, run, call)
        return call.awaited

    loop.run_in_executor = tracking
    try:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            calls = running.copy()
            if not (calls and all(each.is_given_up for each in calls)):
                continue
            has_run = threading.Event()
            await asyncio.wait([run_in_executor(None, has_run.set)], timeout=_FULL_SECONDS)
            if has_run.is_set() or calls != running:
                continue
            _replace_pool(loop)
            for call in queued.copy():
                run_in_executor(None, run, call)
            for call in calls:
                call.hangs_from = min(call.hangs_from, loop.time() + _HANGING_SECONDS)
            logger.critical(
                "Threads that their handlers have given up have filled asyncio's pool: %s. Later calls get a"
                " new pool. Find what these threads wait for, and set a timeout for it.",
                first_few(_names(calls)),
            )
            if hanging := {each for each in calls if each.hangs_from < loop.time()}:
                report_hanging(_names(hanging))
    finally:
        loop.run_in_executor = run_in_executor
        if running:  # the lifespan and the connections may need a thread to close
            _replace_pool(loop)


def _names(calls: set[_PoolCall]) -> list[str]:
    return sorted(f"{each.job.job_id} ({each.job.wire_name})" for each in calls)


def _replace_pool(loop: asyncio.AbstractEventLoop) -> None:
    loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
