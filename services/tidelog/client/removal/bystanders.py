"""`Bystanders`: the jobs of others that would notice the removal of a tenant's jobs."""

from collections.abc import Collection
from dataclasses import dataclass, field

from tidelog.client.reading import ReadModel
from tidelog.client.removal.tenant import Tenant
from tidelog_events.identity import JobId
from tidelog_events.started_for import is_started_by_undo
from tidelog_events.states import REQUEUEABLE_STATES, DependencyMode, JobState
from tidelog_events.workflow_record import JOIN_WIRE_NAME
from tidelog_projections.read.job_traits import Trait
from tidelog_projections.read.jobs import JobFilter, JobSummary


@dataclass
class Bystanders:
    """Collects them page by page.

    Attributes:
        children: the jobs that engines cancel with their callers.
        released: the jobs that run once the tenant's jobs have ended, in whatever state.
    """

    tenant: Tenant
    children: set[JobId] = field(default_factory=set)
    released: set[JobId] = field(default_factory=set)
    _awaited: dict[JobId, JobId] = field(default_factory=dict)
    _joins: set[JobId] = field(default_factory=set)

    @property
    def harmed(self) -> dict[str, str]:
        """The jobs that would be cancelled, or whose call would fail, each with the job that it waits for."""
        return {waiter: job_id for waiter, job_id in self._awaited.items() if waiter not in self.children}

    async def add(self, model: ReadModel, jobs: list[JobSummary]) -> None:
        """Look at some jobs of the tenant, in any states."""
        ordinary = (job for job in jobs if not job.cancel_requested and not is_started_by_undo(job.tags))
        live = {job.job_id: job for job in ordinary if not job.state.is_terminal}
        ending = live.keys() - await model.having(Trait.UNDO, live)
        ending |= await self._add_children(model, [job_id for job_id in ending if live[job_id].attempt])
        while ending:
            ending = await self._add_waiters(model, ending)
        await self._add_lines(model, jobs)

    async def _add_children(self, model: ReadModel, callers: list[JobId]) -> set[JobId]:
        children = await self._others_among(model, await model.children(callers) if callers else ())
        self.children |= children.keys()
        return set(children)

    async def _add_waiters(self, model: ReadModel, ending: set[JobId]) -> set[JobId]:
        """Returns the joins among the waiters. They do no work, and only pass the end on to others."""
        awaited = await _direct_waiters(model, ending)
        joins = set()
        for job_id, waiter in (await self._others_among(model, awaited)).items():
            if waiter.wire_name == JOIN_WIRE_NAME:
                joins.add(job_id)
            elif waiter.cancel_requested or job_id in self._awaited or job_id in self.released:
                continue
            elif await _runs_after_any_end(model, waiter):
                self.released.add(job_id)
            else:
                self._awaited[job_id] = awaited[job_id]
        joins -= self._joins
        self._joins |= joins
        return joins

    async def _add_lines(self, model: ReadModel, jobs: list[JobSummary]) -> None:
        """The purge of a dead letter lets the line of its order key continue."""
        failed = {job.job_id for job in jobs if job.state in REQUEUEABLE_STATES and job.order_key is not None}
        if failed:
            waiters = await self._others_among(model, await _direct_waiters(model, failed))
            self.released |= {job_id for job_id, waiter in waiters.items() if _is_in_line(waiter)}

    async def _others_among(self, model: ReadModel, job_ids: Collection[JobId]) -> dict[JobId, JobSummary]:
        jobs = await model.among(JobFilter(), sorted(job_ids)) if job_ids else []
        return {job.job_id: job for job in jobs if not self.tenant.owns(job)}


async def _direct_waiters(model: ReadModel, job_ids: set[JobId]) -> dict[JobId, JobId]:
    """The jobs that wait for one of these, each with that one."""
    waiters = await model.waiters(job_ids, only_callers=False)
    pairs = ((waiter, job_id) for job_id in sorted(job_ids) for waiter in waiters.get(job_id, ()))
    return {waiter: job_id for waiter, job_id in pairs if waiter not in job_ids}


def _is_in_line(job: JobSummary) -> bool:
    """A job with an order key has neither parents nor members."""
    return job.state is JobState.AWAITING_PARENT and job.order_key is not None


async def _runs_after_any_end(model: ReadModel, waiter: JobSummary) -> bool:
    if waiter.state is not JobState.AWAITING_PARENT:  # it is a caller
        return False
    if _is_in_line(waiter):
        return True
    record = await model.job(waiter.job_id)
    return record is None or record.mode is DependencyMode.ON_ANY_TERMINAL
