"""Gathers attempts into chunks, and decides when each chunk may call its handler (docs/how-to/chunks.md).

Each attempt has its own task, in which it joins a chunk in place of calling the handler. An attempt never
leaves during a call for it. So no job is retried, and no slot is free, while the call still works.

A chunk needs a *permit* for its calls, as from a semaphore, and keeps it until the last of them has ended. A
handler has as many permits as its option `calls` says, or any number without that option.
"""

import asyncio
import inspect
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from tidelog.handler.chunks import Chunking
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.failure import failure_text
from tidelog.handler.hooks import ThreadHook
from tidelog.roles.worker.driver_port import LeaseKey, StopReason
from tidelog.roles.worker.outcomes import logger
from tidelog.roles.worker.runner.chunk_call import ChunkCall, ChunkMember
from tidelog.roles.worker.runner.chunk_search import PARTS, Search, Trial, waiting
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun
from tidelog.util.formatting import escape, plural
from tidelog.util.threads import CallQueue
from tidelog.util.work_meter import WorkMeter
from tidelog_events.instants import SECOND

if TYPE_CHECKING:
    from tidelog.roles.worker.metrics import WorkerMetrics

_Kind: TypeAlias = tuple[AnyJobDefinition, int, bool]
"""The handler and the size of a chunk, and whether its jobs are retries."""
_PAUSE: Final = SECOND
"""Outlasts a limit on the requests in a second, and paces the calls during an outage."""
_MAX_SNOOZED: Final = 300 * SECOND
"""For how long a search holds its slots to wait for one call. It outlasts a quota by the minute."""
_MAX_SHRUNK: Final = 10_000
"""For how many jobs a worker remembers a smaller size. A grant does not say how earlier attempts ended."""


@dataclass(slots=True, eq=False)
class _Permits:
    """The chunks of one handler that wait for a permit, and those that have one."""

    ready: deque[_Chunk] = field(default_factory=deque)
    running: set[_Chunk] = field(default_factory=set)
    paused: list[tuple[_Chunk, Trial]] = field(default_factory=list)
    """The calls that follow the current pause. A call during it would use up the quota for which it waits."""
    search: Search = field(default_factory=Search)
    has_warned: bool = False


@dataclass(slots=True, eq=False)
class _Chunk:
    """A chunk fills until it is full or gets a permit. From then on, `plan` has the calls that are left."""

    kind: _Kind
    chunking: Chunking
    permits: _Permits
    members: dict[HandlerRun, ChunkMember]
    timer: asyncio.TimerHandle = field(init=False)
    is_ready: bool = False
    lacked_slots: bool = False
    has_refilled: bool = False
    plan: Iterator[Trial] = field(init=False)
    snoozes: list[ChunkCall] = field(default_factory=list)
    """The calls whose delays must pass before the next call of this chunk."""
    snoozed_micros: int = 0


