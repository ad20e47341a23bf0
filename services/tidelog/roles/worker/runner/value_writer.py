"""Writes what handlers emit to Postgres, with one statement at a time for all attempts of a worker.

A step's values are written before its record, and an attempt's values before its outcome. That wait is
bounded, since no job may fail for its values. Rows that are left when their attempt ends are lost. Followers
learn of that from a tag, or from the next attempt, whose first row names a step without a `FINISH`.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, Final

from tidelog.client.client import Client
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import partition_of_job
from tidelog.client.read_scope import read_scope, without_work
from tidelog.handler.emitting import Emitter
from tidelog.roles.worker.driver_port import SHUTDOWN_CANCEL_SECONDS, StopReason
from tidelog.roles.worker.outcomes import job_fields, logger
from tidelog.roles.worker.runner.attempt_codec import AttemptCodec
from tidelog.roles.worker.runner.execution import HandlerRun
from tidelog.util.clock import pause
from tidelog.util.formatting import escape
from tidelog.values.typed.hints import ValueType
from tidelog_events.bounds import MAX_TAGS
from tidelog_events.commands import CancelledOutcome, Failure, Outcome, Success
from tidelog_events.identity import Partition
from tidelog_events.jsontext import JsonBytes, dumps
from tidelog_events.steps import CANCEL_MARKS, StepKind, StepMark, is_failure_record
from tidelog_events.wire import Tags
from tidelog_postgres.errors import ProjectionUnavailable
from tidelog_projections.tables.job_values import (
    MAX_EMITTED_BYTES,
    ROW_BYTES,
    UNWRITTEN_TAG,
    PartKind,
    Unwritten,
    ValuePart,
    ValuesTail,
)

_PAUSE_SECONDS: Final = 0.1
"""How long values gather between two statements, unless an attempt waits for them."""
_RETRY_SECONDS: Final = 1.0
_OUTAGE_SECONDS: Final = 30.0
"""Attempts wait only for the beginning of an outage, which covers a restart or a failover."""
_LAST_SECONDS: Final = 2.0
"""How long an attempt waits if it or its worker must stop, or at its end if an outage may just have ended."""
_SHARE_OF_TIMEOUT: Final = 0.1
_STATEMENT_BYTES: Final = 1_048_576
_NO_FUNCTION: Final = CANCEL_MARKS | {StepMark.RACE}


class AttemptValues:
    """Turns the emissions of an attempt into rows, which stay in `unsent` until Postgres has them."""

    def __init__(
        self,
        writer: ValueWriter,
        run: HandlerRun,
        codec: AttemptCodec,
        emits: ValueType,
        partition: Partition,
    ) -> None:
        self.run, self._codec, self._partition, self._writer = run, codec, partition, writer
        self.emitter = Emitter(
            emits, partial(writer.announce, self), self._flush, self._warn, has_cursor=bool(run.grant.cursor)
        )
        self.unsent: deque[ValuePart] = deque()
        self.total: int | None = None
        self.is_closed = self._was_full = self._may_lack_rows = False
        self._parts = 0
        self._times_out_at = time.monotonic() + (run.definition.timeout or inf)

    @property
    def is_due(self) -> bool:
        """Whether the writer has something to read or to write for the attempt."""
        return not self.is_closed and (self.total is None or bool(self.unsent) or not self.emitter.is_empty)

    def continue_after(self, tail: ValuesTail) -> None:
        """Withdraw old values at once if there may be any. A job that only polls gets no rows."""
        self.total, self._was_full = tail.total, tail.total >= MAX_EMITTED_BYTES
        grant = self.run.grant
        is_whole = tail.kind == PartKind.END and grant.attempt in (1, int(tail.value or 0) + 1)  # 1: requeued
        self._may_lack_rows = bool(grant.cursor) and not is_whole
        if tail.kind != PartKind.BEGIN or (tail.total and grant.attempt == 1):
            self._begin()

    def collect(self) -> None:
        """Add the new emissions to `unsent`, once the size of the job's earlier rows is known."""
        if self.total is None:
            return
        for kind, step, text in self.emitter.take():
            if kind is PartKind.VALUES:
                if self.total < MAX_EMITTED_BYTES:
                    self._add(kind, step, self._codec.encrypt("emitted", JsonBytes(b"[" + text + b"]")))
            elif kind is PartKind.FINISH or not self._was_full:  # endless tries must add no rows
                is_lost = kind is PartKind.RESUME and self._may_lack_rows
                number = b"%d" % self.run.grant.attempt if kind is PartKind.END else None
                self._add(PartKind.DROP if is_lost else kind, step, number)

    async def close(self, outcome: Outcome | None) -> None:
        """Write the last rows. If that fails, say so in the outcome."""
        if self._writer.is_closed:  # the worker has released the job, and the next attempt withdraws
            self.emitter.close(keeps_values=True)
            return
        if isinstance(outcome, Success):
            self.emitter.finish(None)
        # A library may answer the request to cancel with an error of its own.
        is_cancelled = isinstance(outcome, CancelledOutcome) or self.run.stop is StopReason.CANCELLED
        self.emitter.close(keeps_values=is_cancelled)
        if not isinstance(outcome, Success):
            self.emitter.end()
        try:
            await self._wait(at_least=_LAST_SECONDS)
        except asyncio.CancelledError:  # the handler's work is done, so its outcome stands
            with suppress(asyncio.CancelledError):
                await self._wait(at_most=_LAST_SECONDS)
        self.is_closed, error = True, self._writer.error
        if lost := {each.kind for each in self.unsent} | {each.kind for each in self.emitter.take()}:
            self._warn(f"they cannot be written: {error or 'Postgres has not responded in time'}")
        if PartKind.FINISH in lost and isinstance(outcome, Success | Failure):
            reason = Unwritten.REFUSED if self._writer.is_refused else Unwritten.UNAVAILABLE
            outcome.add_tags = Tags((*outcome.add_tags, (UNWRITTEN_TAG, reason.value))[:MAX_TAGS])

    async def _flush(self) -> None:
        await self._wait(at_most=(self._times_out_at - time.monotonic()) * _SHARE_OF_TIMEOUT)

    async def _wait(self, at_least: float = 0.0, at_most: float = inf) -> None:
        """Wait for the rows so far. Concurrent steps may add further ones all the time."""
        writer, began, last = self._writer, time.monotonic(), None
        end = min(began + at_most, max(began + at_least, min(began, writer.waits_since) + _OUTAGE_SECONDS))
        rounds = writer.rounds
        while time.monotonic() < min(end, self._limit(began)):
            if last is None and self.total is not None:
                self.collect()
                last = self._parts
            if last is not None and self._parts - len(self.unsent) >= last:
                return
            is_hopeless = writer.is_refused or began > writer.waits_since + _OUTAGE_SECONDS
            if writer.is_closed or (is_hopeless and writer.rounds > rounds):
                return
            seconds = min(end - time.monotonic(), _PAUSE_SECONDS)
            await without_work(read_scope.get(), writer.hurry(self, seconds))

    def _limit(self, began: float) -> float:
        """When a wait must end, so that a worker that stops does not give finished work back."""
        if self.run.stop is StopReason.SHUT_DOWN:
            return began + SHUTDOWN_CANCEL_SECONDS / 2
        return max(began + _LAST_SECONDS, self._writer.patient_until if self.run.stop is None else began)

    def _begin(self) -> None:
        steps = (each for each in self.run.grant.steps or () if _NO_FUNCTION.isdisjoint(each.marks or ()))
        names = (s.name for s in steps if s.kind is StepKind.STEP and not is_failure_record(s.name, s.kind))
        self._add(PartKind.BEGIN, None, dumps([*names]))

    def _add(self, kind: PartKind, step: str | None, value: bytes | None = None) -> None:
        if not self._parts and kind is not PartKind.BEGIN:
            self._begin()
        self._parts += 1
        before, grant = self.total or 0, self.run.grant
        self.total = before + ROW_BYTES + len(value or b"")
        if before < MAX_EMITTED_BYTES <= self.total:
            self._warn(f"the job has stored its {MAX_EMITTED_BYTES:,} bytes")
        self.unsent.append(
            ValuePart(grant.job_id, grant.lease, self._parts, self._partition, self.total, kind, step, value)
        )

    def _warn(self, reason: str) -> None:
        job, text = self.run.grant, "Job %s (%s): values of ctx.emit are dropped, because %s."
        logger.warning(
            text, job.job_id, escape(job.wire_name), escape(reason.rstrip(".")), extra=job_fields(job)
        )


