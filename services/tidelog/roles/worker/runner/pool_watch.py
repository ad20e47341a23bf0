"""Replaces asyncio's pool while it is full of threads that their handlers have given up.

A timeout cancels the `await` of `asyncio.to_thread`, but not its thread. Once such threads fill the pool,
every job that needs it times out too, even if it only resolves a host name.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final

from tidelog.handler.context import JobContext, running_job
from tidelog.roles.worker.outcomes import logger
from tidelog.roles.worker.runner.execution import first_of_chunk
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


class _Pools:
    """Runs the calls for a loop's default executor, and can move those of handlers until they begin.

    Attributes:
        running: the calls of handlers that have a thread, in any pool.
        spare: the pool that stands in for the default executor, if that is full.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop, self._submit = loop, loop.run_in_executor
        self._queued: dict[_PoolCall, bool] = {}
        self.running: set[_PoolCall] = set()
        self.spare: Executor | None = None

    def run_in_executor(self, executor: Executor | None, func: Callable[..., object], *args: object) -> Any:
        if executor is not None or (job := running_job.get(None) or first_of_chunk.get()) is None:
            return self._submit(self.spare if executor is None else executor, func, *args)
        call = _PoolCall(job, partial(func, *args))
        call.awaited, self._queued[call] = asyncio.wrap_future(call.result, loop=self._loop), True
        self._submit(self.spare, self._run, call)
        return call.awaited

    def move_to(self, spare: Executor | None) -> None:
        self.spare = spare
        for call in self._queued.copy():
            self._submit(spare, self._run, call)

    def _run(self, call: _PoolCall) -> None:
        # A call that was moved is in the queues of two pools.
        if self._queued.pop(call, False) and call.result.set_running_or_notify_cancel():
            self.running.add(call)
            try:
                call.result.set_result(call.function())
            except BaseException as error:  # noqa: BLE001  the handler gets it
                call.result.set_exception(error)
            finally:
                self.running.remove(call)


async def watch_pool(report_hanging: Callable[[list[str]], None]) -> None:
    """Watch this event loop's default executor until cancelled.

    The application may have set its own executor, of any size. So a call of our own tests whether it is full.
    Calls then go to a spare pool, but only until the application's pool is usable again, since a spare lacks
    its size and its initializer. `report_hanging` gets the jobs whose threads hang in earlier pools.
    """
    loop: Any = asyncio.get_running_loop()
    run_in_executor, pools, in_own_pool = loop.run_in_executor, _Pools(loop), set[_PoolCall]()
    loop.run_in_executor = pools.run_in_executor
    try:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            if pools.spare and _is_usable_again(in_own_pool, pools.running.copy(), loop.time()):
                pools.move_to(None)
            calls = pools.running.copy()
            if not (calls and all(each.is_given_up for each in calls)):
                continue
            has_run = threading.Event()
            await asyncio.wait([run_in_executor(pools.spare, has_run.set)], timeout=_FULL_SECONDS)
            if has_run.is_set() or calls != pools.running:
                continue
            if pools.spare is None:
                in_own_pool = {each for each in calls if each.hangs_from == inf} or calls
            pools.move_to(_new_pool())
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
        if pools.running:  # the lifespan and the connections may need a thread to close
            loop.set_default_executor(_new_pool())


def _is_usable_again(filled_by: set[_PoolCall], running: set[_PoolCall], now: float) -> bool:
    """Whether half of the calls that filled a pool have ended, or any has and the others hang."""
    left = filled_by & running
    are_hanging = all(each.hangs_from < now for each in left)
    return 2 * len(left) <= len(filled_by) or (are_hanging and left != filled_by)


def _names(calls: set[_PoolCall]) -> list[str]:
    return sorted(f"{each.job.job_id} ({each.job.wire_name})" for each in calls)


def _new_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(thread_name_prefix="asyncio")
