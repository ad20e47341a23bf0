"""Removes a tenant (docs/how-to/tenants.md#remove-a-tenant).

A suspension holds all jobs of a key, and so also those that *compensate*: the undos, the jobs that they
start, and the cancelled jobs that call them. So the key is resumed for these, but only while the tenant has
no *ordinary* job, which is any other that has not ended.

    plan -> suspend -> stop -> cancel dead letters -> compensate -> purge -> end the controls
               ^                                          |           |
               +------- the key was resumed for undos ----+           |
               +------- jobs or schedules have arrived ---------------+

1. The plan changes nothing. It refuses a removal that would not last, or would harm the jobs of others.
2. Suspend the key, so that no job starts which a cancel releases, or which a running job enqueues.
3. Stop: remove the schedules, cancel the ordinary jobs, and wait until their handlers have returned.
4. Cancel the dead letters, which starts their undos.
5. Compensate: resume the key until the undos have ended, or until an ordinary job arrives.
6. Purge the jobs. Undos may read them, so this waits until all undos have succeeded.
7. End the controls of the key, and last of all its suspension.

Each phase reads what is left to do from the tables, so a new call continues after any interruption.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

from tidelog.client.building.ids import new_id
from tidelog.client.errors import ScheduleNotFound
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import CANCEL, PURGE, BulkAction, BulkResult
from tidelog.client.lists.bulk_snapshot import BulkSnapshot
from tidelog.client.lists.cancelling import Cancellation
from tidelog.client.lists.list_access import ListAccess
from tidelog.client.reading import ReadModel
from tidelog.client.removal import outcome
from tidelog.client.removal.bystanders import Bystanders
from tidelog.client.removal.outcome import MAX_NAMED, TenantRemoval
from tidelog.client.removal.tenant import Tenant
from tidelog.util.clock import Backoff
from tidelog.util.shell import suggest
from tidelog_events.errors import TidelogError
from tidelog_events.identity import ALL_QUEUES, JobId, actor_of, application_in
from tidelog_events.replies import Result
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.started_for import is_started_by_undo
from tidelog_events.states import LIVE_STATES, REQUEUEABLE_STATES, JobState
from tidelog_projections.read.jobs import JobFilter, JobSummary

_PAUSES: Final = (0.05, 1.0)
"""The first and the longest pause between two looks at the tenant's jobs, in seconds."""
_MAX_ARRIVALS: Final = 10
"""After so many rounds of new jobs, somebody still enqueues for the tenant."""
_ARRIVAL_SECONDS: Final = 1.0
"""After such a round, no further job may arrive for this long."""
_LAST_SECONDS: Final = 5.0
"""How long a removal that has failed tries to suspend the key again, or to explain a job."""


class TenantControls(Protocol):
    """The methods of `Client` that a removal calls."""

    async def pause_key(self, queue: str, key: str, *, actor: str | None, timeout: float) -> None: ...
    async def resume_key(self, queue: str, key: str, *, actor: str | None, timeout: float) -> object: ...
    async def set_key(
        self,
        queue: str,
        key: str,
        *,
        limit: None,
        rate: None,
        weight: None,
        actor: str | None,
        timeout: float,
    ) -> None: ...
    async def remove_schedule(self, schedule_id: str, *, actor: str | None, timeout: float) -> object: ...


@dataclass(slots=True)
class _LiveJobs:
    """One look at the tenant's jobs that have not ended. It stops at the first page with an uncancelled job.

    Attributes:
        has_uncancelled: whether an ordinary job has not been cancelled yet.
        stopping: the ordinary jobs that were asked to stop, and whose handlers may still run.
        undos: the undos, and the jobs that they have started.
        compensating: the cancelled jobs whose handlers never run again.
    """

    has_uncancelled: bool = False
    stopping: list[JobId] = field(default_factory=list)
    undos: list[JobId] = field(default_factory=list)
    compensating: list[JobId] = field(default_factory=list)

    @property
    def has_ordinary(self) -> bool:
        return self.has_uncancelled or bool(self.stopping)

    @property
    def compensation(self) -> list[JobId]:
        """The jobs that may run while the key is resumed."""
        return self.undos + self.compensating


