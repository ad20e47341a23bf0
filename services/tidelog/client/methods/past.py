"""The methods of `Client` that read the past."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from typing import TYPE_CHECKING, NotRequired, TypedDict, Unpack

from tidelog.client.building.checking import check_time
from tidelog.client.building.job_options import TagLike
from tidelog.client.errors import InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.client.lists.job_query import read_filters
from tidelog.client.methods.base import ClientBase
from tidelog.client.reading import ReadModel, Reads
from tidelog.explain.past.answers import KeyUsage, PastJob, PastQuestion
from tidelog.explain.unknown_queue import unknown_queue
from tidelog_events.identity import QueueName
from tidelog_events.instants import LAST_INSTANT, format_instant

if TYPE_CHECKING:
    from tidelog.explain.past.worksheet import Worksheet


class PastFilters(TypedDict):
    """The keyword arguments of `Client.past_jobs` that select jobs."""

    since: datetime
    until: NotRequired[datetime | None]
    queue: NotRequired[str | None]
    concurrency_key: NotRequired[str | None]
    tags: NotRequired[Sequence[TagLike]]
    any_tags: NotRequired[Sequence[TagLike]]


class PastMethods(ClientBase):
    """Reads what the jobs of a period did."""

    async def past_jobs(
        self,
        *,
        allow_gaps: bool = False,
        on_progress: Callable[[int, int], None] | None = None,
        **filters: Unpack[PastFilters],
    ) -> AsyncIterator[PastJob]:
        """Yield the jobs whose state changed in a period, even purged ones, in the order of their enqueues.

        It reads the whole period from the log before it yields the first job. Name the `queue` if you can,
        because only its partition is then read.

        Example:
            ```python
            job_id = await client.enqueue(add.job(2, 3), concurrency_key="acme")
            since = (await client.wait(job_id)).enqueued_at.to_datetime()
            jobs = client.past_jobs(since=since, concurrency_key="acme")
            assert [job.state async for job in jobs] == ["Succeeded"]
            ```

        Args:
            since, until: the period starts at `since`, and ends before `until`, or now.
            queue, concurrency_key: only jobs with this value.
            tags, any_tags: as for `jobs`.
            allow_gaps: yield what the log still has, instead of raising `HistoryIncomplete`.
            on_progress: called with the number of records that were read, and the number to read.

        Raises:
            HistoryIncomplete: the log's retention has deleted events that the answer may need.
            InvalidCommand: a filter is malformed, or the period is empty.
            UnknownQueue: there is no such queue. If the period has no job of the queue, the tables decide
                that, so the errors of `get` are possible too.
            LogUnavailable: the log does not respond.
            ProjectionBehind: no engine has decided this client's enqueues in time.
        """
        async with self._answer(past_question(by_key=False, **filters), allow_gaps, on_progress) as sheet:
            async for jobs in sheet.jobs():
                for job in jobs:
                    yield job

    async def key_usage(
        self,
        *,
        allow_gaps: bool = False,
        on_progress: Callable[[int, int], None] | None = None,
        **filters: Unpack[PastFilters],
    ) -> AsyncIterator[KeyUsage]:
        """Yield the usage of each concurrency key of each queue in a period, sorted by queue and key.

        Whole hours of UTC come from the tables, which is fast and outlasts the log. Parts of hours, hours
        that the tables lack, and questions with tags are read from the log.

        It takes the arguments of `past_jobs`, and raises its errors.
        """
        async with self._answer(past_question(by_key=True, **filters), allow_gaps, on_progress) as sheet:
            async for keys in sheet.usage():
                for usage in keys:
                    yield usage

    @asynccontextmanager
    async def _answer(
        self, question: PastQuestion, allow_gaps: bool, on_progress: Callable[[int, int], None] | None
    ) -> AsyncIterator[Worksheet]:
        from tidelog.explain.past.worksheet import Worksheet  # it needs sqlite3

        await self.reads.log_showing(Writes.OWN_ACCEPTED, question.queue)
        with Worksheet(question) as sheet:
            await self._read_past(sheet, on_progress or (lambda *_: None))
            await check_queue_exists(self.reads, sheet)
            if not allow_gaps and (gaps := sheet.gaps) is not None:
                gaps.add_note("To get what the log still has, pass allow_gaps=True.")
                raise gaps
            yield sheet


async def check_queue_exists(reads: Reads[ReadModel], sheet: Worksheet) -> None:
    """Raise `UnknownQueue` if a filled worksheet is empty only because its queue is misspelt."""
    if (queue := sheet.question.queue) is None or sheet.has_jobs:
        return

    async def lookup(model: ReadModel) -> QueueName | None:
        return queue if await model.has_queue(queue) else None

    if await reads.find(Writes.NONE, queue, lookup) is None:
        raise unknown_queue(queue)


def past_question(
    *,
    by_key: bool,
    since: datetime,
    until: datetime | None = None,
    queue: str | None = None,
    concurrency_key: str | None = None,
    tags: Sequence[TagLike] | None = None,
    any_tags: Sequence[TagLike] | None = None,
) -> PastQuestion:
    """The question for the arguments of `Client.past_jobs`. Raises as that method."""
    start = check_time("since", since)
    found = read_filters(queue=queue, tags=tags, any_tags=any_tags, until=until)
    end = LAST_INSTANT if found.until is None else found.until
    if start >= end:
        raise InvalidCommand("since", f"the period is empty: since must be before {format_instant(end)}")
    key: object = concurrency_key
    if not isinstance(key, str | None) or key == "":
        raise InvalidCommand("concurrency_key", f"the key is {key!r}; it must be a string, and not empty")
    return PastQuestion(
        since=start,
        until=end,
        queue=found.queue,
        concurrency_key=concurrency_key,
        tag_groups=found.any_tag,
        by_key=by_key,
    )
