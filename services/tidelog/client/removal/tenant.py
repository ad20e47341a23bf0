"""`Tenant`: which jobs and schedules belong to a concurrency key."""

from collections.abc import AsyncIterator, Iterable
from dataclasses import replace

from tidelog.client.reading import ReadModel
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.started_for import started_for_tag
from tidelog_events.states import JobState
from tidelog_postgres.paging import MAX_PAGE
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobSummary


class Tenant:
    """It owns what has its key, and what was started for it without any key."""

    def __init__(self, key: str) -> None:
        self.key = key
        self._tag = started_for_tag(key)

    def owns(self, item: JobSummary | ScheduleView) -> bool:
        """Whether a job or a schedule is removed with the tenant."""
        if item.concurrency_key is None:
            return self.has_started(item)
        return item.concurrency_key == self.key

    def has_started(self, item: JobSummary | ScheduleView) -> bool:
        """Whether one of its jobs has started a job or a schedule, and has not passed the key on."""
        return self._tag in item.tags

    def filters(self, states: Iterable[JobState] = ()) -> tuple[JobFilter, JobFilter]:
        """The two lists of its jobs. That without a key comes first, because no suspension holds it."""
        wanted = tuple(sorted(states))
        return (
            JobFilter(states=wanted, any_tag=((self._tag,),), lacks_concurrency_key=True),
            JobFilter(states=wanted, concurrency_key=self.key),
        )

    async def pages(
        self, model: ReadModel, states: Iterable[JobState] = ()
    ) -> AsyncIterator[list[JobSummary]]:
        """Its jobs in some states, or all of them."""
        for filters in self.filters(states):
            async for jobs in _pages(model, filters):
                yield jobs

    async def started_with_other_keys(self, model: ReadModel) -> AsyncIterator[JobSummary]:
        """The jobs that were started for it, but belong to another key."""
        async for jobs in _pages(model, JobFilter(any_tag=((self._tag,),))):
            for job in jobs:
                if not self.owns(job):
                    yield job


async def _pages(model: ReadModel, filters: JobFilter) -> AsyncIterator[list[JobSummary]]:
    """The earliest come first. Jobs mostly move forward in a list, so one that changes is still found."""
    after = None
    while True:
        page = await model.page(replace(filters, order=JobOrder.EARLIEST), limit=MAX_PAGE, after=after)
        if page.jobs:
            yield page.jobs
        if (after := page.after) is None:
            return
