"""`Client`: sends commands to engines through the log, and reads jobs from Postgres (contract section 8)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, TypeAlias, TypeVar, Unpack, cast, get_args

from tidelog.client.batch import Batch
from tidelog.client.checking import (
    check_command,
    check_data_key,
    check_job_id,
    check_queue,
    check_schedule_id,
)
from tidelog.client.dispatcher import Dispatcher
from tidelog.client.encrypting import encrypted_jobs, encrypted_schedule, encrypted_signal
from tidelog.client.errors import (
    DEFAULT_TIMEOUT,
    WITHOUT_EFFECT,
    Duplicate,
    InvalidCommand,
    NoProjection,
    PayloadTooLarge,
    ScheduleNotFound,
    WaitTimeout,
    unexpected_reply,
)
from tidelog.client.exchange import Exchange
from tidelog.client.job_query import JobFilters, JobList, read_filters
from tidelog.client.job_request import JobRequest
from tidelog.client.many import (
    OnDuplicate,
    check_on_duplicate,
    generations,
    submit_many,
    submit_one,
    without_blocking,
)
from tidelog.client.newjob import JobOptions, NewJob, due_instant, new_job, request_of
from tidelog.client.reading import LazyProjection, ProjectionOpener, Reads
from tidelog.client.rerun import copy_of, enqueue_copy
from tidelog.client.schedule import Schedule
from tidelog.client.waiting import wait_in_thread
from tidelog.client.workflow import Repair, Workflow
from tidelog.encryption import Encryption, KeyStore
from tidelog.encryption.cipher import Cipher, erase, store_of
from tidelog.encryption.envelope import Place
from tidelog.log.port import Log
from tidelog.log.topics import Topics
from tidelog.why import Timeline, Why, ask_timeline, ask_why
from tidelog_events.bounds import MAX_STEP_BYTES
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import (
    Cancel,
    CloseBatch,
    Command,
    Enqueue,
    PauseJob,
    PauseQueue,
    PauseSchedule,
    Purge,
    RecordStep,
    RemoveSchedule,
    Requeue,
    Reschedule,
    ResumeJob,
    ResumeQueue,
    ResumeSchedule,
    Revive,
    SendSignal,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
    SignalJob,
    Skip,
    TriggerSchedule,
)
from tidelog_events.identity import (
    DEFAULT_QUEUE,
    NO_SEQUENCE,
    ClientId,
    JobId,
    Partition,
    ScheduleId,
    queue_of,
)
from tidelog_events.identity import Sequence as EventSequence
from tidelog_events.instants import format_instant
from tidelog_events.jsontext import JsonBytes, loads
from tidelog_events.record import JobRecord
from tidelog_events.replies import Reply, Result, SignalReply, StepReply, TriggerReply
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.spellings import in_seconds
from tidelog_events.states import LIVE_STATES, REQUEUEABLE_STATES, JobState
from tidelog_events.steps import JobStep
from tidelog_events.wire import plain
from tidelog_events.workflow_record import JOIN_WIRE_NAME, WorkflowJob, WorkflowRecord
from tidelog_projections.read.jobs import JobFilter

RowT = TypeVar("RowT", JobRecord, ScheduleView)
Explain: TypeAlias = Callable[[JobId], Awaitable[Why]]
AskTimeline: TypeAlias = Callable[[JobId], Awaitable[Timeline | None]]
CancelResult: TypeAlias = Literal[Result.CANCELLED_IMMEDIATELY, Result.CANCELLATION_REQUESTED]
SignalResult: TypeAlias = Literal[Result.OK, Result.DUPLICATE, Result.NOT_WAITING]


class Client:
    """Enqueues and controls jobs, and reads them back. `App.client()` opens one.

    A client belongs to the event loop that opened it. Any number of tasks can share it. Timeouts are
    seconds or timedeltas. Cancelling a call leaves nothing behind in the client, but engines may still
    process the command.

    Each method that sends a command may raise these errors, besides those in its own description:
        LogUnavailable: the log cannot be reached. Nothing was sent.
        ReplyTimeout: no engine replied in time, but one may still process the command. Enqueues, schedule
            triggers, `signal_job` and the closing of batches are sent a second time before this error, which
            is safe. Other commands are sent once.
        ClientClosed: the client was closed before or during the call.

    With encryption, calls that write or read the values of jobs may also raise `KeyStoreUnavailable`.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        reads: Reads,
        *,
        key_store: KeyStore | None = None,
        explain: Explain | None = None,
        timeline: AskTimeline,
        wait_in_thread: Callable[[Awaitable[Any], float], Any],
    ) -> None:
        self._dispatcher = dispatcher
        self._reads = reads
        self._key_store = key_store
        self._explain = explain
        self._timeline = timeline
        self.cipher = dispatcher.cipher
        """The keys of the application. None without encryption."""
        self.wait_in_thread = wait_in_thread
        """Waits for a call of this client with that timeout, in a thread without an event loop."""

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        log: Log,
        topics: Topics,
        *,
        projection: ProjectionOpener | None = None,
        encryption: Encryption | None = None,
    ) -> AsyncIterator[Client]:
        """Open a client on a log that is already open.

        Args:
            log: the log. The caller closes it.
            topics: the topic names of the installation.
            projection: connects to Postgres. Called by the first call that reads.
            encryption: that of the application.

        Raises:
            UnknownTopic: the topics do not exist; `tidelog init` creates them.
            LogUnavailable: the log does not respond.
        """
        partitions = await log.partitions(topics.commands)
        exchange = Exchange(lambda: nullcontext(log), topics)
        async with cls.using(exchange, partitions, projection=projection, encryption=encryption) as client:
            await exchange.log()
            yield client

    @classmethod
    @asynccontextmanager
    async def using(
        cls,
        exchange: Exchange,
        partitions: int,
        *,
        projection: ProjectionOpener | None = None,
        encryption: Encryption | None = None,
    ) -> AsyncIterator[Client]:
        """Open a client that connects to the log when it is first used.

        Args:
            exchange: its connection to the log. The client closes it.
            partitions: the number of partitions of the commands topic.
            projection, encryption: as for `open`.
        """
        postgres = LazyProjection(projection, exchange.written)
        key_store = store_of(encryption, postgres.open)
        cipher = None if encryption is None else Cipher(encryption, key_store)

        async def explain(job_id: JobId) -> Why:
            return await ask_why(await exchange.log(), exchange.topics, await postgres.open(), job_id)

        async def timeline(job_id: JobId) -> Timeline | None:
            return await ask_timeline(await exchange.log(), exchange.topics, await postgres.open(), job_id)

        async with AsyncExitStack() as stack:
            stack.push_async_callback(exchange.close)
            stack.push_async_callback(postgres.close)
            yield cls(
                Dispatcher(exchange, exchange.topics.commands, partitions, cipher),
                Reads(postgres),
                key_store=key_store,
                explain=explain,
                timeline=timeline,
                wait_in_thread=partial(wait_in_thread, asyncio.get_running_loop()),
            )

    @property
    def client_id(self) -> ClientId:
        """Identifies this client in the log (`reply_to`)."""
        return self._dispatcher.channel.client_id

    @property
    def pending(self) -> int:
        """How many commands wait for a reply."""
        return self._dispatcher.channel.pending

    @property
    def is_closed(self) -> bool:
        """Whether it was closed, or can no longer read replies. Then open a new one."""
        return self._dispatcher.channel.is_closed

    # Enqueueing

    async def enqueue(
        self,
        job: JobRequest | NewJob | str,
        payload: object = None,
        *,
        on_duplicate: OnDuplicate = "return",
        timeout: float | timedelta = DEFAULT_TIMEOUT,
        **options: Unpack[JobOptions],
    ) -> str:
        """Enqueue a job. Returns its id once an engine has accepted it.

        Args:
            job: what `handler.job(...)` returned, a `NewJob`, or a wire name if the handler lives elsewhere.
            payload: any JSON value. Only with a wire name.
            on_duplicate: if a job with this id exists, `"return"` its id or `"raise"` `Duplicate`. The
                existing job may have ended, and may have another payload. If it has failed, a warning is
                logged.
            timeout: seconds to wait for the reply.
            options: those of `NewJob`: queue, key, delay, due, parents, mode, tags, retry, trace_context,
                workflow_id, priority, signal, concurrency_key, unique_key, on_conflict, batch, member_of,
                order_key, expires_in, deadline, data_key, actor, command_id.

        Raises:
            InvalidCommand, PayloadTooLarge, WireNameTooLong, TooManyParents: the job was rejected, in most
                cases before it was sent.
            Duplicate: the job exists, and `on_duplicate` is `"raise"`.
            UnknownParent: a parent does not exist.
            Conflict: another job has the `unique_key`.
            BatchNotOpen: the batch in `member_of` was closed or cancelled, or does not exist.
            ReplyTimeout: no engine replied. It is safe to repeat the call with its `command_id` and key.
            ValueError: the options contradict each other, or a time has no time zone.
        """
        timeout = in_seconds(timeout)
        check_on_duplicate(on_duplicate)
        new = new_job(job, payload, options)
        return await submit_one(self._dispatcher.enqueue, new, timeout, on_duplicate)

    async def send(
        self,
        job: JobRequest | NewJob | str,
        payload: object = None,
        *,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
        **options: Unpack[JobOptions],
    ) -> str:
        """Send a job. Returns its id once the log has it, without waiting for an engine.

        Takes the arguments of `enqueue`. If an engine rejects the job, for example because a parent does
        not exist, the caller is not notified.

        Raises:
            SendUnconfirmed: the log did not confirm in time. It is safe to repeat the call with its
                `command_id` and key.
        """
        timeout = in_seconds(timeout)
        return await submit_one(self._dispatcher.send, new_job(job, payload, options), timeout)

    async def send_many(
        self, jobs: Iterable[JobRequest | NewJob], *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[str]:
        """Send many jobs. Returns their ids in input order, once the log has all of them.

        This is the fastest way to enqueue, for example for an import. As with `send`, the caller is not
        notified if an engine rejects a job.

        Args:
            jobs: as for `enqueue_many`. A job whose parent is on another queue may be rejected.
            timeout: seconds without any progress after which the call ends.

        Raises:
            BatchIncomplete: the log did not confirm some jobs; it has the result of each. It is safe to
                repeat the call with the same `NewJob`s.
        """
        timeout = in_seconds(timeout)
        given = [job if isinstance(job, NewJob) else NewJob(job) async for job in without_blocking(jobs)]
        return await submit_many(self._dispatcher.send, given, timeout, together=True)

    async def enqueue_many(
        self,
        jobs: Iterable[JobRequest | NewJob],
        *,
        atomic: bool = False,
        on_duplicate: OnDuplicate = "return",
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> list[str]:
        """Enqueue many jobs, and return their ids in input order.

        Jobs can have other jobs of the batch as parents, on any queue. Each generation of parents takes one
        round trip. Of several jobs with the same id only the first is enqueued.

        Args:
            jobs: what `handler.job(...)` returned, or `NewJob`s for jobs with options.
            atomic: write all jobs to the log in one transaction. At most 10,000 jobs and 16 MiB. It takes
                one round trip. Engines still accept or reject each job separately.
            on_duplicate: as for `enqueue`. With `"raise"`, `BatchIncomplete` has a `Duplicate` for each job
                that exists, and the others are enqueued.
            timeout: seconds without any reply after which the call ends.

        Raises:
            BatchIncomplete: some jobs were rejected or had no reply; it has the result of each. It is safe to
                repeat the call with the same `NewJob`s.
            BatchTooLarge: over the limits of `atomic`. Nothing was sent.
            BatchUnconfirmed: with `atomic`, the log did not confirm. It has all of the jobs or none.
            InvalidCommand, PayloadTooLarge, WireNameTooLong, TooManyParents: a job is malformed. Nothing was
                sent.
            UnknownParent: the jobs have a circular dependency. Nothing was sent.
            ValueError: two jobs have the same `command_id`. Nothing was sent.
        """
        timeout = in_seconds(timeout)
        check_on_duplicate(on_duplicate)
        given = [job if isinstance(job, NewJob) else NewJob(job) async for job in without_blocking(jobs)]
        encrypted = await encrypted_jobs(self.cipher, given, timeout)  # all, before the first one is sent
        enqueue = partial(self._dispatcher.enqueue, atomic=atomic)
        return await submit_many(enqueue, encrypted, timeout, on_duplicate, together=atomic)

    # Batches

    def batch(
        self,
        job: JobRequest | str,
        payload: object = None,
        *,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
        **options: Unpack[JobOptions],
    ) -> Batch:
        """Enqueue a job that runs after any number of other jobs, its members.

        The members belong to the queue of this job. They may start at once.

            async with client.batch(report.job(day="2026-12-17")) as batch:
                await batch.enqueue_many(resize.job(image=image) for image in images)

        Args:
            job: as for `enqueue`.
            payload: as for `enqueue`.
            timeout: seconds to wait for each reply.
            options: those of `enqueue`, without `parents` and `signal`. With the default `mode`, the job is
                cancelled if a member does not succeed. With a `key`, the block can be repeated.
        """
        timeout = in_seconds(timeout)
        new = new_job(job, payload, {**options, "batch": True})
        return Batch(self._dispatcher, new.job_id, new, timeout)

    def continue_batch(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> Batch:
        """Add members to an open batch, and close it at the end of the block, as `batch` does."""
        timeout = in_seconds(timeout)
        return Batch(self._dispatcher, check_job_id(job_id), None, timeout)

    async def members(
        self, batch_id: str, *, sequence: int | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> AsyncIterator[JobRecord]:
        """Read the members of a batch from Postgres, in the order of their enqueues. Reads 500 at a time.

        Args:
            batch_id: the batch. There are no members if it does not exist.
            sequence: an event of the batch, such as its `lease`, that Postgres must have first.
            timeout: seconds to wait for this event.

        Raises:
            ProjectionBehind: as for `get`.
        """
        timeout = in_seconds(timeout)
        known = check_job_id(batch_id)
        needed = NO_SEQUENCE if sequence is None else EventSequence(sequence)
        after = NO_SEQUENCE
        while True:
            model = await self._reads.current(self._partition_of(known), timeout, needed)
            batch = await model.job(known)
            if batch is None or not (page := await model.members(batch, after=after)):
                return
            for member in page:
                yield await self._readable(member)
            after = page[-1].enqueue_sequence

    async def close_batch(
        self,
        job_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Accept no more members in a batch. It runs when all have ended. Takes the arguments of `cancel`.

        Raises:
            NotOpen: the job is not an open batch.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            CloseBatch, job_id, timeout, Result.CLOSED, actor=actor, command_id=command_id
        )

    # Controlling jobs and queues

    async def cancel(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> CancelResult:
        """Cancel a job. A running job is asked to stop.

        Args:
            job_id: the job.
            if_version: the `version` of the job's record. If the job has changed since, the command has no
                effect.
            actor: who cancels it. Stored as the job's terminal cause.
            command_id: identifies this call. Random by default.
            timeout: seconds to wait for the reply.

        Returns:
            `CancelledImmediately`, or `CancellationRequested` if the job is running.

        Raises:
            NotCancellable: the job has already ended or does not exist.
            JobChanged: the job has another version than `if_version`.
        """
        timeout = in_seconds(timeout)
        reply = await self._dispatcher.control(
            Cancel,
            job_id,
            timeout,
            *get_args(CancelResult),
            actor=actor,
            command_id=command_id,
            if_version=if_version,
        )
        return cast("CancelResult", reply.result)

    async def requeue(
        self,
        job_id: str,
        *,
        from_step: str | None = None,
        fresh: bool = False,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Run a dead-lettered or quarantined job again, now. Takes the arguments of `cancel`.

        It keeps its steps and its cursor. `from_step` drops that step, those that were recorded after it, and
        the cursor. `fresh` drops all.

        Raises:
            NotRequeueable: the job is in another state, does not exist, or has no such step.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            Requeue,
            job_id,
            timeout,
            Result.REQUEUED,
            from_step=from_step,
            fresh=fresh,
            actor=actor,
            command_id=command_id,
            if_version=if_version,
        )

    async def rerun(
        self,
        job_id: str,
        *,
        generation: int | None = None,
        dry_run: bool = False,
        on_duplicate: OnDuplicate = "return",
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> str:
        """Enqueue a copy of a job that has ended, for example because a bug made it succeed. Returns its id.

        The copy has the job's payload and options, and no parents. It is safe to repeat the call.

        Args:
            job_id: the job.
            generation: each original job gets one copy with this number. By default 1, or, if the job is a
                copy itself, the next number.
            dry_run: only check the job, and return the id that its copy would have.
            on_duplicate: if that copy exists, `"return"` its id or `"raise"` `Duplicate`.
            actor: who does it.
            timeout: seconds to wait for Postgres, and then for the reply.

        Raises:
            InvalidCommand: the job does not exist, has not ended, is a batch, has waited for a signal, or was
                cancelled because a parent failed.
            Conflict: another job has its `unique_key`.
            ProjectionBehind: as for `get`.
        """
        timeout = in_seconds(timeout)
        check_on_duplicate(on_duplicate)
        known = check_job_id(job_id)
        model = await self._reads.current(self._partition_of(known), timeout)
        copy = copy_of(known, await model.job(known), actor=actor, generation=generation)
        is_new = await enqueue_copy(self._dispatcher, model, copy, dry_run=dry_run, timeout=timeout)
        if not is_new and on_duplicate == "raise":
            raise Duplicate(str(copy.job_id))
        return str(copy.job_id)

    async def revive(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Make a job wait again that was cancelled because a parent, or a member of its batch, failed.

        First requeue the parents that failed, and revive those that were cancelled. Members of a batch can
        also follow later. Takes the arguments of `cancel`.

        Raises:
            NotRevivable: the job was cancelled for another reason, its parents would cancel it again, its
                `unique_key` is taken, or the job, a parent or a failed member does not exist.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            Revive, job_id, timeout, Result.REVIVED, actor=actor, command_id=command_id, if_version=if_version
        )

    async def pause_job(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Do not start a job until it is resumed. Takes the arguments of `cancel`.

        Raises:
            NotPausable: the job is running, has ended or does not exist.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            PauseJob,
            job_id,
            timeout,
            Result.PAUSED,
            actor=actor,
            command_id=command_id,
            if_version=if_version,
        )

    async def resume_job(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """End the pause of a job. Takes the arguments of `cancel`.

        Raises:
            NotPaused: the job is not paused or does not exist.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            ResumeJob,
            job_id,
            timeout,
            Result.RESUMED,
            actor=actor,
            command_id=command_id,
            if_version=if_version,
        )

    async def reschedule(
        self,
        job_id: str,
        *,
        delay: float | timedelta | None = None,
        due: datetime | None = None,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Change when a job is due. Takes `delay` and `due` as `enqueue` does, and the arguments of `cancel`.

        Raises:
            NotReschedulable: the job is running, has ended or does not exist, or the time is not before its
                deadline.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        due_time = due_instant(delay, due)
        await self._dispatcher.control(
            Reschedule,
            job_id,
            timeout,
            Result.RESCHEDULED,
            actor=actor,
            command_id=command_id,
            due_time=None if due_time is None else format_instant(due_time),
            if_version=if_version,
        )

    async def skip(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Let the later jobs with the same `order_key` run, although this one has failed for good.

        The job keeps its state. If it is requeued later, it goes to the end. Takes the arguments of `cancel`.

        Raises:
            NotSkippable: the job does not stop its order key, or does not exist.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            Skip, job_id, timeout, Result.SKIPPED, actor=actor, command_id=command_id, if_version=if_version
        )

    async def purge(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Delete a job that has ended, before its retention time is over. Takes the arguments of `cancel`.

        If a job that has not ended depends on it, it is deleted when that one has ended. The log keeps its
        events, with payload, output and errors, until its own retention ends (`tidelog retention`). To make
        them unreadable, use `erase`.

        Raises:
            NotPurgeable: the job has not ended or does not exist.
            JobChanged: as for `cancel`.
        """
        timeout = in_seconds(timeout)
        await self._dispatcher.control(
            Purge, job_id, timeout, Result.PURGED, actor=actor, command_id=command_id, if_version=if_version
        )

    async def erase(self, data_key: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> bool:
        """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone.

        Its jobs that still wait are quarantined when they are due. Other processes may use the key for as
        long as `Encryption(cache=...)` says. A later job with this `data_key` gets a new key.

        Returns:
            Whether there was such a key.

        Raises:
            KeyStoreUnavailable: the key may still exist. Repeat the call.
        """
        if self._key_store is None:
            raise NoProjection("This client was opened without a store of data keys.")
        return await erase(self._key_store, check_data_key(data_key), in_seconds(timeout))

    async def signal(
        self,
        key: str,
        payload: object = None,
        *,
        queue: str = DEFAULT_QUEUE,
        data_key: str | None = None,
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> int:
        """Send a signal to all jobs of a queue that wait for it. Returns how many it has reached.

        It is not stored: a job that is enqueued later does not get it.

        Args:
            key: as in the `Signal` of the jobs, or the id of a job.
            payload: any JSON value of up to 8,192 bytes. Handlers read it as `ctx.signal`.
            queue: the queue of the jobs.
            data_key: encrypts the payload, as in `NewJob`. It does not inherit that of the jobs.
            actor: who sends it.
            timeout: seconds to wait for each reply. 1,000 jobs are reached at a time.

        Raises:
            InvalidCommand: an argument is malformed, or the payload is too large.
        """
        timeout = in_seconds(timeout)
        text, place = request_of("signal", payload).payload, Place("signal", check_queue(queue))
        value = loads(await encrypted_signal(self.cipher, text, place, data_key, timeout))
        command = check_command(SendSignal, actor=actor, queue=queue, key=key, payload=value)
        count = 0
        while True:
            reply = await self._dispatcher.execute(command, f"signal {key}", timeout)
            if not isinstance(reply, SignalReply) or reply.result is not Result.OK:
                message = getattr(reply, "message", None)
                raise InvalidCommand("payload", message) if message else unexpected_reply(reply, "signal")
            count += reply.count or 0
            if not reply.more:
                return count

    async def signal_job(
        self,
        job_id: str,
        name: str,
        payload: object = None,
        *,
        data_key: str | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> SignalResult:
        """Send a signal to the `ctx.wait_for` of one job. It is stored, so it may come before the wait.

        Args:
            job_id: the job.
            name: as in `ctx.wait_for`.
            payload: a JSON value, a model or a dataclass, of up to 64 KiB.
            data_key: encrypts the payload, as in `NewJob`. It does not inherit that of the job.
            actor: who sends it.
            command_id: a repeated call with the same one returns `Ok` again. Random by default.
            timeout: seconds to wait for the reply.

        Returns:
            `Ok`; `Duplicate` if the name has a value or has timed out; `NotWaiting` if the job has ended or
            does not exist.

        Raises:
            InvalidCommand: an argument is malformed.
            PayloadTooLarge: the payload is too large, or the job has no room for another step.
        """
        from tidelog.client.values import UnfitValue, value_type  # pydantic takes long to import

        timeout = in_seconds(timeout)
        command = check_command(SignalJob, job_id=job_id, name=name, actor=actor, command_id=command_id)
        try:
            text = value_type(Any).encode(payload)
        except UnfitValue as error:
            raise InvalidCommand("payload", f"payload {error}") from None
        place = Place(f"signal:{name}", queue_of(command.job_id))
        command.payload = JsonBytes(await encrypted_signal(self.cipher, text, place, data_key, timeout))
        what, size = f"signal {name!r} to {job_id}", len(command.payload)
        if size > MAX_STEP_BYTES:
            raise PayloadTooLarge(
                job_id, size, message=f"The {what} has {size} bytes; the limit is {MAX_STEP_BYTES}."
            )
        reply = await self._dispatcher.execute(command, what, timeout, repeat=True)
        if isinstance(reply, StepReply) and reply.result is Result.PAYLOAD_TOO_LARGE:
            raise PayloadTooLarge(job_id, size, message=f"The {what} was not stored: {reply.message}.")
        if reply.result not in get_args(SignalResult):
            raise unexpected_reply(reply, what)
        return cast("SignalResult", reply.result)

    async def pause_queue(
        self,
        queue: str,
        *,
        duration: float | timedelta | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Stop starting jobs from a queue. Running jobs continue. Takes the arguments of `cancel`.

        With a `duration`, the pause ends by itself after so many seconds, unless the queue is paused for
        longer or without an end.
        """
        timeout = in_seconds(timeout)
        command = check_command(
            PauseQueue, actor=actor, command_id=command_id, queue=queue, duration_seconds=in_seconds(duration)
        )
        await self._dispatcher.expect(command, f"pause of {queue}", timeout, Result.OK)

    async def resume_queue(
        self,
        queue: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Start jobs from a paused queue again. Takes the arguments of `cancel`."""
        timeout = in_seconds(timeout)
        command = check_command(ResumeQueue, actor=actor, command_id=command_id, queue=queue)
        await self._dispatcher.expect(command, f"resume of {queue}", timeout, Result.OK)

    async def set_concurrency_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue run at once, over all workers. None removes the limit."""
        timeout = in_seconds(timeout)
        command = check_command(
            SetConcurrencyLimit, actor=actor, command_id=command_id, queue=queue, limit=limit
        )
        await self._dispatcher.expect(command, f"limit of {queue}", timeout, Result.OK)

    async def set_key_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs with the same `concurrency_key` run at once. None removes the limit."""
        timeout = in_seconds(timeout)
        command = check_command(SetKeyLimit, actor=actor, command_id=command_id, queue=queue, limit=limit)
        await self._dispatcher.expect(command, f"key limit of {queue}", timeout, Result.OK)

    async def set_rate_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        per: float | timedelta = 1.0,
        burst: int | None = None,
        per_key: bool = False,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue start within `per` seconds. None removes the limit.

        `burst` is how many may start at once after a pause; by default the same as `limit`.
        With `per_key`, this sets or removes a second limit, for the jobs of each `concurrency_key`.
        """
        per = in_seconds(per)
        timeout = in_seconds(timeout)
        command = check_command(
            SetKeyRateLimit if per_key else SetRateLimit,
            actor=actor,
            command_id=command_id,
            queue=queue,
            limit=limit,
            window_seconds=per,
            burst=burst,
        )
        await self._dispatcher.expect(command, f"rate limit of {queue}", timeout, Result.OK)

    async def set_fairness(
        self,
        queue: str,
        fair: bool,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Let the concurrency keys of a queue take turns: a free slot goes to the key that runs fewest jobs.

        With False, jobs start in the order of their due times and priorities again.
        """
        timeout = in_seconds(timeout)
        command = check_command(SetFairness, actor=actor, command_id=command_id, queue=queue, fair=fair)
        await self._dispatcher.expect(command, f"fairness of {queue}", timeout, Result.OK)

    async def execute(self, command: Command, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> Reply:
        """Send any command, and return the reply of the engine, also if that rejects it.

        For programs that pass on the commands of others. An `Enqueue` must have a `job_id`.
        """
        timeout = in_seconds(timeout)
        is_safe = isinstance(command, Enqueue | TriggerSchedule | RecordStep | SignalJob)
        return await self._dispatcher.execute(command, f"the command {command.TYPE}", timeout, repeat=is_safe)

    async def execute_enqueues(
        self, commands: list[Enqueue], *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[Reply]:
        """Send several enqueues, all or none, and return the replies in the same order.

        As `execute`, with the bounds of `enqueue_many(atomic=True)`. Each must also have a `command_id`.

        Raises:
            BatchTooLarge: nothing was sent.
            OutcomeUnknown: the log has all of them or none. It is safe to repeat the call.
        """
        timeout = in_seconds(timeout)
        return await self._dispatcher.execute_all("enqueue", commands, timeout, atomic=True)

    # Schedules

    async def put_schedule(
        self,
        schedule: Schedule,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Create a schedule, or replace the one with the same id.

        Nothing changes if the schedule exists with the same definition. Ticks that the old definition missed
        are handled by its `catch_up` first. Takes the options of `cancel`.
        """
        timeout = in_seconds(timeout)
        command = schedule.command(actor=actor, command_id=command_id)
        command = encrypted_schedule(self.cipher, command, has_secrets=schedule.has_secrets)
        await self._dispatcher.expect(command, f"put of schedule {schedule.schedule_id}", timeout, Result.OK)

    async def remove_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Remove a schedule. The jobs that it has enqueued stay. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        timeout = in_seconds(timeout)
        command = check_command(RemoveSchedule, actor=actor, command_id=command_id, schedule_id=schedule_id)
        await self._dispatcher.expect(command, f"removal of schedule {schedule_id}", timeout, Result.OK)

    async def pause_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Skip the ticks of a schedule until it is resumed. Takes the options of `cancel`.

        It can still be triggered, and stays paused when it is put again.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        timeout = in_seconds(timeout)
        command = check_command(PauseSchedule, actor=actor, command_id=command_id, schedule_id=schedule_id)
        await self._dispatcher.expect(command, f"pause of schedule {schedule_id}", timeout, Result.OK)

    async def resume_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """End the pause of a schedule. Skipped ticks are not made up for. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        timeout = in_seconds(timeout)
        command = check_command(ResumeSchedule, actor=actor, command_id=command_id, schedule_id=schedule_id)
        await self._dispatcher.expect(command, f"resume of schedule {schedule_id}", timeout, Result.OK)

    async def trigger_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> str:
        """Enqueue a job of a schedule now, in addition to its ticks, and return the job's id.

        Repeating the call with the same `command_id` returns the same job. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        timeout = in_seconds(timeout)
        command = check_command(TriggerSchedule, actor=actor, command_id=command_id, schedule_id=schedule_id)
        what = f"trigger of schedule {schedule_id}"
        reply = await self._dispatcher.execute(command, what, timeout, repeat=True)
        if reply.result is Result.SCHEDULE_NOT_FOUND:
            raise ScheduleNotFound(schedule_id)
        if isinstance(reply, TriggerReply) and reply.job_id is not None:
            return reply.job_id
        raise unexpected_reply(reply, what)

    # Reading

    async def get(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> JobRecord | None:
        """Read a job from Postgres. None if it does not exist.

        The result includes the effects of this client's earlier commands that got a reply. `send` and
        `send_many` get none, so their jobs may still be missing; `wait` waits for them.

        Raises:
            ProjectionBehind: Postgres did not show these effects within `timeout` seconds.
        """
        timeout = in_seconds(timeout)
        known = check_job_id(job_id)
        record = await (await self._reads.current(self._partition_of(known), timeout)).job(known)
        return None if record is None else await self._readable(record)

    async def steps(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> list[JobStep]:
        """Read the steps, sleeps and signals of a job, as `get` reads a job, in the order of recording."""
        timeout = in_seconds(timeout)
        known = check_job_id(job_id)
        model = await self._reads.current(self._partition_of(known), timeout)
        found = await model.steps(known)
        if self.cipher is not None and (job := await model.job(known)) is not None:
            found = [await self.cipher.readable(step, job) for step in found]
        return [JobStep(step.name, step.kind, loads(step.value), step.attempt, step.at) for step in found]

    async def wait(self, job_id: str, timeout: float | timedelta = DEFAULT_TIMEOUT) -> JobRecord:
        """Wait until a job has ended, successfully or not: check its `state`.

        Raises:
            WaitTimeout: the job did not end within `timeout` seconds, or is not in Postgres.
            ProjectionBehind: as for `get`.
        """
        timeout = in_seconds(timeout)
        known = check_job_id(job_id)
        # Without catching up, a job that this client has just requeued would still look ended.
        left = await self._reads.catch_up(self._partition_of(known), timeout)
        model = await self._reads.model()
        if (ended := await model.wait_terminal(known, timeout=left)) is not None:
            return await self._readable(ended)
        record = await model.job(known)
        raise WaitTimeout(known, timeout, None if record is None else await self._readable(record))

    async def why(self, job_id: str) -> Why:
        """Explain why a job is not running. The most important reason comes first.

        Reads Postgres and the log, which takes a few seconds at most.

        Raises:
            LogUnavailable, ProjectionUnavailable: one of them does not respond.
            NoProjection: the client was opened without Postgres.
        """
        known = check_job_id(job_id)
        if self._explain is None:
            raise NoProjection("`why` needs a log and Postgres, and this client was opened without them.")
        return await self._explain(known)

    async def timeline(self, job_id: str) -> Timeline | None:
        """Explain why a job was late: where its time went, until its end or now. None if it does not exist.

        Reads Postgres, and the log for at most 10 seconds.

        Raises:
            LogUnavailable, ProjectionUnavailable, NoProjection: as for `why`.
        """
        return await self._timeline(check_job_id(job_id))

    def jobs(self, wanted: JobFilter | None = None, /, **filters: Unpack[JobFilters]) -> JobList:
        """The jobs that match all of these filters: to list them, or to apply an action to all of them.

        Args:
            wanted: all filters as one object, for programs that build it themselves.
            states: jobs in one of these states.
            queue, wire_name, workflow_id, schedule_id: jobs with this value.
            tags: jobs with one of these tags.
            member_of: the members of this batch.
            worker_id: jobs that this worker runs.
            failure_group: jobs that failed for the same reason as the one with this `failure_group`.
            retrying: jobs whose last attempt failed and that get another one.
            since, until: from when, and before when, jobs are due, were started or ended, by their state.
            order: `"latest"` of these times first, or `"earliest"`.

        Raises:
            InvalidCommand: the name of the queue or a tag is malformed.
            ValueError: a state does not exist, or a time has no time zone.
        """
        return JobList(wanted or read_filters(**filters), self._dispatcher, self._reads)

    async def schedule(
        self, schedule_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> ScheduleView | None:
        """Read a schedule from Postgres, as `get` reads a job."""
        timeout = in_seconds(timeout)
        known = check_schedule_id(schedule_id)
        view = await (await self._reads.current(self._partition_of(known), timeout)).schedule(known)
        return None if view is None else await self._readable(view)

    async def schedules(
        self, queue: str | None = None, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[ScheduleView]:
        """Read the schedules of one queue or of all, ordered by id, as `get` reads a job."""
        timeout = in_seconds(timeout)
        known = None if queue is None else check_queue(queue)
        model = await self._reads.current(
            None if known is None else self._dispatcher.partition(known), timeout
        )
        return [await self._readable(view) for view in await model.schedules(known)]

    # Workflows

    async def start_workflow(
        self, workflow: Workflow, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> str:
        """Enqueue all steps of a workflow, or none. Returns its id.

        If a workflow with the same name and `key` was started before, its steps stay as they are.

        Raises:
            BatchTooLarge: more than 10,000 steps or 16 MiB. Nothing was sent.
            BatchIncomplete, BatchUnconfirmed: as for `enqueue_many`. It is safe to repeat the call.
        """
        timeout = in_seconds(timeout)
        enqueue = partial(self._dispatcher.enqueue, atomic=True, closing=workflow.batches)
        await submit_many(enqueue, workflow.jobs, timeout, together=True)
        return workflow.id

    async def workflow(
        self, workflow_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> WorkflowRecord | None:
        """Read a workflow from Postgres, as `get` reads a job. None if it has no jobs, or all were purged."""
        timeout = in_seconds(timeout)
        return await (await self._reads.current(None, timeout)).workflow(workflow_id)

    async def cancel_workflow(
        self, workflow_id: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[str]:
        """Cancel all jobs of a workflow that have not ended, and ask running ones to stop. Returns their ids.

        Raises:
            ReplyTimeout: it is safe to repeat the call.
        """
        timeout = in_seconds(timeout)
        cancelled: list[str] = []
        while True:  # a job that succeeds in the meantime may start others
            live = await (await self._reads.current(None, timeout)).workflow_jobs(workflow_id, LIVE_STATES)
            jobs = [job for job in reversed(live) if not job.cancel_requested]
            if not jobs:
                return cancelled
            # Children first, because the end of a parent may let them run.
            cancelled += await self._control_steps(Cancel, jobs, actor, timeout)

    async def repair_workflow(
        self, workflow_id: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> Repair:
        """Continue a workflow where it broke, after the cause was fixed.

        Requeues the jobs that are DeadLettered or Quarantined, and revives those that were cancelled because
        of them. Jobs that have succeeded do not run again. If the call is interrupted, repeat it.

        Raises:
            ReplyTimeout: it is safe to repeat the call.
        """
        timeout = in_seconds(timeout)
        model = await self._reads.current(None, timeout)
        ended = await model.workflow_jobs(workflow_id, REQUEUEABLE_STATES | {JobState.CANCELLED})
        cancelled = [
            (job, CancelCause.parse(job.terminal_cause).kind)
            for job in ended
            if job.state is JobState.CANCELLED
        ]
        # Batches come first, so that their members can add follow-ups to them.
        batches = [job for job, kind in cancelled if kind is CancelKind.MEMBER_FAILURE]
        revived = await self._control_steps(Revive, batches, actor, timeout)
        failed = [job for job in ended if job.state in REQUEUEABLE_STATES]
        requeued = await self._control_steps(Requeue, failed, actor, timeout)
        children: dict[str, WorkflowJob] = {
            job.job_id: job for job, kind in cancelled if kind is CancelKind.PARENT_FAILURE
        }
        for generation in generations(children):
            revived += await self._control_steps(Revive, generation, actor, timeout)
        return Repair(requeued, revived)

    async def _control_steps(
        self,
        cls: type[Cancel | Requeue | Revive],
        jobs: Iterable[WorkflowJob],
        actor: str | None,
        timeout: float,
    ) -> list[str]:
        """Send a command about each job. Returns the ids of the steps on which it had an effect."""
        steps = list(jobs)
        replies = await self._dispatcher.control_all(cls, steps, actor, timeout)
        return [
            job.job_id
            for job, reply in zip(steps, replies, strict=True)
            if reply.result not in WITHOUT_EFFECT and job.wire_name != JOIN_WIRE_NAME
        ]

    async def _readable(self, row: RowT) -> RowT:
        """A row as the application gets it: decrypted, as far as it has the keys."""
        return plain(row if self.cipher is None else await self.cipher.readable(row))

    def _partition_of(self, job_or_schedule_id: JobId | ScheduleId) -> Partition:
        return self._dispatcher.partition(queue_of(job_or_schedule_id))
