"""Generated from `Client`. After a change of its methods, run `make schemas`."""

# mypy: disable-error-code="no-any-return"
from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from types import TracebackType
from typing import Protocol, Self, Unpack

from tidelog.client.blocking import BlockingClient
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import JobOptions, NewJob
from tidelog.client.building.schedule import Schedule
from tidelog.client.building.workflow import Repair, Workflow
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.lists.job_query import BulkOptions, BulkResult, JobFilters
from tidelog.client.methods.job_control import CancelResult
from tidelog.client.methods.signalling import SignalResult
from tidelog.client.sending.many import OnDuplicate
from tidelog.explain.why import Timeline, Why
from tidelog_events.commands import Command, Enqueue
from tidelog_events.identity import DEFAULT_QUEUE, ClientId
from tidelog_events.record import JobRecord
from tidelog_events.replies import Reply
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.steps import JobStep
from tidelog_events.workflow_record import WorkflowRecord
from tidelog_projections.postgres.paging import DEFAULT_PAGE
from tidelog_projections.read.jobs import JobFilter, JobPage, JobSummary


class SyncClient(BlockingClient):
    """A client for code without an event loop. It has the methods of `Client`, without `await`.

    Any number of threads or greenlets can share it. It connects at the first call, and closes when the
    process ends. Processes that are forked open their own connections. Callbacks run on another thread.
    Each call may also raise `ClientBlocked`.
    """

    @property
    def client_id(self) -> ClientId:
        """Identifies this client in the log (`reply_to`)."""
        return self._client(DEFAULT_TIMEOUT).client_id

    @property
    def pending(self) -> int:
        """How many commands wait for a reply."""
        return self._client(DEFAULT_TIMEOUT).pending

    @property
    def is_closed(self) -> bool:
        """Whether it was closed, or can no longer read replies. Then open a new one."""
        return self._client(DEFAULT_TIMEOUT).is_closed

    def enqueue(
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
            ValueError: the options contradict each other, or a time has no time zone."""
        return self._call(
            Client.enqueue, job=job, payload=payload, on_duplicate=on_duplicate, timeout=timeout, **options
        )

    def send(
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
                `command_id` and key."""
        return self._call(Client.send, job=job, payload=payload, timeout=timeout, **options)

    def send_many(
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
                repeat the call with the same `NewJob`s."""
        return self._call(Client.send_many, jobs=jobs, timeout=timeout)

    def enqueue_many(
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
            ValueError: two jobs have the same `command_id`. Nothing was sent."""
        return self._call(
            Client.enqueue_many, jobs=jobs, atomic=atomic, on_duplicate=on_duplicate, timeout=timeout
        )

    def batch(
        self,
        job: JobRequest | str,
        payload: object = None,
        *,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
        **options: Unpack[JobOptions],
    ) -> SyncBatch:
        """Enqueue a job that runs after any number of other jobs, its members.

        The members belong to the queue of this job. They may start at once.

            async with client.batch(report.job(day="2026-12-17")) as batch:
                await batch.enqueue_many(resize.job(image=image) for image in images)

        Args:
            job: as for `enqueue`.
            payload: as for `enqueue`.
            timeout: seconds to wait for each reply.
            options: those of `enqueue`, without `parents` and `signal`. With the default `mode`, the job is
                cancelled if a member does not succeed. With a `key`, the block can be repeated."""
        return self._call(Client.batch, job=job, payload=payload, timeout=timeout, **options)

    def continue_batch(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> SyncBatch:
        """Add members to an open batch, and close it at the end of the block, as `batch` does."""
        return self._call(Client.continue_batch, job_id=job_id, timeout=timeout)

    def members(
        self, batch_id: str, *, sequence: int | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> Iterator[JobRecord]:
        """Read the members of a batch from Postgres, in the order of their enqueues. Reads 500 at a time.

        Args:
            batch_id: the batch. There are no members if it does not exist.
            sequence: an event of the batch, such as its `lease`, that Postgres must have first.
            timeout: seconds to wait for this event.

        Raises:
            ProjectionBehind: as for `get`."""
        return self._call(Client.members, batch_id=batch_id, sequence=sequence, timeout=timeout)

    def close_batch(
        self,
        job_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Accept no more members in a batch. It runs when all have ended. Takes the arguments of `cancel`.

        Raises:
            NotOpen: the job is not an open batch."""
        self._call(Client.close_batch, job_id=job_id, actor=actor, command_id=command_id, timeout=timeout)

    def cancel(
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
            JobChanged: the job has another version than `if_version`."""
        return self._call(
            Client.cancel,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def requeue(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.requeue,
            job_id=job_id,
            from_step=from_step,
            fresh=fresh,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def rerun(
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
            InvalidCommand: the job does not exist, has not ended, is a batch, has waited for a signal, was
                cancelled because a parent failed, or its data key was erased.
            Conflict: another job has its `unique_key`.
            ProjectionBehind: as for `get`."""
        return self._call(
            Client.rerun,
            job_id=job_id,
            generation=generation,
            dry_run=dry_run,
            on_duplicate=on_duplicate,
            actor=actor,
            timeout=timeout,
        )

    def revive(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.revive,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def pause_job(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.pause_job,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def resume_job(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.resume_job,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def reschedule(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.reschedule,
            job_id=job_id,
            delay=delay,
            due=due,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def skip(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.skip,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def purge(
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
            JobChanged: as for `cancel`."""
        self._call(
            Client.purge,
            job_id=job_id,
            if_version=if_version,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def erase(
        self, data_key: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> bool:
        """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone.

        Its jobs that still wait are quarantined when they are due. Other processes may use the key for as
        long as `Encryption(cache=...)` says. A later job with this `data_key` gets a new key.

        The audit records the erasure and its `actor`, even if there is no such key: a lost key then counts as
        erased, and no backup brings it back.

        Returns:
            Whether there was such a key.

        Raises:
            KeyStoreUnavailable: the key may still exist. Repeat the call."""
        return self._call(Client.erase, data_key=data_key, actor=actor, timeout=timeout)

    def signal(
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
            InvalidCommand: an argument is malformed, or the payload is too large."""
        return self._call(
            Client.signal,
            key=key,
            payload=payload,
            queue=queue,
            data_key=data_key,
            actor=actor,
            timeout=timeout,
        )

    def signal_job(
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
            PayloadTooLarge: the payload is too large, or the job has no room for another step."""
        return self._call(
            Client.signal_job,
            job_id=job_id,
            name=name,
            payload=payload,
            data_key=data_key,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def pause_queue(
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
        longer or without an end."""
        self._call(
            Client.pause_queue,
            queue=queue,
            duration=duration,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def resume_queue(
        self,
        queue: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Start jobs from a paused queue again. Takes the arguments of `cancel`."""
        self._call(Client.resume_queue, queue=queue, actor=actor, command_id=command_id, timeout=timeout)

    def set_concurrency_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue run at once, over all workers. None removes the limit."""
        self._call(
            Client.set_concurrency_limit,
            queue=queue,
            limit=limit,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def set_key_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs with the same `concurrency_key` run at once. None removes the limit."""
        self._call(
            Client.set_key_limit,
            queue=queue,
            limit=limit,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def set_rate_limit(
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
        With `per_key`, this sets or removes a second limit, for the jobs of each `concurrency_key`."""
        self._call(
            Client.set_rate_limit,
            queue=queue,
            limit=limit,
            per=per,
            burst=burst,
            per_key=per_key,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def set_fairness(
        self,
        queue: str,
        fair: bool,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Let the concurrency keys of a queue take turns: a free slot goes to the key that runs fewest jobs.

        With False, jobs start in the order of their due times and priorities again."""
        self._call(
            Client.set_fairness, queue=queue, fair=fair, actor=actor, command_id=command_id, timeout=timeout
        )

    def execute(self, command: Command, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> Reply:
        """Send any command, and return the reply of the engine, also if that rejects it.

        For programs that pass on the commands of others. An `Enqueue` must have a `job_id`. With
        encryption, its payload is encrypted with the current key, unless it is an envelope already."""
        return self._call(Client.execute, command=command, timeout=timeout)

    def execute_enqueues(
        self, commands: list[Enqueue], *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[Reply]:
        """Send several enqueues, all or none, and return the replies in the same order.

        As `execute`, with the bounds of `enqueue_many(atomic=True)`. Each must also have a `command_id`.

        Raises:
            BatchTooLarge: nothing was sent.
            OutcomeUnknown: the log has all of them or none. It is safe to repeat the call."""
        return self._call(Client.execute_enqueues, commands=commands, timeout=timeout)

    def put_schedule(
        self,
        schedule: Schedule,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Create a schedule, or replace the one with the same id.

        Nothing changes if the schedule exists with the same definition. Ticks that the old definition missed
        are handled by its `catch_up` first. Takes the options of `cancel`."""
        self._call(
            Client.put_schedule, schedule=schedule, actor=actor, command_id=command_id, timeout=timeout
        )

    def remove_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Remove a schedule. The jobs that it has enqueued stay. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist."""
        self._call(
            Client.remove_schedule,
            schedule_id=schedule_id,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def pause_schedule(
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
            ScheduleNotFound: the schedule does not exist."""
        self._call(
            Client.pause_schedule,
            schedule_id=schedule_id,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def resume_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """End the pause of a schedule. Skipped ticks are not made up for. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist."""
        self._call(
            Client.resume_schedule,
            schedule_id=schedule_id,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def trigger_schedule(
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
            ScheduleNotFound: the schedule does not exist."""
        return self._call(
            Client.trigger_schedule,
            schedule_id=schedule_id,
            actor=actor,
            command_id=command_id,
            timeout=timeout,
        )

    def get(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> JobRecord | None:
        """Read a job from Postgres. None if it does not exist.

        The result includes the effects of this client's earlier commands that got a reply. `send` and
        `send_many` get none, so their jobs may still be missing; `wait` waits for them.

        Raises:
            ProjectionBehind: Postgres did not show these effects within `timeout` seconds."""
        return self._call(Client.get, job_id=job_id, timeout=timeout)

    def steps(self, job_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> list[JobStep]:
        """Read the steps, sleeps and signals of a job, as `get` reads a job, in the order of recording."""
        return self._call(Client.steps, job_id=job_id, timeout=timeout)

    def wait(self, job_id: str, timeout: float | timedelta = DEFAULT_TIMEOUT) -> JobRecord:
        """Wait until a job has ended, successfully or not: check its `state`.

        Raises:
            WaitTimeout: the job did not end within `timeout` seconds, or is not in Postgres.
            ProjectionBehind: as for `get`."""
        return self._call(Client.wait, job_id=job_id, timeout=timeout)

    def why(self, job_id: str) -> Why:
        """Explain why a job is not running. The most important reason comes first.

        Reads Postgres and the log, which takes a few seconds at most.

        Raises:
            LogUnavailable, ProjectionUnavailable: one of them does not respond.
            NoProjection: the client was opened without Postgres."""
        return self._call(Client.why, job_id=job_id)

    def timeline(self, job_id: str) -> Timeline | None:
        """Explain why a job was late: where its time went, until its end or now. None if it does not exist.

        Reads Postgres, and the log for at most 10 seconds.

        Raises:
            LogUnavailable, ProjectionUnavailable, NoProjection: as for `why`."""
        return self._call(Client.timeline, job_id=job_id)

    def jobs(self, wanted: JobFilter | None = None, /, **filters: Unpack[JobFilters]) -> SyncJobList:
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
            ValueError: a state does not exist, or a time has no time zone."""
        return self._call(Client.jobs, wanted, **filters)

    def schedule(
        self, schedule_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> ScheduleView | None:
        """Read a schedule from Postgres, as `get` reads a job."""
        return self._call(Client.schedule, schedule_id=schedule_id, timeout=timeout)

    def schedules(
        self, queue: str | None = None, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[ScheduleView]:
        """Read the schedules of one queue or of all, ordered by id, as `get` reads a job."""
        return self._call(Client.schedules, queue=queue, timeout=timeout)

    def start_workflow(self, workflow: Workflow, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> str:
        """Enqueue all steps of a workflow, or none. Returns its id.

        If a workflow with the same name and `key` was started before, its steps stay as they are.

        Raises:
            BatchTooLarge: more than 10,000 steps or 16 MiB. Nothing was sent.
            BatchIncomplete, BatchUnconfirmed: as for `enqueue_many`. It is safe to repeat the call."""
        return self._call(Client.start_workflow, workflow=workflow, timeout=timeout)

    def workflow(
        self, workflow_id: str, *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> WorkflowRecord | None:
        """Read a workflow from Postgres, as `get` reads a job. None if it has no jobs, or all were purged."""
        return self._call(Client.workflow, workflow_id=workflow_id, timeout=timeout)

    def cancel_workflow(
        self, workflow_id: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[str]:
        """Cancel all jobs of a workflow that have not ended, and ask running ones to stop. Returns their ids.

        Raises:
            ReplyTimeout: it is safe to repeat the call."""
        return self._call(Client.cancel_workflow, workflow_id=workflow_id, actor=actor, timeout=timeout)

    def repair_workflow(
        self, workflow_id: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> Repair:
        """Continue a workflow where it broke, after the cause was fixed.

        Requeues the jobs that are DeadLettered or Quarantined, and revives those that were cancelled because
        of them. Jobs that have succeeded do not run again. If the call is interrupted, repeat it.

        Raises:
            ReplyTimeout: it is safe to repeat the call."""
        return self._call(Client.repair_workflow, workflow_id=workflow_id, actor=actor, timeout=timeout)


class SyncBatch(Protocol):
    """`Batch` without `await`."""

    job_id: str

    def enqueue(
        self, job: JobRequest | NewJob | str, payload: object = None, **options: Unpack[JobOptions]
    ) -> str:
        """Enqueue a member. Arguments, result and errors are those of `Client.enqueue`.

        Raises:
            BatchNotOpen: the batch was closed or cancelled."""

    def enqueue_many(self, jobs: Iterable[JobRequest | NewJob]) -> int:
        """Enqueue any number of members, 5,000 at a time. Returns how many.

        A job may have parents among the jobs before it.

        Args:
            jobs: what `handler.job(...)` returned, or `NewJob`s with `member_of=batch.job_id`.

        Raises:
            BatchIncomplete: some jobs were rejected or had no reply. Those after them were not sent."""

    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...


class SyncJobList(Protocol):
    """`JobList` without `await`."""

    def __iter__(self) -> Iterator[JobSummary]:
        """Every job, read page by page. Those that change meanwhile may be missing.

        With the order `"earliest"`, they may also come twice.

        Raises the errors of `page`."""

    def page(
        self,
        *,
        arguments: str | None = None,
        limit: int = DEFAULT_PAGE,
        after: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> JobPage:
        """Read one page.

        It may have fewer jobs than `limit`, or none, although there are more. Only if its `after` is None, it
        is the last one.

        Args:
            arguments: only jobs whose arguments have this text, or the field `name=value`. A page searches
                at most 10,000 jobs, and finds no encrypted ones.
            limit: 1 to 500.
            after: the `after` of the last page.
            timeout: as for `Client.get`.

        Raises:
            InvalidCommand: `arguments` has more than 5 words or 200 characters.
            InvalidQuery: the limit is out of bounds, or `after` belongs to other filters.
            ProjectionBehind: as for `Client.get`."""

    def cancel(self, **options: Unpack[BulkOptions]) -> BulkResult:
        """Cancel all jobs of the list that have not ended. Workers are asked to stop those that run.

        A job that has changed since it was read is not touched. So it is safe to repeat the call, also after
        an error or a crash.

        Args:
            actor: who does it. Stored as the jobs' terminal cause.
            limit: the most jobs to look at. The latest come first, as in the list.
            after: the `after` of an earlier result, to continue there.
            dry_run: only count the jobs.
            snapshot: that of a dry run with the same filters. Then only jobs that it has counted, and that
                have not changed since, are touched. It includes the `limit` of the dry run. A dry run that
                continues `after` another one adds its jobs to that one's snapshot.
            bulk_id: up to 60 characters, with which the ids of the commands begin. Random by default.
            on_progress: called with the result so far, after each 500 jobs.
            timeout: seconds without any reply after which the call ends.

        Raises:
            InvalidCommand: none of the `states` of the list can be cancelled, or `snapshot` belongs to
                another action or other filters.
            ReplyTimeout: engines did not reply. Some jobs may be cancelled.
            InvalidQuery, ProjectionBehind: as for `page`."""

    def requeue(self, **options: Unpack[BulkOptions]) -> BulkResult:
        """Run all failed jobs of the list again, as `Client.requeue`. Options and errors as for `cancel`."""

    def purge(self, **options: Unpack[BulkOptions]) -> BulkResult:
        """Delete all jobs of the list that have ended. Options and errors as for `cancel`."""

    def rerun(self, *, generation: int = 1, **options: Unpack[BulkOptions]) -> BulkResult:
        """Enqueue a copy of each job of the list, as `Client.rerun`. Options and errors as for `cancel`.

        Unless the list names `states`, only jobs that have succeeded are copied. A dry run also counts the
        jobs that would be `refused`.

        Args:
            generation: each original job gets one copy with this number, so it is safe to repeat the call. To
                run the same jobs once more, pass the next number."""
