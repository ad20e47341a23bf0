"""Gathers attempts into chunks, and calls their handler once for each chunk (docs/contract/chunks.md).

Each attempt has its own task, in which it joins a chunk in place of calling the handler. An attempt leaves a
chunk only before the call or after it. So no job is retried, and no slot is free, while the call still works.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from types import TracebackType
from typing import Any, TypeAlias

from tidelog.client.building.ids import handler_clock
from tidelog.handler.chunks import Chunking
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.django_connections import around_async_handler, uses_django
from tidelog.handler.failure import TryAgain, failure_text
from tidelog.handler.hooks import ThreadHook, call_with_hooks
from tidelog.roles.worker.driver_port import LeaseKey, StopReason
from tidelog.roles.worker.runner.endings import Forecast, forecast
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun, first_of_chunk
from tidelog.util.formatting import plural
from tidelog.util.threads import CallQueue
from tidelog_events.instants import SECOND

_Kind: TypeAlias = tuple[AnyJobDefinition, int]
"""The handler and the size of a chunk."""


@dataclass(slots=True, eq=False)
class _Chunk:
    """`members` has the argument of each attempt. `waits` has what each awaits, until the call has ended."""

    kind: _Kind
    members: dict[HandlerRun, object] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None
    stopped: dict[HandlerRun, StopReason | None] = field(default_factory=dict)
    waits: dict[HandlerRun, asyncio.Future[None]] = field(default_factory=dict)
    results: dict[HandlerRun, object] = field(default_factory=dict)
    error: BaseException | None = None
    traceback: TracebackType | None = None


class Chunks:
    """The chunks of one worker. All methods run on `loop`.

    Args:
        loop: the application's event loop.
        executor: runs each call.
        calls: gets back to the event loop from a thread.
        hooks: surround a plain handler.
        slots: how many attempts the worker runs at once.
        stop: asks an attempt to stop.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        executor: HandlerExecutor,
        calls: CallQueue,
        hooks: tuple[ThreadHook, ...],
        slots: int,
        stop: Callable[[LeaseKey, StopReason], None],
    ) -> None:
        self._executor, self._calls, self._hooks, self._stop = executor, calls, hooks, stop
        self._loop = loop
        self._filling: dict[_Kind, _Chunk] = {}
        self._most_waiting = slots  # when all slots wait for their chunks to fill, no job can come

    def stop_filling(self) -> None:
        """Call the handlers now, and from now on without waiting."""
        self._most_waiting = 0
        for chunk in list(self._filling.values()):
            self._begin(chunk)

    async def call(self, run: HandlerRun, chunking: Chunking, arguments: dict[str, object]) -> object:
        """Return the output for one job, or raise its error. It runs for each job, so it makes few calls."""
        grant, loop = run.grant, self._loop
        may_be_last = grant.deadline or grant.retry.is_exhausted(grant.charged)  # saves reading the clock
        # Retries get ever smaller chunks, so a job that fails each call soon has no neighbours.
        size = 1 if may_be_last and run.context.is_last_attempt else chunking.size >> (grant.charged - 1) or 1
        kind = run.definition, size
        if (chunk := self._filling.get(kind)) is not None and run in chunk.members:
            self._begin(chunk)  # middleware calls the handler twice at once
            chunk = None
        if chunk is None:
            chunk = self._filling[kind] = _Chunk(kind)
            wait = chunking.wait if self._executor.lets_chunks_wait else 0
            chunk.timer = loop.call_later(wait, self._begin, chunk)
        [chunk.members[run]] = arguments.values()
        chunk.waits[run] = loop.create_future()
        self._executor.count_chunks(grant, 1)
        if len(chunk.members) >= size:
            self._begin(chunk)
        elif sum([len(each.members) for each in self._filling.values()]) >= self._most_waiting:
            self._begin(max(self._filling.values(), key=lambda each: len(each.members)))
        while chunk.waits:
            try:
                await chunk.waits[run]
            except asyncio.CancelledError:
                if self._filling.get(kind) is chunk:
                    self._leave(chunk, run)
                    raise
                if chunk.waits:
                    chunk.waits[run] = loop.create_future()
                    self._stop_member(chunk, run)
        self._executor.count_chunks(grant, -1)
        if chunk.error is not None:
            raise _error_for(run, chunk.error.with_traceback(chunk.traceback), len(chunk.members) - 1)
        if isinstance(result := chunk.results[run], BaseException):
            raise result
        return result

    def _leave(self, chunk: _Chunk, run: HandlerRun) -> None:
        del chunk.members[run], chunk.waits[run]
        self._executor.count_chunks(run.grant, -1)
        if not chunk.members:
            self._close(chunk)

    def _close(self, chunk: _Chunk) -> None:
        del self._filling[chunk.kind]
        if chunk.timer is not None:
            chunk.timer.cancel()

    def _stop_member(self, chunk: _Chunk, run: HandlerRun) -> None:
        """Cancel the call once no job wants it any more. A timeout counts for all of its jobs."""
        run.context.cancelled.set()
        if run in chunk.stopped and chunk.stopped[run] is run.stop:
            return
        chunk.stopped[run] = run.stop
        if run.stop is StopReason.TIMED_OUT:
            for other in chunk.members:
                if other.stop is None:
                    self._stop(other.key, StopReason.TIMED_OUT)
        if chunk.task is not None and len(chunk.stopped) == len(chunk.members):
            chunk.task.cancel()

    def _begin(self, chunk: _Chunk) -> None:
        self._close(chunk)
        members = list(chunk.members)
        self._executor.share_call(members[0], members)
        try:
            if inspect.iscoroutinefunction(members[0].definition.function):
                chunk.task = self._executor.create_chunk_task(members, self._loop, _await_handler(chunk))
                chunk.task.add_done_callback(lambda _: _end(chunk))
            else:
                self._executor.submit_chunk(members, partial(self._call_in_thread, chunk))
        except Exception as error:  # noqa: BLE001  no thread can start; the other jobs must not wait forever
            chunk.error = error
            _end(chunk)

    def _call_in_thread(self, chunk: _Chunk) -> None:
        try:
            _take(chunk, call_with_hooks(self._hooks, partial(_call_handler, chunk)))
        except BaseException as error:  # noqa: BLE001  each job gets it
            chunk.error = error
        self._calls.call_soon(partial(_end, chunk))


