"""The methods of `Client` for single jobs."""

from datetime import datetime, timedelta
from typing import Literal, TypeAlias, cast, get_args

from tidelog.client.building.checking import check_actor, check_data_key, check_job_id
from tidelog.client.building.job_options import due_instant
from tidelog.client.errors import DEFAULT_TIMEOUT, Duplicate, InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import ClientBase
from tidelog.client.rerun import checked_copy, enqueue_copy
from tidelog.client.sending.many import OnDuplicate, check_on_duplicate
from tidelog_events.commands import (
    Cancel,
    JobCommand,
    PauseJob,
    Purge,
    Requeue,
    Reschedule,
    ResumeJob,
    Revive,
    Skip,
)
from tidelog_events.instants import format_instant
from tidelog_events.jsontext import Json
from tidelog_events.replies import Reply, Result
from tidelog_events.spellings import in_seconds

CancelResult: TypeAlias = Literal[Result.CANCELLED_IMMEDIATELY, Result.CANCELLATION_REQUESTED]


class JobMethods(ClientBase):
    """Changes single jobs."""

    async def cancel(
        self,
        job_id: str,
        *,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> CancelResult:
        """Cancel a job. A running job is asked to stop. Undos run first, even those of a dead letter.

        Args:
            job_id: the job.
            if_version: the `version` of the job's record. If the job has changed since, the command has no
                effect.
            actor: who cancels it. Stored as the job's terminal cause.
            command_id: identifies this call. Random by default.
            timeout: seconds to wait for the reply.

        Returns:
            `CancelledImmediately`, or `CancellationRequested` if the job is running or has undos.

        Raises:
            NotCancellable: the job has already ended or does not exist.
            JobChanged: the job has another version than `if_version`.
        """
        accepted = get_args(CancelResult)
        reply = await self._control(Cancel, job_id, if_version, actor, command_id, timeout, *accepted)
        return cast("CancelResult", reply.result)

    async def requeue(
        self,
        job_id: str,
        *,
        from_step: str | None = None,
        fresh: bool = False,
        retry_failed: bool = False,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Run a dead-lettered or quarantined job again, now. Takes the arguments of `cancel`.

        It keeps its steps and its cursor. `from_step` drops that step, those that were recorded after it, and
        the cursor. `fresh` drops all. `retry_failed` drops only the recorded failures: the steps and calls
        whose exceptions the handler has caught are tried again, and finished ones are not. These three
        exclude each other.

        Raises:
            NotRequeueable: the job is in another state, does not exist, or has no such step.
            JobChanged: as for `cancel`.
        """
        await self._control(
            Requeue,
            job_id,
            if_version,
            actor,
            command_id,
            timeout,
            Result.REQUEUED,
            from_step=from_step,
            fresh=fresh,
            retry_failed=retry_failed,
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
            InvalidCommand: the job does not exist, has not ended, is a batch, has waited for a signal, was
                cancelled because a parent failed or quarantined for a wrong key, or its data key was erased.
            Conflict: another job has its `unique_key`.
            ProjectionBehind: as for `get`.
        """
        timeout = in_seconds(timeout)
        check_on_duplicate(on_duplicate)
        known = check_job_id(job_id)
        job = await self.reads.find(Writes.OWN_ACCEPTED, known, lambda model: model.job(known), timeout)
        if job is None:
            raise InvalidCommand("job_id", f"{known} does not exist, or was purged")
        model = await self.reads.showing(Writes.NONE, known, timeout)
        copy = await checked_copy(job, model, self.codec, actor=actor, generation=generation)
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
        """Undo a cancellation that a failed parent or batch member caused, so that the job waits again.

        First requeue the parents that failed, and revive those that were cancelled. Members of a batch can
        also follow later. Takes the arguments of `cancel`.

        Raises:
            NotRevivable: the job was cancelled for another reason, its parents would cancel it again, its
                `unique_key` is taken, or the job, a parent or a failed member does not exist.
            JobChanged: as for `cancel`.
        """
        await self._control(Revive, job_id, if_version, actor, command_id, timeout, Result.REVIVED)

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
        await self._control(PauseJob, job_id, if_version, actor, command_id, timeout, Result.PAUSED)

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
        await self._control(ResumeJob, job_id, if_version, actor, command_id, timeout, Result.RESUMED)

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
        instant = due_instant(delay, due)
        due_time = None if instant is None else format_instant(instant)
        await self._control(
            Reschedule, job_id, if_version, actor, command_id, timeout, Result.RESCHEDULED, due_time=due_time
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
        """Let the later jobs with the same `order_key` run past this dead-lettered or quarantined one.

        The job keeps its state. If it is requeued later, it goes to the end. Takes the arguments of `cancel`.

        Raises:
            NotSkippable: the job does not stop its order key, or does not exist.
            JobChanged: as for `cancel`.
        """
        await self._control(Skip, job_id, if_version, actor, command_id, timeout, Result.SKIPPED)

    async def purge(
        self,
        job_id: str,
        *,
        drop_undos: bool = False,
        if_version: int | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Delete a job that has ended, before its retention time is over. Takes the arguments of `cancel`.

        Its key is then free. If a job that has not ended depends on it, it is deleted when that one has
        ended. The log keeps its events, with payload, output and errors, until its own retention ends
        (`tidelog retention`). To make them unreadable, use `erase`.

        Raises:
            NotPurgeable: the job has not ended or does not exist, or it is a dead letter whose undos have not
                run. With `drop_undos`, it is purged, and they never run.
            JobChanged: as for `cancel`.
        """
        await self._control(
            Purge,
            job_id,
            if_version,
            actor,
            command_id,
            timeout,
            Result.PURGED,
            drop_undos=drop_undos or None,
        )

    async def erase(
        self, data_key: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> bool:
        """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone.

        Its jobs that still wait are quarantined when they are due. Other processes may keep using the key
        until their `Encryption(cache=...)` expires. A later job with this `data_key` gets a new key.

        The audit records the erasure and its `actor`, even if there is no such key: a lost key then counts as
        erased, and no backup brings it back.

        Returns:
            Whether there was such a key.

        Raises:
            KeyStoreUnavailable: the key may still exist, or its erasure is not recorded. Repeat the call.
        """
        return await self.codec.erase(check_data_key(data_key), check_actor(actor), in_seconds(timeout))

    async def _control(
        self,
        cls: type[JobCommand],
        job_id: str,
        if_version: int | None,
        actor: str | None,
        command_id: str | None,
        timeout: float | timedelta,
        *accepted: Result,
        **fields: Json,
    ) -> Reply:
        fields |= {"if_version": if_version, "actor": actor, "command_id": command_id}
        return await self._dispatcher.control(cls, job_id, in_seconds(timeout), *accepted, **fields)
