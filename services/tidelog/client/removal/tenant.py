"""`Tenant`: which jobs and schedules belong to a concurrency key."""

from collections.abc import AsyncIterator, Collection
from itertools import batched

from tidelog.client.reading import ReadModel
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.started_for import PASSED_ON, started_for_tag
from tidelog_events.states import JobState
from tidelog_postgres.paging import MAX_PAGE
from tidelog_projections.read.jobs import MAX_SCANNED, JobFilter, JobOrder, JobSummary


class Tenant:
    """It owns what has its key, and what was started for it without any key."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.tags = [(name, started_for_tag(key)[1]) for name in PASSED_ON]

    def owns(self, item: JobSummary | ScheduleView) -> bool:
        """Whether a job or a schedule is removed with the tenant."""
        if item.concurrency_key is None:
            return self.has_started(item)
        return item.concurrency_key == self.key

    def has_started(self, item: JobSummary | ScheduleView) -> bool:
        """Whether a tag says that one of its jobs has started a job or a schedule."""
        return any(tag in item.tags for tag in self.tags)

    async def pages(
        self, model: ReadModel, states: Collection[JobState] = tuple(JobState)
    ) -> AsyncIterator[list[JobSummary]]:
        """Its jobs in some states."""
        async for jobs in self._pages_without_key(model, states):
            yield jobs
        # Jobs mostly move forward in a list, so in this order one that changes is still found.
        filters = JobFilter(states=tuple(states), concurrency_key=self.key, order=JobOrder.EARLIEST)
        after = None
        while True:
            page = await model.page(filters, limit=MAX_PAGE, after=after)
            if page.jobs:
                yield page.jobs
            if (after := page.after) is None:
                return

    async def lists(self, model: ReadModel, states: Collection[JobState]) -> list[JobFilter]:
        """Filters for its jobs. Those without a key come first, because no suspension holds them."""
        job_ids = [job.job_id async for jobs in self._pages_without_key(model, states) for job in jobs]
        parts = batched(job_ids, MAX_SCANNED, strict=False)
        without_key = [JobFilter(states=tuple(states), job_ids=part) for part in parts]
        return [*without_key, JobFilter(states=tuple(states), concurrency_key=self.key)]

    async def started_with_other_keys(self, model: ReadModel) -> AsyncIterator[JobSummary]:
        """The jobs that were started for it, but belong to another key."""
        async for jobs in self._tagged_pages(model, tuple(JobState)):
            for job in jobs:
                if not self.owns(job):
                    yield job

    async def _pages_without_key(
        self, model: ReadModel, states: Collection[JobState]
    ) -> AsyncIterator[list[JobSummary]]:
        async for jobs in self._tagged_pages(model, states):
            if without_key := [job for job in jobs if job.concurrency_key is None]:
                yield without_key

    async def _tagged_pages(
        self, model: ReadModel, states: Collection[JobState]
    ) -> AsyncIterator[list[JobSummary]]:
        """A list with a frequent tag would scan the jobs of all tenants, so this goes by the ids."""
        for tag in self.tags:
            after = ""
            while job_ids := await model.tagged(tag, states, after):
                yield await model.among(JobFilter(states=tuple(states)), job_ids)
                after = job_ids[-1]
