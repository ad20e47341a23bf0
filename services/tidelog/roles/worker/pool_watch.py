"""Notices when the threads of attempts that timed out have filled asyncio's pool.

A timeout cancels the `await` of `asyncio.to_thread`, but not its thread. Once such threads fill the pool,
every job that needs it times out too, even if it only resolves a host name.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

from tidelog.handler.context import JobContext, running_job
from tidelog.roles.worker.driver_port import StopReason
from tidelog.roles.worker.outcomes import logger
from tidelog.util.formatting import first_few

_CHECK_SECONDS: Final = 1.0
_HANGING_SECONDS: Final = 20.0
"""Threads that end within this time after they have filled the pool were only slow."""


@dataclass(slots=True, eq=False)
class _PoolCall:
    job: JobContext[Any]
    future: asyncio.Future[object] = field(init=False)

    @property
    def stop_reason(self) -> int | None:
        return self.job._stop_reason  # noqa: SLF001


async def watch_pool(restart: Callable[[str], None], tolerated: int) -> None:
    """Watch this event loop's default executor until cancelled.

    The application may have set its own executor, of any size. So a call of our own tests whether it is full.
    A full one is replaced. `restart` is then called, if more than `tolerated` threads hang.
    """
    loop: Any = asyncio.get_running_loop()
    run_in_executor, running = loop.run_in_executor, set[_PoolCall]()

    def run_for(call: _PoolCall, function: Callable[..., object], *args: object) -> object:
        running.add(call)
        try:
            return function(*args)
        finally:
            running.remove(call)

    def tracking(executor: object, func: Callable[..., object], *args: object) -> Any:
        if executor is not None or (job := running_job.get(None)) is None:
            return run_in_executor(executor, func, *args)
        call = _PoolCall(job)
        call.future = run_in_executor(None, run_for, call, func, *args)
        return call.future

    loop.run_in_executor = tracking
    try:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            calls = running.copy()
            are_given_up = all(each.stop_reason or each.future.done() for each in calls)
            if not (are_given_up and any(each.stop_reason is StopReason.TIMED_OUT for each in calls)):
                continue
            has_run = threading.Event()
            await asyncio.wait([run_in_executor(None, has_run.set)], timeout=_HANGING_SECONDS)
            if not has_run.is_set() and calls == running:
                _replace_pool(loop)
                names = first_few(sorted(f"{each.job.job_id} ({each.job.wire_name})" for each in calls))
                reason = f"Threads of attempts that timed out have filled asyncio's pool: {names}"
                if len(calls) > tolerated:
                    restart(reason)
                else:
                    logger.critical("%s. Later calls get a new pool. The threads may hang for ever.", reason)
    finally:
        loop.run_in_executor = run_in_executor
        if running:  # the lifespan and the connections may need a thread to close
            _replace_pool(loop)


def _replace_pool(loop: asyncio.AbstractEventLoop) -> None:
    loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
