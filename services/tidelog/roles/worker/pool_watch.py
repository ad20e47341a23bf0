"""Notices when the threads of attempts that timed out have filled asyncio's pool.

A timeout cancels the `await` of `asyncio.to_thread`, but not its thread. Once such threads fill the pool,
every job that needs it times out too, even if it only resolves a host name.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from tidelog.handler.context import JobContext, running_job
from tidelog.roles.worker.attempts import CANCEL_SECONDS
from tidelog.roles.worker.driver_port import StopReason
from tidelog.roles.worker.outcomes import logger
from tidelog.util.formatting import first_few

_CHECK_SECONDS: Final = 1.0


async def watch_pool(restart: Callable[[str], None], tolerated: int) -> None:
    """Watch this event loop's default executor until cancelled.

    The application may have set its own executor, of any size. So a call of our own tests whether it is full.
    A full one is replaced. `restart` is then called, if more than `tolerated` threads hang.
    """
    loop: Any = asyncio.get_running_loop()
    run_in_executor, jobs_by_thread = loop.run_in_executor, dict[int, JobContext[Any]]()

    def run_for(job: JobContext[Any], function: Callable[..., object], *args: object) -> object:
        jobs_by_thread[thread := threading.get_ident()] = job
        try:
            return function(*args)
        finally:
            del jobs_by_thread[thread]

    def tracking(executor: object, func: Callable[..., object], *args: object) -> Any:
        job = running_job.get(None) if executor is None else None
        return run_in_executor(executor, *(() if job is None else (run_for, job)), func, *args)

    loop.run_in_executor = tracking
    try:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            jobs = jobs_by_thread.copy()
            reasons = {job._stop_reason for job in jobs.values()}  # noqa: SLF001
            if StopReason.TIMED_OUT not in reasons or None in reasons:
                continue
            has_run = threading.Event()
            await asyncio.wait([run_in_executor(None, has_run.set)], timeout=CANCEL_SECONDS)
            if not has_run.is_set() and jobs == jobs_by_thread.copy():
                _replace_pool(loop)
                names = first_few([f"{job.job_id} ({job.wire_name})" for job in jobs.values()])
                reason = f"Threads of attempts that timed out have filled asyncio's pool: {names}"
                if len(jobs) > tolerated:
                    restart(reason)
                else:
                    logger.critical("%s. Other jobs get a new pool. Only a restart ends the threads.", reason)
    finally:
        loop.run_in_executor = run_in_executor
        if jobs_by_thread:  # the lifespan and the connections may need a thread to close
            _replace_pool(loop)


def _replace_pool(loop: asyncio.AbstractEventLoop) -> None:
    loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
