"""Gathers attempts into chunks, and decides when each chunk has its turn (docs/contract/chunks.md).

Each attempt has its own task, in which it joins a chunk in place of calling the handler. An attempt never
leaves during a call for it. So no job is retried, and no slot is free, while the call still works.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator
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
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun
from tidelog.util.formatting import escape, plural
from tidelog.util.threads import CallQueue
from tidelog_events.instants import SECOND

if TYPE_CHECKING:
    from tidelog.roles.worker.metrics import WorkerMetrics

_Kind: TypeAlias = tuple[AnyJobDefinition, int, bool]
"""The handler and the size of a chunk, and whether its jobs are retries."""
_PAUSE_SECONDS: Final = 1.0
"""Outlasts a limit on the requests in a second, and paces the calls during an outage."""
_MAX_REPEATS: Final = 15
_MAX_TIMED_OUT: Final = 10_000
"""For how many jobs a worker remembers their timeouts. A grant does not say why earlier attempts failed."""


@dataclass(slots=True, eq=False)
class _Turns:
    """The chunks of one handler that wait for a turn, and those that have one."""

    ready: deque[_Chunk] = field(default_factory=deque)
    running: set[_Chunk] = field(default_factory=set)
    pauses: int = 0
    repeats: int = 1
    """How often a failed call is repeated. Workers that share a quota are refused several times in a row."""
    has_warned: bool = False

    def search(self, *parts: list[ChunkMember]) -> Generator[list[ChunkMember] | None, None, bool]:
        """Yield the jobs of each call, or None for a pause. A job that still waits afterwards has failed.

        An exception may come from the service or from an item, so only a successful call leads to a split.
        If all parts fail, they are repeated, and then one job probes the service. Each halving takes about
        two calls. `repeats` grows after repeats that succeed, and shrinks if they are needless or all fail.
        Returns False if the service seems to be down, which ends the whole search.
        """
        yield from parts
        repeats = 0
        while all(map(_waiting, parts)) and repeats < self.repeats:
            repeats += 1
            yield from (None, *parts)
        if not any(each.failed_call for each in chain(*parts)):  # so each failure was a refusal
            self.repeats = min(max(1, self.repeats - (not repeats), 3 * repeats), _MAX_REPEATS)
        elif all(map(_waiting, parts)):
            self.repeats = max(1, self.repeats // 2)
        if all(map(_waiting, parts)) and any(len(part) > 1 for part in parts):
            # The probe may be the bad item, so each attempt takes another, in any worker.
            left = sorted(_waiting(chain(*parts)), key=lambda each: each.run.key)
            probe = left[(1 - min(each.run.grant.charged for each in left)) % len(left)]
            yield from (None, [probe])
            if probe.failed_call is not None:
                return False
        for part in parts:
            half = len(left := _waiting(part)) // 2
            if half and not (yield from self.search(left[:half], left[half:])):
                return False
        return True


@dataclass(slots=True, eq=False)
class _Chunk:
    """A chunk fills until it is full or has its turn. During the turn, `plan` has the calls that are left."""

    kind: _Kind
    chunking: Chunking
    turns: _Turns
    members: dict[HandlerRun, ChunkMember]
    timer: asyncio.TimerHandle = field(init=False)
    is_ready: bool = False
    lacked_slots: bool = False
    has_refilled: bool = False
    plan: Iterator[list[ChunkMember] | None] = field(init=False)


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
        self._turns: dict[AnyJobDefinition, _Turns] = defaultdict(_Turns)
        self._long_jobs: list[LeaseKey] = []
        self._size_after_timeout: dict[str, int] = {}
        self._is_stopping = self._is_closed = False

    def stop_filling(self) -> None:
        """From now on, chunks wait only for their turns."""
        self._is_stopping = True
        for chunk in list(self._filling.values()):
            self._make_ready(chunk)

    def close(self) -> None:
        """All jobs are about to be stopped, one by one. No call may use a turn that this frees."""
        self._is_closed = True

    async def call(self, run: HandlerRun, chunking: Chunking, arguments: dict[str, object]) -> object:
        """Return the output for one job, or raise its error. It runs for each job, so it makes few calls."""
        context: Any = run.context
        follow_ups = {**context._follow_ups}  # noqa: SLF001
        member = ChunkMember(run, arguments, copy_context(), self.loop.create_future(), follow_ups)
        if chunking.calls:
            self.set_timeout(run, None)
        self.executor.count_chunks(run.grant, 1)
        chunk = self._join(member, chunking)
        while not member.has_outcome:
            try:
                await member.released
            except asyncio.CancelledError as error:
                if member.call is not None:
                    member.released = self.loop.create_future()
                    member.call.stop_member(run, self.stop)
                    if chunking.calls and run.stop is StopReason.TIMED_OUT:
                        self._size_after_timeout[run.grant.job_id] = chunk.kind[1] // 2
                        if len(self._size_after_timeout) > _MAX_TIMED_OUT:
                            del self._size_after_timeout[next(iter(self._size_after_timeout))]
                elif not member.has_outcome:
                    self._leave(chunk, member, error)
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
        elif retries or grant.lost_leases:  # the search cannot find a job that hangs, or ends the process
            size = self._size_after_timeout.get(grant.job_id, size) >> (grant.lost_leases or 0)
        kind = run.definition, size, retries > 0
        if (chunk := self._filling.get(kind)) is not None and run in chunk.members:
            self._make_ready(self._filling.pop(kind))  # middleware calls the handler twice at once
            chunk = None
        if chunk is None:
            chunk = self._filling[kind] = _Chunk(kind, chunking, self._turns[run.definition], {run: member})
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

    def _leave(self, chunk: _Chunk, member: ChunkMember, error: asyncio.CancelledError) -> None:
        member.result, member.failed_call, member.has_outcome = error, None, True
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
            chunk.turns.ready.append(chunk)
            self._give_turns(chunk.turns, chunk.chunking.calls)
            self._warn_of_small_chunks(chunk)

    def _give_turns(self, turns: _Turns, calls: int | None) -> None:
        """No turn begins during a pause, or its call would use up the quota for which the pause waits."""
        while turns.ready and not turns.pauses and len(turns.running) < (calls or inf):
            chunk = turns.ready.popleft()
            if self._filling.get(chunk.kind) is chunk:
                del self._filling[chunk.kind]
            if members := _waiting(chunk.members.values()):
                turns.running.add(chunk)
                chunk.plan = turns.search(members) if calls else iter([members])
                self._continue(chunk)

    def _continue(self, chunk: _Chunk) -> None:
        if self._is_closed and chunk.chunking.calls:
            return
        for part in chunk.plan:
            if part is None:
                delay = next(iter(chunk.members)).grant.retry.delay_after(1) / SECOND
                self._wait(chunk, min(_PAUSE_SECONDS, delay), self._resume)
                chunk.turns.pauses += 1
                return
            if members := _waiting(part):
                self._start_call(chunk, members)
                return
        self._end_turn(chunk)

    def _resume(self, chunk: _Chunk) -> None:
        chunk.turns.pauses -= 1
        self._continue(chunk)
        self._give_turns(chunk.turns, chunk.chunking.calls)

    def _end_turn(self, chunk: _Chunk) -> None:
        for member in _waiting(chunk.members.values()):
            if member.call is None:
                member.release()
        chunk.turns.running.remove(chunk)
        if chunk.turns.ready and not self._is_stopping:
            self._refill(chunk.turns.ready[0])
        self._give_turns(chunk.turns, chunk.chunking.calls)

    def _refill(self, chunk: _Chunk) -> None:
        """Wait for the slots that a turn has just freed. Otherwise each small chunk would cause the next."""
        if chunk.lacked_slots and not chunk.has_refilled and self._filling.get(chunk.kind) is chunk:
            chunk.turns.ready.remove(chunk)
            chunk.is_ready, chunk.has_refilled = False, True
            self._wait(chunk, chunk.chunking.wait, self._make_ready)

    def _wait(self, chunk: _Chunk, seconds: float, then: Callable[[_Chunk], None]) -> None:
        self._set_timer(chunk, seconds if self.executor.lets_chunks_wait else 0, then)

    def _set_timer(self, chunk: _Chunk, seconds: float, then: Callable[[_Chunk], None]) -> None:
        """In a harness, the variables of a job select the virtual clock."""
        variables = next(iter(chunk.members.values())).variables
        chunk.timer = variables.run(self.loop.call_later, seconds, then, chunk)

    def _warn_of_small_chunks(self, chunk: _Chunk) -> None:
        turns, size = chunk.turns, min(chunk.chunking.size, self.slots)
        are_small = len(turns.running) * size > 2 * self.slots  # on average, less than half full
        if are_small and len(self.runs) >= self.slots and not (chunk.chunking.calls or turns.has_warned):
            turns.has_warned = True
            logger.warning(
                "All slots are taken while %d small chunks of %s run at once. Set `calls` in @app.chunk, "
                "such as calls=1, so that a chunk fills while it waits for its turn.",
                len(turns.running),
                chunk.kind[0].wire_name,
            )

    def _start_call(self, chunk: _Chunk, members: list[ChunkMember]) -> None:
        call, definition, runs = ChunkCall(members, self.decode), chunk.kind[0], [m.run for m in members]
        for member in members:
            member.call = call
        if chunk.chunking.calls and definition.timeout:
            for run in runs:
                self.set_timeout(run, definition.timeout)
            # The waiting jobs have no timeout, so a call that hangs must not keep its turn forever.
            self._set_timer(chunk, 2 * definition.timeout, self._end_turn)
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
        has_turn, is_first = chunk in chunk.turns.running, call.members[0].failed_call is None
        call.settle(may_repeat=has_turn and chunk.chunking.calls is not None)
        if call.error is not None and (left := _waiting(call.members)):
            for member in left:
                self.set_timeout(member.run, None)
            if is_first:  # if a further call succeeds, nothing else shows the error
                logger.warning(
                    "The call of %s for %s has failed, and is repeated. Error: %s",
                    chunk.kind[0].wire_name,
                    plural(len(call.members), "job"),
                    escape(failure_text(call.error, left[0].run.redact).error),
                )
        if has_turn:
            self._continue(chunk)


def _waiting(members: Iterable[ChunkMember]) -> list[ChunkMember]:
    """The members that have neither a result nor a request to stop."""
    return [each for each in members if not each.released.done()]