@dataclass(eq=False, kw_only=True)
class Chunks:
    """The chunks of one worker. All methods run on `loop`.

    `runs` has all attempts of the worker, and other threads change it. `to_loop` gets back from a thread.
    `set_timeout` restarts the timeout of an attempt, or suspends it (None). `decode` returns its arguments.
    """

    loop: asyncio.AbstractEventLoop
    executor: HandlerExecutor
    to_loop: CallQueue
    hooks: tuple[ThreadHook, ...]
    slots: int
    runs: dict[LeaseKey, HandlerRun]
    stop: Callable[[LeaseKey, StopReason], None]
    set_timeout: Callable[[HandlerRun, float | None], None]
    decode: Callable[[HandlerRun], dict[str, object]]
    metrics: WorkerMetrics | None

    def __post_init__(self) -> None:
        self._filling: dict[_Kind, _Chunk] = {}
        self._permits: dict[AnyJobDefinition, _Permits] = defaultdict(_Permits)
        self._long_jobs: list[LeaseKey] = []
        self._shrunk: dict[str, int] = {}
        self._is_stopping = self._is_closed = False

    def stop_filling(self) -> None:
        """From now on, chunks wait only for their permits."""
        self._is_stopping = True
        for chunk in list(self._filling.values()):
            self._make_ready(chunk)

    def close(self) -> None:
        """All jobs are about to be stopped, one by one. No call may use a permit that this frees."""
        self._is_closed = True

    async def call(self, run: HandlerRun, chunking: Chunking, arguments: dict[str, object]) -> object:
        """Return the output for one job, or raise its error. It runs for each job, so it makes few calls."""
        context: Any = run.context
        follow_ups = {**context._follow_ups}  # noqa: SLF001
        member = ChunkMember(run, arguments, copy_context(), self.loop.create_future(), follow_ups)
        if chunking.calls:
            self.set_timeout(run, None)
        self.executor.count_chunks(run.grant, 1)
        run.meter.count(waits=1)  # until its calls have ended, it works only by its shares of them
        chunk = self._join(member, chunking)
        while not member.has_outcome:
            try:
                await member.released
            except asyncio.CancelledError as error:
                if member.call is not None:
                    member.released = self.loop.create_future()
                    member.call.stop_member(run, self.stop)
                    if chunking.calls and run.stop is StopReason.TIMED_OUT:
                        self._shrink(run, chunk.kind[1] // 2)
                elif not member.has_outcome:
                    self._leave(chunk, member, error)
        run.meter.count(waits=-1)
        self.executor.count_chunks(run.grant, -1)
        if context._variables is member.variables:  # noqa: SLF001
            context._variables = None  # noqa: SLF001  breaks a reference cycle
        if chunking.calls:
            self.set_timeout(run, run.definition.timeout)  # for the rest of the middleware
        if member.failed_call is not None:
            raise member.failed_call.error_for(run)
        if isinstance(member.result, BaseException):
            raise member.result
        return member.result

    def _join(self, member: ChunkMember, chunking: Chunking) -> _Chunk:
        run, grant = member.run, member.run.grant
        size, retries = min(chunking.size, self.slots), grant.charged - 1
        may_be_last = grant.deadline or grant.retry.is_exhausted(retries + 1)  # saves reading the clock
        if may_be_last and run.context.is_last_attempt:
            size = 1
        elif not chunking.calls:  # a job that fails each call soon has no neighbours
            size >>= retries
        elif self._shrunk or grant.lost_leases:  # a timeout, a crash or a long snooze ended its search
            size = self._shrunk.get(grant.job_id, size) >> (grant.lost_leases or 0)
        kind = run.definition, size, retries > 0
        if (chunk := self._filling.get(kind)) is not None and run in chunk.members:
            self._make_ready(self._filling.pop(kind))  # middleware calls the handler twice at once
            chunk = None
        if chunk is None:
            chunk = self._filling[kind] = _Chunk(kind, chunking, self._permits[run.definition], {run: member})
            self._wait(chunk, chunking.wait, partial(self._end_wait, since=run.context._now()))  # noqa: SLF001
        chunk.members[run], chunk.lacked_slots = member, len(self.runs) >= self.slots
        if len(chunk.members) >= size:
            self._make_ready(self._filling.pop(kind))
        elif self._is_stopping:
            self._make_ready(chunk)
        else:
            left = self.slots - sum([len(each.members) for each in self._filling.values()])
            if left <= len(self._long_jobs) and left <= sum(key in self.runs for key in self._long_jobs):
                self._make_ready(max(self._filling.values(), key=lambda each: len(each.members)))
        return chunk

    def _shrink(self, run: HandlerRun, size: int) -> None:
        self._shrunk[run.grant.job_id] = size
        if len(self._shrunk) > _MAX_SHRUNK:
            del self._shrunk[next(iter(self._shrunk))]

    def _leave(self, chunk: _Chunk, member: ChunkMember, error: BaseException | None) -> None:
        member.result, member.failed_call = error, None
        member.release()
        del chunk.members[member.run]
        if not chunk.members and self._filling.get(chunk.kind) is chunk:
            self._make_ready(self._filling.pop(chunk.kind))  # cancels its timer

    def _end_wait(self, chunk: _Chunk, since: int) -> None:
        """Later chunks do not wait for the slots of the jobs that have outlasted this whole wait."""
        self._long_jobs = [
            key
            for key, run in self.runs.copy().items()
            if run.definition.chunking is None and (run.began or inf) <= since
        ]
        self._make_ready(chunk)

    def _make_ready(self, chunk: _Chunk) -> None:
        if not chunk.is_ready:
            chunk.is_ready = True
            chunk.timer.cancel()
            chunk.permits.ready.append(chunk)
            self._give_permits(chunk.permits, chunk.chunking.calls)
            self._warn_of_small_chunks(chunk)

    def _give_permits(self, permits: _Permits, calls: int | None) -> None:
        while permits.ready and not permits.paused and len(permits.running) < (calls or inf):
            chunk = permits.ready.popleft()
            if self._filling.get(chunk.kind) is chunk:
                del self._filling[chunk.kind]
            if members := waiting(chunk.members.values()):
                permits.running.add(chunk)
                chunk.plan = permits.search.trials(members) if calls else iter([Trial(members)])
                self._continue(chunk)

    def _continue(self, chunk: _Chunk, *first: Trial) -> None:
        if self._is_closed and chunk.chunking.calls:
            return
        for trial in chain(first, chunk.plan):
            if not (members := waiting(trial.members)):
                continue
            if chunk.permits.paused:
                chunk.permits.paused.append((chunk, Trial(members)))
            elif chunk.snoozes:
                self._snooze(chunk, trial, chunk.snoozes.pop())
            elif trial.after_pause:
                retry = next(iter(chunk.members)).grant.retry
                self._pause(chunk, Trial(members), min(_PAUSE, retry.delay_after(1)))
            else:
                self._start_call(chunk, members)
            return
        self._release_permit(chunk)

    def _snooze(self, chunk: _Chunk, trial: Trial, call: ChunkCall) -> None:
        """Wait for the delay of `call`. If that holds the slots too long, the jobs end with its snooze."""
        delay = max(0, call.snoozed_until - trial.members[0].run.context._now())  # noqa: SLF001
        chunk.snoozed_micros += delay
        if chunk.snoozed_micros <= _MAX_SNOOZED and self.executor.lets_chunks_wait:
            self._pause(chunk, trial, delay)
            return
        for member in waiting(chunk.members.values()):  # a job that has failed alone uses up its attempt
            if member.failed_call and (size := len(member.failed_call.members)) > 1:
                member.failed_call = call
                # Once may be an outage. Then the size must shrink, or no search might ever get further.
                is_again = member.run.grant.job_id in self._shrunk
                self._shrink(member.run, size // PARTS if is_again else chunk.kind[1])
        self._release_permit(chunk)

    def _pause(self, chunk: _Chunk, trial: Trial, micros: int) -> None:
        self._wait(chunk, micros / SECOND, self._resume)
        chunk.permits.paused.append((chunk, trial))

    def _resume(self, chunk: _Chunk) -> None:
        paused, chunk.permits.paused = chunk.permits.paused, []
        for each, trial in reversed(paused):  # or the same chunk would get a scarce quota each time
            self._continue(each, trial)
        self._give_permits(chunk.permits, chunk.chunking.calls)

    def _release_permit(self, chunk: _Chunk) -> None:
        for member in waiting(chunk.members.values()):
            if member.call is None:
                member.release()
        chunk.permits.running.remove(chunk)
        if chunk.permits.ready and not self._is_stopping:
            self._refill(chunk.permits.ready[0])
        self._give_permits(chunk.permits, chunk.chunking.calls)

    def _refill(self, chunk: _Chunk) -> None:
        """Wait for the slots that a chunk has just freed. Otherwise each small chunk would cause the next."""
        if chunk.lacked_slots and not chunk.has_refilled and self._filling.get(chunk.kind) is chunk:
            chunk.permits.ready.remove(chunk)
            chunk.is_ready, chunk.has_refilled = False, True
            self._wait(chunk, chunk.chunking.wait, self._make_ready)

    def _wait(self, chunk: _Chunk, seconds: float, then: Callable[[_Chunk], None]) -> None:
        self._set_timer(chunk, seconds if self.executor.lets_chunks_wait else 0, then)

    def _set_timer(self, chunk: _Chunk, seconds: float, then: Callable[[_Chunk], None]) -> None:
        """In a harness, the variables of a job select the virtual clock."""
        variables = next(iter(chunk.members.values())).variables
        chunk.timer = variables.run(self.loop.call_later, seconds, then, chunk)

    def _warn_of_small_chunks(self, chunk: _Chunk) -> None:
        permits = chunk.permits
        size = min(chunk.chunking.size, self.slots)
        are_small = len(permits.running) * size > 2 * self.slots  # on average, less than half full
        if are_small and len(self.runs) >= self.slots and not (chunk.chunking.calls or permits.has_warned):
            permits.has_warned = True
            logger.warning(
                "All slots are taken while %d small chunks of %s run at once. Set `calls` in @app.chunk, "
                "such as calls=1, so that a chunk fills while it waits for its turn.",
                len(permits.running),
                chunk.kind[0].wire_name,
            )

    def _start_call(self, chunk: _Chunk, members: list[ChunkMember]) -> None:
        call = ChunkCall(members, self.decode, WorkMeter(self.executor.monotonic))
        definition, runs = chunk.kind[0], [member.run for member in members]
        for member in members:
            member.call = call
            member.run.meter.share(call.meter, len(members))
        if chunk.chunking.calls and definition.timeout:
            for run in runs:
                self.set_timeout(run, definition.timeout)
            # The waiting jobs have no timeout, so a call that hangs must not keep its permit forever.
            self._set_timer(chunk, 2 * definition.timeout, self._release_permit)
        end = partial(self._end_call, chunk, call)
        try:
            if self.metrics is not None:
                self.metrics.chunk(definition.wire_name, len(runs))
            self.executor.share_call(runs[0], runs)
            if inspect.iscoroutinefunction(definition.function):
                call.task = self.executor.create_chunk_task(runs, self.loop, call.run_as_task())
                call.task.add_done_callback(lambda _: end())
            else:
                then = partial(self.to_loop.call_soon, end)
                self.executor.submit_chunk(runs, partial(call.run_in_thread, self.hooks, then))
        except Exception as error:  # noqa: BLE001  no thread can start; the other jobs must not wait forever
            call.error = error
            self.loop.call_soon(end)

    def _end_call(self, chunk: _Chunk, call: ChunkCall) -> None:
        chunk.timer.cancel()
        has_permit = chunk in chunk.permits.running
        is_first = call.members[0].failed_call is None
        call.settle(may_repeat=has_permit and chunk.chunking.calls is not None)
        if call.error is not None and (left := waiting(call.members)):
            for member in left:
                self.set_timeout(member.run, None)
            if is_first:  # if a further call succeeds, nothing else shows the error
                logger.warning(
                    "The call of %s for %s has failed, and is repeated. Error: %s",
                    chunk.kind[0].wire_name,
                    plural(len(call.members), "job"),
                    escape(failure_text(call.error, left[0].run.redact).error),
                )
        if not call.snoozed_until:
            chunk.snoozed_micros = 0
        elif chunk.chunking.calls and (call.paused_queues or not is_first):
            self._share_snooze(chunk.permits, call)
        if has_permit:  # a snooze says nothing of the items, so its call is made again
            self._continue(chunk, Trial(call.members if call.snoozed_until else []))

    def _share_snooze(self, permits: _Permits, call: ChunkCall) -> None:
        """All searches heed the delay, and the jobs of a paused queue do not wait for a permit."""
        for chunk in permits.running:
            chunk.snoozes.append(call)
        for chunk in [*permits.ready, *self._filling.values()]:
            for member in waiting(chunk.members.values()):
                if chunk.permits is permits and member.run.grant.queue in call.paused_queues:
                    self._leave(chunk, member, call.error)