def _call_handler(chunk: _Chunk) -> Any:
    definition, runs = chunk.kind[0], list(chunk.members)
    first_of_chunk.set(runs[0].context)
    handler_clock.set(runs[0].context._now)  # noqa: SLF001
    lists = {definition.signature.parameters[0].name: list(chunk.members.values())}
    if definition.contexts_name is not None:
        lists[definition.contexts_name] = [run.context for run in runs]
    return definition.function(**lists)


async def _await_handler(chunk: _Chunk) -> None:
    try:
        with around_async_handler if uses_django() else nullcontext():
            _take(chunk, await _call_handler(chunk))
    except BaseException as error:  # noqa: BLE001  each job gets it
        chunk.error = error


def _take(chunk: _Chunk, returned: object) -> None:
    """Raises `TypeError` unless it is certain which result belongs to which job."""
    results = [None] * len(chunk.members) if returned is None else returned
    if not isinstance(results, list | tuple) or len(results) != len(chunk.members):
        found = plural(len(results), "item") if isinstance(results, list | tuple) else type(results).__name__
        raise TypeError(
            f"the handler got {plural(len(chunk.members), 'job')} and returned {found}; it must return None,"
            " or a list with an output or an exception for each job"
        )
    chunk.results = dict(zip(chunk.members, results, strict=True))


def _end(chunk: _Chunk) -> None:
    if not chunk.results:  # without an error, the task was cancelled before it began
        chunk.error = asyncio.CancelledError() if chunk.error is None else chunk.error
        chunk.traceback = chunk.error.__traceback__
    waits, chunk.waits, chunk.task = chunk.waits, {}, None
    for each in waits.values():
        if not each.cancelled():
            each.set_result(None)


def _error_for(run: HandlerRun, error: BaseException, others: int) -> BaseException:
    """An error of a shared call must not end a job, because another job may have caused it."""
    is_decided = run.stop in (StopReason.CANCELLED, StopReason.LEASE_LOST)
    if not others or is_decided or forecast(run.context, error, run.definition.rules) is not Forecast.FAILS:
        return error
    message = f"the call with {plural(others, 'other job')} raised {failure_text(error, run.redact).error}"
    retry = TryAgain(message, delay=run.grant.retry.delay_after(run.grant.charged) / SECOND)
    retry.__cause__ = error
    return retry
