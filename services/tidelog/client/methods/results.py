"""The methods of `Client` that wait for the end of a job."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from copy import copy
from datetime import timedelta
from functools import partial
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final, Unpack, overload

from tidelog.client.blocking import returns_output
from tidelog.client.building.checking import check_job_id
from tidelog.client.building.enqueue_hooks import runs_hooks
from tidelog.client.building.job_options import JobOptions
from tidelog.client.building.job_request import CalledAsyncJob, CalledJob, JobRequest, OutputT
from tidelog.client.building.newjob import NewJob
from tidelog.client.errors import (
    DEFAULT_TIMEOUT,
    ClientClosed,
    JobFailed,
    JobPurged,
    NoProjection,
    ParentPurged,
    ProjectionBehind,
    WaitTimeout,
)
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import check_job_type
from tidelog.client.methods.enqueueing import EnqueueMethods
from tidelog.client.reading import CATCH_UP_SECONDS
from tidelog.client.sending.many import submit_one
from tidelog.client.watching import EndWatch
from tidelog.log.port import LogError
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog.values.guards import guarded, raise_error
from tidelog.values.rows import JobResult
from tidelog_events.causes import is_replaced
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, queue_of
from tidelog_events.jsontext import NULL, JsonBytes, loads
from tidelog_events.record import JobRecord, is_replaced_change
from tidelog_events.sealing import command_id_for, unseal
from tidelog_events.spellings import in_seconds
from tidelog_events.states import JobState
from tidelog_events.wire import derive, plain
from tidelog_postgres.errors import ProjectionError

if TYPE_CHECKING:
    from tidelog.values.typed.outputs import OutputType

_OF_VALUES: Final = (StoreUnavailable, ValueUnreadable)
_HEAD_START: Final = 0.5
"""The seconds for which a call asks only the engine. Polls keep the projector from batching its writes."""
_LATE_SECONDS: Final = 4.0
"""How long a call waits for Postgres after its timeout. The limits of a query may be longer."""
_QUICK_POLLS: Final = 0.1
"""The seconds for which `wait` asks only Postgres. It polls so often then that a watch gains nothing."""
_SUSPICION: Final = 1.0
"""After so many seconds, a waiting handler checks whether the tables are behind, or its parent was purged."""
_CHANGE_PAUSE: Final = 0.1
"""The seconds for which a waiter pauses after a replacement, so that a burst does not make it spin."""
_LONG_WAIT: Final = 3.0
"""The seconds after which `result` counts as a wait."""
_MAX_WATCHING_WAITS: Final = 100
"""Further calls of `wait` only take part in the shared poll, which costs no task and no command."""


class ResultMethods(EnqueueMethods):
    """Waits for jobs and their outputs."""

    _waits = 0

    @overload
    async def call(
        self, job: CalledAsyncJob[OutputT], *, timeout: float | timedelta = ..., **options: Unpack[JobOptions]
    ) -> OutputT: ...
    @overload
    async def call(
        self, job: CalledJob[OutputT], *, timeout: float | timedelta = ..., **options: Unpack[JobOptions]
    ) -> OutputT: ...
    @overload
    async def call(
        self,
        job: NewJob | str,
        payload: object = None,
        *,
        timeout: float | timedelta = ...,
        **options: Unpack[JobOptions],
    ) -> Any: ...
    @runs_hooks
    @returns_output
    async def call(
        self,
        job: JobRequest | NewJob | str,
        payload: object = None,
        *,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
        **options: Unpack[JobOptions],
    ) -> Any:
        """Enqueue a job, and return its output as soon as it has succeeded. In a handler, use `ctx.call`.

        It takes the options of `enqueue`. If a job with this key exists, the call returns that job's output.
        The output has the return type of the handler; with a wire name or a `NewJob`, it is plain JSON.
        The engine sends the output, so the job's row may reach Postgres after the call has returned.

        Example:
            ```python
            total = await client.call(add.job(2, 3), timeout=10)
            assert total == 5
            ```

        Raises:
            JobFailed, JobPurged, WaitTimeout, ValueUnreadable: as for `result`.
            CommandRefused, ReplyTimeout: as for `enqueue`.
            StoreUnavailable: if it has a `job_id`, as each error after the enqueue has, do not repeat the
                call. Pass that id to `result`.
        """
        timeout, secret = in_seconds(timeout), None
        returns = _output_type(job.returns if isinstance(job, JobRequest) else Any)
        if self.reads.lags and not isinstance(job, NewJob) and options.get("command_id") is None:
            secret = token_hex(16)
            options["command_id"] = command_id_for(secret)
        new = self._new_job(job, payload, options)
        if isinstance(job, str):
            new = await self._dispatcher.declarer.declared(new, timeout)
        # The watch begins first, so that it shares an append and a transaction with the enqueue.
        with EndWatch(self._dispatcher, JobId(new.job_id), timeout, secret) as watch:
            is_enqueued = False
            try:
                job_id = await submit_one(self._dispatcher.span, self._dispatcher.enqueue, new, timeout)
                watch.follow(self._dispatcher, JobId(job_id))
                is_enqueued, limit = True, watch.seconds_left + _LATE_SECONDS if self.reads.lags else None
                if self._on_wait is not None:
                    self._on_wait()
                return await self.reads.without_work(self._output(watch, new.wire_name, returns, limit))
            except (*_OF_VALUES, ClientClosed, NoProjection, LogError, ProjectionError) as error:
                if not is_enqueued and not isinstance(error, ClientClosed):  # nothing was sent
                    raise
                raise _naming(watch.job_id, error) from error.__cause__

    @overload
    async def result(
        self, job_id: str, handler: Callable[..., Awaitable[OutputT]], *, timeout: float | timedelta = ...
    ) -> OutputT: ...
    @overload
    async def result(
        self, job_id: str, handler: Callable[..., OutputT] | None = None, *, timeout: float | timedelta = ...
    ) -> OutputT: ...
    @returns_output
    async def result(
        self,
        job_id: str,
        handler: Callable[..., object] | None = None,
        *,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> Any:
        """Wait until a job has succeeded, and return its output, which is read from Postgres.

        Args:
            job_id: the job, which may also be on its way to the engine.
            handler: the job's handler, whose return type the output gets. Without it, the output is JSON.
            timeout: how many seconds to wait.

        Raises:
            JobFailed: the job was dead-lettered, quarantined or cancelled.
            JobPurged: the job has ended, and was purged with its output.
            WaitTimeout: the job did not end in time, or Postgres is behind. The job continues.
            ValueUnreadable: the output does not fit the handler, or cannot be loaded or decrypted.
        """
        declared: Any = handler  # a `JobDefinition`, which is in a higher layer
        wire_name = getattr(declared, "wire_name", None)
        if handler is not None and wire_name is None:
            raise TypeError(f"{handler!r} is not a handler of `@app.job`. Pass a timeout as timeout=…")
        returns = _output_type(Any if handler is None else declared.signature.result_hint)
        with (
            EndWatch(self._dispatcher, check_job_id(job_id), in_seconds(timeout)) as watch,
            self._reporting_a_long_wait(),
        ):
            return await self.reads.without_work(self._output(watch, wire_name, returns))

    @contextmanager
    def _reporting_a_long_wait(self) -> Iterator[None]:
        """A handler may read the result of a job that has ended, such as its parent. That is no wait."""
        if self._on_wait is None:
            yield
            return
        timer = asyncio.get_running_loop().call_later(_LONG_WAIT, self._on_wait)
        try:
            yield
        except WaitTimeout:
            self._on_wait()
            raise
        finally:
            timer.cancel()

    async def wait(self, job_id: str, timeout: float | timedelta = DEFAULT_TIMEOUT) -> JobRecord:
        """Wait until Postgres shows that a job has ended, successfully or not: check its `state`.

        For a change that a debounce has replaced, it returns the job that covers the change.
        If you need only the output, use `call` or `result`. In a handler, use `ctx.call`.

        Example:
            ```python
            job_id = await client.enqueue(add.job(2, 3))
            job = await client.wait(job_id, timeout=10)
            assert (job.state, job.output_value) == ("Succeeded", 5)
            ```

        Raises:
            WaitTimeout: the job did not end within `timeout` seconds, or is not in Postgres.
            ProjectionBehind: as for `get`.
        """
        return await self.reads.without_work(self._wait(check_job_id(job_id), in_seconds(timeout)))

    async def _wait(self, known: JobId, timeout: float, dependent: JobId | None = None) -> JobRecord:
        """As `wait`. If the job is a parent of `dependent`, and was purged, it raises `ParentPurged`."""
        deadline = self._deadline(timeout)
        if self._on_wait is not None:
            self._on_wait()
        # Without catching up, a job that this client has just requeued would still look ended.
        left = await self._show_own_writes(known, timeout, timeout)
        poll = partial(self._ended_row, known, timeout, dependent=dependent)
        # A client that has only read so far may lack the right to send commands.
        if not self.reads.own_events(self._partition_of(known)) or self._waits >= _MAX_WATCHING_WAITS:
            async with self._decoding_late_job():
                return await self._readable(await poll(left), deadline)
        self._waits += 1
        try:
            async with self._decoding_late_job():
                with EndWatch(self._dispatcher, known, left, after=_QUICK_POLLS) as watch:
                    if not isinstance(ended := await watch.reply_or(poll, after=0), JobRecord):
                        ended = await poll(watch.seconds_left)
        finally:
            self._waits -= 1
        return await self._readable(ended, deadline)

    async def _show_own_writes(self, job_id: JobId, timeout: float, left: float) -> float:
        """Returns the seconds that are then `left` of the `timeout`. A success needs no other writes."""
        reads, deadline = self.reads.for_call(timeout), self.reads.seconds() + left
        await reads.showing(reads.own_events(self._partition_of(job_id)), job_id, left)
        return left if reads.is_patient or not reads.lags else max(0.0, deadline - reads.seconds())

    async def _ended_row(
        self, job_id: JobId, timeout: float, left: float, dependent: JobId | None = None
    ) -> JobRecord:
        """The end of a job, or of the run that covers it. It waits for what is `left` of the `timeout`."""
        reads = self.reads.for_call(timeout)
        deadline = reads.seconds() + left
        ended = await self._poll_row(job_id, timeout, left, dependent)
        while is_replaced_change(ended):
            if reads.lags:
                await asyncio.sleep(min(_CHANGE_PAUSE, max(deadline - reads.seconds(), 0)))
            model = await reads.showing(Writes.NONE, ended.job_id, timeout)
            run_id = await model.covering_job(ended.job_id)
            if run_id is None:
                break
            left = max(deadline - reads.seconds(), 0)
            ended = await self._poll_row(run_id, timeout, left)
            if is_replaced_change(ended) and left == 0:
                raise WaitTimeout(job_id, timeout, None)
        return ended

    async def _poll_row(
        self, job_id: JobId, timeout: float, left: float, dependent: JobId | None = None
    ) -> JobRecord:
        """Poll Postgres for the end of one job."""
        reads = self.reads.for_call(timeout)
        model, deadline = await reads.showing(Writes.NONE, job_id, timeout), reads.seconds() + left

        async def catch_up(job_id: JobId) -> None:
            await reads.showing(Writes.ALL_DECIDED, job_id, max(deadline - reads.seconds(), CATCH_UP_SECONDS))

        checks_early = reads.is_patient or dependent is not None
        ended = await model.wait_terminal(job_id, timeout=min(left, _SUSPICION) if checks_early else left)
        if ended is None and checks_early:
            left = deadline - reads.seconds()
            await catch_up(job_id)
            if dependent is not None and await model.job(job_id) is None:
                await catch_up(dependent)
                # A parent existed before its dependent. So if current tables lack it, it was purged.
                if await model.depends_on(dependent, job_id):
                    raise ParentPurged(job_id)
            left = left if reads.is_patient else deadline - reads.seconds()
            ended = await model.wait_terminal(job_id, timeout=left)
        # A failed job may just have been requeued or replaced, and the tables may lack the end of another.
        is_doubtful = reads.is_patient if ended is None else ended.state is not JobState.SUCCEEDED
        if is_doubtful and reads.lags:
            await catch_up(job_id)
            ended = await model.wait_terminal(job_id, timeout=deadline - reads.seconds())
        if ended is not None:
            return ended
        raise WaitTimeout(job_id, timeout, await model.job(job_id))

    @asynccontextmanager
    async def _decoding_late_job(self) -> AsyncIterator[None]:
        """Make the record of a `WaitTimeout` readable. A fault of a store does not hide the timeout."""
        try:
            yield
        except WaitTimeout as late:
            if (record := late.record) is not None:
                try:
                    late.record = await self._readable(record, deadline=0)
                except StoreUnavailable as error:
                    late.record = guarded(plain(record), {"payload": error, "signal": error}, raise_error)
            raise

    async def _output(
        self, watch: EndWatch, wire_name: str | None, returns: OutputType, limit: float | None = None
    ) -> Any:
        """`limit` bounds the wait for the job and for Postgres. Downloads have a limit of their own."""
        deadline = math.inf if self.reads.for_call(watch.timeout).is_patient else watch.deadline
        try:
            async with self._decoding_late_job(), asyncio.timeout(limit):
                ended = await self._result_of(watch, wire_name)
        except (ProjectionBehind, TimeoutError) as behind:  # the caller needs the job's id to ask again
            raise WaitTimeout(watch.job_id, watch.timeout, None) from behind
        if wire_name is not None:
            check_job_type(ended.job_id, ended.wire_name, wire_name)
        if ended.state is not JobState.SUCCEEDED:
            raise JobFailed(ended.job_id, ended.state, ended.terminal_cause)
        ended = await self._decrypted(ended, lambda row: row, otherwise=raise_error, deadline=deadline)
        return returns.restore(ended.job_id, bytes(ended.output))

    async def _result_of(self, watch: EndWatch, wire_name: str | None) -> JobResult:
        """How a job has ended: from the sealed reply of the engine, or else from Postgres."""
        job_id, reads = watch.job_id, self.reads.for_call(watch.timeout)

        async def poll(left: float) -> JobRecord:
            left = await self._show_own_writes(job_id, watch.timeout, left)
            return await self._ended_row(job_id, watch.timeout, left)

        ended = await (watch.reply_or(poll, after=_HEAD_START) if self.reads.lags else poll(watch.timeout))
        if isinstance(ended, JobRecord):
            return derive(JobResult, ended)
        if ended.state is None:
            raise JobPurged(job_id)
        self.reads.include(ended.partition, ended.sequence)
        text = (
            unseal(ended.sealed, watch.secret, job_id, ended.state) if ended.sealed and watch.secret else None
        )
        if text and wire_name:
            result = _unsealed(job_id, wire_name, ended.state, text)
            if not is_replaced(result.state, result.terminal_cause):
                return result
            try:  # only the tables say whether a run covers it
                return derive(JobResult, await poll(watch.seconds_left))
            except NoProjection:
                return result
        row = await (await reads.showing(Writes.OWN_DECIDED, job_id, watch.seconds_left)).job(job_id)
        if row is None:
            raise JobPurged(job_id)
        is_final = row.state.is_terminal and not is_replaced_change(row)
        return derive(JobResult, row if is_final else await poll(watch.seconds_left))


def _naming(job_id: JobId, error: TidelogError) -> TidelogError:
    """The error of a call whose job may exist, with the id that the caller needs to ask again."""
    if not isinstance(error, _OF_VALUES):  # an attempt knows these by identity
        error = copy(error)  # other calls may share the original
    vars(error)["job_id"] = job_id
    if job_id not in str(error):
        error.args = (
            f"{str(error).rstrip('.')}. Before you repeat the call, try client.result({job_id!r}).",
        )
    return error


def _unsealed(job_id: JobId, wire_name: str, state: JobState, text: bytes) -> JobResult:
    output, cause = (JsonBytes(text), None) if state is JobState.SUCCEEDED else (NULL, str(loads(text)))
    return JobResult(
        job_id=job_id,
        queue=queue_of(job_id),
        wire_name=wire_name,
        state=state,
        output=output,
        terminal_cause=cause,
    )


def _output_type(hint: Any) -> OutputType:
    from tidelog.values.typed.outputs import OutputType  # pydantic takes long to import

    return OutputType(hint)