class Removal:
    """One call of `Client.remove_tenant`. `explain` says why a job does not run, or returns ""."""

    def __init__(
        self,
        key: str,
        controls: TenantControls,
        access: ListAccess,
        actor: str | None,
        on_progress: Callable[[TenantRemoval], object] | None,
        explain: Callable[[JobId], Awaitable[str]],
    ) -> None:
        self._key = key
        self._tenant = Tenant(key)
        self._controls = controls
        self._access = replace(access, also_spares=lambda job: is_started_by_undo(job.tags))
        self._timeout = access.timeout
        self._actor = actor
        self._on_progress = on_progress
        self._explain = explain
        self._bulk_id = new_id()
        self._result = TenantRemoval(key)
        self._is_suspended = False
        self._compensating: set[JobId] = set()
        self._cancelled_dead_letters: set[JobId] = set()
        self._arrivals = 0

    async def run(self, *, dry_run: bool) -> TenantRemoval:
        """Make the plan, and carry it out unless it is a dry run. Any failure leaves the key suspended."""
        await self._plan()
        if dry_run:
            return self._result
        if self._result.found:
            try:
                await self._remove_jobs()
            except BaseException as error:
                error.add_note(await self._leave_suspended())
                raise
            await self._end_controls()
        self._report(phase="done")
        return self._result

    async def _remove_jobs(self) -> None:
        await self._suspend()
        await self._remove_schedules()
        await self._cancel()
        while True:
            await self._stop()
            failed = await self._cancel_dead_letters()
            if await self._compensate():
                await self._suspend()
            elif failed:
                raise outcome.undos_have_failed(self._key, failed)
            elif await self._purge():
                return
            else:
                await self._note_arrivals()

    # 1. The plan

    async def _plan(self) -> None:
        model = await self._current_model()
        schedules = await model.schedules()
        own_schedules = self._own_schedules(schedules)
        queues: Counter[str] = Counter()
        unfinished = 0
        bystanders = Bystanders(self._tenant)
        async for jobs in self._tenant.pages(model):
            queues.update(job.queue for job in jobs)
            unfinished += len([job for job in jobs if not job.state.is_terminal])
            await bystanders.add(model, jobs)
        self._note_bystanders(bystanders)
        await self._note_other_keys(model, schedules)
        self._report(
            jobs=dict(sorted(queues.items())),
            unfinished=unfinished,
            schedules=tuple(own_schedules),
            controls=tuple(sorted({each.queue for each in await model.key_controls(self._key)})),
        )

    def _own_schedules(self, schedules: list[ScheduleView]) -> list[str]:
        """The ids of the tenant's schedules. Raises if one of them would come back."""
        own = list(filter(self._tenant.owns, schedules))
        declared = [each.schedule_id for each in own if each.put_by == actor_of(application_in(each.put_by))]
        if declared:
            raise outcome.declared_schedules(self._key, declared)
        return [each.schedule_id for each in own]

    def _note_bystanders(self, found: Bystanders) -> None:
        """Add them to the result. Raises if the removal would harm one."""
        if harmed := found.harmed:
            raise outcome.needed_by_others(self._key, harmed)
        children = sorted({*self._result.cancelled_children, *found.children})
        released = sorted({*self._result.released, *found.released}.difference(children))
        self._result = replace(
            self._result, cancelled_children=tuple(children[:MAX_NAMED]), released=tuple(released[:MAX_NAMED])
        )

    async def _note_other_keys(self, model: ReadModel, schedules: list[ScheduleView]) -> None:
        job_ids = []
        async for job in self._tenant.started_with_other_keys(model):
            job_ids.append(job.job_id)
            if len(job_ids) == MAX_NAMED:
                break
        started = filter(self._tenant.has_started, schedules)
        schedule_ids = [each.schedule_id for each in started if not self._tenant.owns(each)]
        self._result = replace(self._result, other_keys=tuple(job_ids), other_schedules=tuple(schedule_ids))

    # 2. The suspension

    async def _suspend(self) -> None:
        await self._controls.pause_key(ALL_QUEUES, self._key, actor=self._actor, timeout=self._timeout)
        self._is_suspended = True

    async def _resume(self, model: ReadModel) -> None:
        """End all pauses of the key, whoever has set them. That in all queues goes last."""
        paused = {each.queue for each in await model.key_controls(self._key) if each.paused} - {ALL_QUEUES}
        self._is_suspended = False
        for queue in (*sorted(paused), ALL_QUEUES):
            await self._controls.resume_key(queue, self._key, actor=self._actor, timeout=self._timeout)

    async def _leave_suspended(self) -> str:
        """Suspend the key after a failure, and return a note about its state."""
        if not self._is_suspended:
            with suppress(TidelogError, TimeoutError):
                async with asyncio.timeout(_LAST_SECONDS):
                    await self._suspend()
        if self._is_suspended:
            return "The key stays suspended, which also holds its undos. Repeat the removal to continue it."
        pause = suggest("keys", all_queues=True, key=self._key, pause=True)
        return f"The key may not be suspended. Repeat the removal, or suspend the key with {pause}."

    # 3. The ordinary jobs

    async def _stop(self) -> None:
        """Return once two looks in a row have found no ordinary job.

        One look would not do: it can show the success of a job, and lack its follow-up in another partition.
        """
        pauses = Backoff(*_PAUSES)
        deadline = self._seconds() + self._timeout
        was_clear = False
        while True:
            if was_clear and await self._remove_schedules():  # a running job may have put one
                was_clear = False
                await self._note_arrivals()
            live = await self._look()
            if live.has_uncancelled:
                await self._check_bystanders()
                await self._cancel()
                await self._note_arrivals()
            elif live.stopping:
                self._report(phase="cancel", waiting_for=len(live.stopping))
                if self._seconds() >= deadline:
                    raise outcome.handlers_still_run(self._key, live.stopping, self._timeout)
            elif was_clear:
                return
            was_clear = not live.has_ordinary
            await self._access.reads.sleep(pauses.take())

    async def _remove_schedules(self) -> bool:
        """Returns whether there were any."""
        schedule_ids = self._own_schedules(await (await self._current_model()).schedules())
        for schedule_id in schedule_ids:
            with suppress(ScheduleNotFound):  # another removal was quicker
                await self._controls.remove_schedule(schedule_id, actor=self._actor, timeout=self._timeout)
        self._report(phase="cancel", schedules=tuple(sorted({*self._result.schedules, *schedule_ids})))
        return bool(schedule_ids)

    async def _check_bystanders(self) -> None:
        model = await self._access.showing(Writes.NONE)
        bystanders = Bystanders(self._tenant)
        async for jobs in self._tenant.pages(model, LIVE_STATES):
            await bystanders.add(model, jobs)
        self._note_bystanders(bystanders)

    async def _cancel(self) -> None:
        """Cancel the ordinary jobs that exist now, as the cancel of a list does."""

        def count(job: JobSummary) -> None:
            if not job.cancel_requested:
                self._result = replace(self._result, cancelled=self._result.cancelled + 1)

        for filters in await self._tenant.lists(await self._access.showing(Writes.NONE), LIVE_STATES):
            cancellation = Cancellation(self._access, filters, self._actor, f"{self._bulk_id}-", count)
            cancellation.begin(BulkSnapshot.take(CANCEL.name, filters, await self._access.positions()))
            async for _ in cancellation.run(BulkResult()):
                self._report(phase="cancel", waiting_for=0)

    async def _note_arrivals(self) -> None:
        """Count a round of new jobs. Raises if there are too many."""
        self._arrivals += 1
        if self._arrivals >= _MAX_ARRIVALS:
            raise outcome.jobs_keep_arriving(self._key)
        await self._access.reads.sleep(_ARRIVAL_SECONDS)

    # 4. The dead letters

    async def _cancel_dead_letters(self) -> list[JobId]:
        """Cancel each one once. Engines refuse those without undos.

        Returns those whose undos have failed since, and those that an undo has started.
        """
        failed: list[JobId] = []
        model = await self._current_model()
        async for jobs in self._tenant.pages(model, REQUEUEABLE_STATES):
            tried = self._cancelled_dead_letters.intersection(job.job_id for job in jobs)
            failed += sorted(tried & self._compensating)
            failed += [job.job_id for job in jobs if is_started_by_undo(job.tags)]
            new, _ = await self._access.spare(CANCEL, [job for job in jobs if job.job_id not in tried])
            for job, result in zip(new, await self._send(CANCEL, new), strict=True):
                if result is not Result.CHANGED:
                    self._cancelled_dead_letters.add(job.job_id)
                if result in CANCEL.done:
                    self._compensating.add(job.job_id)
        return failed

    # 5. The undos

    async def _compensate(self) -> bool:
        """Let the undos run until they have ended, or an ordinary job arrives. False if no job was left."""
        live = await self._look()
        if live.has_ordinary or not live.compensation:
            return live.has_ordinary
        await self._resume(await self._access.showing(Writes.NONE))
        pauses = Backoff(*_PAUSES)
        deadline = self._seconds() + self._timeout
        while (awaited := live.compensation) and not live.has_ordinary:
            self._report(phase="undo", waiting_for=len(awaited))
            if self._seconds() >= deadline:
                raise await self._stuck_undos(awaited)
            await self._access.reads.sleep(pauses.take())
            live = await self._look()
            if await self._has_one_ended(set(awaited).difference(live.compensation)):
                pauses = Backoff(*_PAUSES)
                deadline = self._seconds() + self._timeout
        return True

    async def _has_one_ended(self, job_ids: set[JobId]) -> bool:
        """A job that a look lacks may only have moved within the list, or have come after its last page."""
        if not job_ids:
            return False
        model = await self._access.showing(Writes.NONE)
        return len(await model.among(JobFilter(states=tuple(sorted(LIVE_STATES))), job_ids)) < len(job_ids)

    async def _stuck_undos(self, awaited: list[JobId]) -> TidelogError:
        """A caller waits for the repair of a child whose undo has failed, so such a failure comes first."""
        model = await self._access.showing(Writes.NONE)
        failed = await model.among(JobFilter(states=tuple(sorted(REQUEUEABLE_STATES))), self._compensating)
        if failed:
            return outcome.undos_have_failed(self._key, sorted(job.job_id for job in failed))
        why = ""
        with suppress(TidelogError, TimeoutError):
            async with asyncio.timeout(_LAST_SECONDS):
                why = await self._explain(awaited[0])
        return outcome.undos_do_not_end(self._key, awaited, self._timeout, why)

    # 6. The purge

    async def _purge(self) -> bool:
        """Purge the jobs, which have all ended. False if others have arrived meanwhile."""
        began = await self._access.positions()
        async for jobs in self._tenant.pages(await self._access.showing(Writes.NONE)):
            await self._purge_page([job for job in jobs if job.state.is_terminal])
        left = await self._await_deletions()
        model = await self._current_model()
        schedules = await model.schedules()
        has_new_jobs = any(job.version > began.get(job.partition, -1) for job in left)
        if has_new_jobs or any(not job.state.is_terminal for job in left) or self._own_schedules(schedules):
            return False
        await self._note_other_keys(model, schedules)
        self._report(kept=tuple(job.job_id for job in left[:MAX_NAMED]))
        return True

    async def _purge_page(self, jobs: list[JobSummary]) -> None:
        results = await self._send(PURGE, jobs)
        self._report(phase="purge", waiting_for=0, purged=self._result.purged + results.count(Result.PURGED))
        pairs = zip(jobs, results, strict=True)
        if refused := [job.job_id for job, result in pairs if result is Result.NOT_PURGEABLE]:
            raise outcome.undos_have_failed(self._key, refused)

    async def _await_deletions(self) -> list[JobSummary]:
        """The jobs that are left. Engines delete a parent or a member a moment after what has needed it."""
        left = await self._all_jobs()
        while left:
            await self._access.reads.sleep(_PAUSES[1])
            before = len(left)
            left = await self._all_jobs()
            if len(left) >= before:
                break
        return left

    async def _all_jobs(self) -> list[JobSummary]:
        return [job async for jobs in self._tenant.pages(await self._current_model()) for job in jobs]

    # 7. The controls

    async def _end_controls(self) -> None:
        model = await self._access.reads.showing(Writes.ALL_ACCEPTED, None, self._timeout)
        for each in await model.key_controls(self._key):
            if each.set_at is not None:
                await self._controls.set_key(
                    each.queue,
                    self._key,
                    limit=None,
                    rate=None,
                    weight=None,
                    actor=self._actor,
                    timeout=self._timeout,
                )
        await self._resume(model)

    # What all phases use

    async def _current_model(self) -> ReadModel:
        """The tables, once they show all that was sent or committed to an outbox. Raises if they lag."""
        await self._access.reads.await_all_writes(None, self._timeout)
        self._access.behind = None  # an earlier lag of a cancel is over
        return await self._access.showing(Writes.NONE)

    async def _look(self) -> _LiveJobs:
        live = _LiveJobs()
        model = await self._current_model()
        async for jobs in self._tenant.pages(model, LIVE_STATES):
            others, undos = await self._access.spare(CANCEL, jobs)
            live.undos += (job.job_id for job in undos)
            if not all(job.cancel_requested for job in others):
                live.has_uncancelled = True
                break
            await self._note_compensating(others)
            for job in others:
                (live.compensating if job.job_id in self._compensating else live.stopping).append(job.job_id)
        if self._access.behind is not None:  # then an ordinary job may have counted as an undo
            raise self._access.behind
        return live

    async def _note_compensating(self, cancelled: list[JobSummary]) -> None:
        """A cancelled job's handler never runs again once the job has lost its lease.

        After a failed attempt it still waits for its retry, though. A second cancel ends that wait.
        """
        waiting = [job for job in cancelled if job.state is not JobState.LEASED]
        await self._send(CANCEL, [job for job in waiting if job.job_id not in self._compensating])
        self._compensating.update(job.job_id for job in waiting)

    async def _send(self, action: BulkAction, jobs: list[JobSummary]) -> list[Result]:
        return await self._access.send(action, jobs, self._actor, f"{self._bulk_id}-")

    def _seconds(self) -> float:
        return self._access.reads.seconds()

    def _report(self, **changes: Any) -> None:
        self._result = replace(self._result, **changes)
        if self._on_progress is not None:
            self._on_progress(self._result)