class ValueWriter:
    """The values of a worker. It has a task only while there is something to write.

    Args:
        to_loop: calls a function on the handlers' event loop, from any thread.
        may_pause: false in a test harness, where values appear without time passing.

    Attributes:
        error: why the last round has failed. None if it has succeeded.
        waits_since: when the first round after the last success began, on the monotonic clock.
        patient_until: when half of the worker's grace time is over. Any thread may set it.
    """

    def __init__(
        self, client: Client, to_loop: Callable[[Callable[[], Any]], object], *, may_pause: bool
    ) -> None:
        self._client, self._to_loop, self._may_pause = client, to_loop, may_pause
        self._due: dict[AttemptValues, None] = {}
        self._task: asyncio.Task[None] | None = None
        self._is_urgent, self._round_ended = asyncio.Event(), asyncio.Event()
        self.error: Exception | None = None
        self.waits_since = self.patient_until = inf
        self.rounds, self.is_closed = 0, False

    @property
    def is_refused(self) -> bool:
        """Whether the last round has failed for a reason that waiting does not remove."""
        return self.error is not None and not isinstance(self.error, ProjectionUnavailable)

    def open(self, run: HandlerRun, codec: AttemptCodec, emits: ValueType) -> AttemptValues:
        """Begin an attempt."""
        partition = partition_of_job(self._client, run.grant.job_id)
        self._plan(values := AttemptValues(self, run, codec, emits, partition))
        return values

    def announce(self, values: AttemptValues) -> None:
        """Include an attempt in the next round. Thread-safe."""
        self._to_loop(partial(self._plan, values))

    async def hurry(self, values: AttemptValues, seconds: float) -> None:
        """Let the next round begin at once, and wait until a round has ended, for at most `seconds`."""
        self._plan(values)
        self._is_urgent.set()
        await pause(self._round_ended, seconds)

    def close(self) -> None:
        """Stop writing. Thread-safe."""
        self.is_closed = True
        if self._task is not None:
            self._to_loop(self._task.cancel)

    def _plan(self, values: AttemptValues) -> None:
        self._due[values] = None
        if not self.is_closed and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._run(), context=Context())

    async def _run(self) -> None:
        await asyncio.sleep(0)  # an eager task would end a round before `hurry` waits for it
        while due := [each for each in self._due if not each.is_closed]:
            self._is_urgent.clear()
            self.waits_since = min(self.waits_since, time.monotonic())
            try:
                await self._write(due)
            except Exception as error:  # noqa: BLE001  no job fails for its values
                if self.error is None:
                    logger.warning("The values of ctx.emit cannot be written: %s", escape(str(error)))
                self.error = error
            else:
                self.error, self.waits_since = None, inf
            self._due = {each: None for each in self._due if each.is_due}
            self.rounds += 1
            self._round_ended.set()
            self._round_ended.clear()
            if self.error is not None:
                await asyncio.sleep(0 if self.is_refused else _PAUSE_SECONDS)
                await pause(self._is_urgent, _RETRY_SECONDS)
            elif self._may_pause:
                await pause(self._is_urgent, _PAUSE_SECONDS)
        self._due.clear()

    async def _write(self, due: list[AttemptValues]) -> None:
        model = await self._client.reads.showing(Writes.NONE, timeout=0)
        if new := [each for each in due if each.total is None]:
            tails = await model.values_tails({each.run.grant.job_id for each in new})
            for each in new:
                each.continue_after(tails.get(each.run.grant.job_id, ValuesTail()))
        sent: list[tuple[AttemptValues, ValuePart]] = []
        for each in due:
            each.collect()
            room = _STATEMENT_BYTES // len(due)
            for part in each.unsent:
                sent.append((each, part))
                if (room := room - ROW_BYTES - len(part.value or b"")) <= 0:
                    break
        if sent:
            await model.put_values([part for _, part in sent])
        for each, _ in sent:
            each.unsent.popleft()
