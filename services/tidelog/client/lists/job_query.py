"""`JobList`: the jobs that match some filters. It lists them, and applies an action to all of them."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, Literal, TypedDict, Unpack

import msgspec

from tidelog.client.building.checking import check_queue, check_time
from tidelog.client.building.ids import new_id
from tidelog.client.building.newjob import TagLike, encoded_tags
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCommand, unexpected_reply
from tidelog.client.lists.bulk_snapshot import BulkSnapshot
from tidelog.client.lists.payload_search import payload_test
from tidelog.client.reading import Reads
from tidelog.client.rerun import check_generation, rerun_all
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.util.formatting import plural
from tidelog_events import identity
from tidelog_events.bounds import MAX_TAG_CHARS
from tidelog_events.commands import Cancel, Purge, Requeue
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, ScheduleId, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.replies import Reply, Result
from tidelog_events.spellings import in_seconds, parse_state
from tidelog_events.states import REQUEUEABLE_STATES, TERMINAL_STATES, JobState
from tidelog_events.wire import Tag, plain, read_tag
from tidelog_projections.postgres.paging import DEFAULT_PAGE, MAX_PAGE
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobPage, JobSummary
from tidelog_projections.read.payloads import PayloadTest

_logger = logging.getLogger("tidelog.client.client")

_MAX_TAG_TEXT: Final = 2 * MAX_TAG_CHARS + 1
_CONTINUED: Final = re.compile(r"([0-9]{1,18})\.(.+)")
_BOUNDED: Final = re.compile(r"([0-9]{1,17})~(.+)")
MAX_SKIPPED: Final = 100
"""How many jobs a `BulkResult` names."""


class JobFilters(TypedDict, total=False):
    """The keyword arguments of `Client.jobs`."""

    states: Iterable[JobState | str]
    queue: str | None
    wire_name: str | None
    tags: Sequence[TagLike]
    workflow_id: str | None
    member_of: str | None
    schedule_id: str | None
    worker_id: str | None
    failure_group: str | None
    retrying: bool
    since: datetime | None
    until: datetime | None
    order: Literal["latest", "earliest"]


class BulkOptions(TypedDict, total=False):
    """The keyword arguments of `JobList.cancel`, `requeue`, `purge` and `rerun`."""

    actor: str | None
    limit: int | None
    after: str | None
    dry_run: bool
    snapshot: str | None
    bulk_id: str | None
    on_progress: Callable[[BulkResult], object] | None
    timeout: float | timedelta


@dataclass(frozen=True, slots=True)
class BulkResult:
    """What an action did to the jobs of a list.

    Attributes:
        matched: how many jobs were found, without the `newer` ones.
        done: how many of them were cancelled (or asked to stop), requeued, purged or copied.
        changed: how many had changed since they were read, or since the `snapshot`. Nothing happened to them.
        refused: how many an engine refused, for example to requeue, because their unique key is taken.
            For a rerun, also the jobs that already have their copy (`Duplicate`) or cannot be copied
            (`Invalid`).
        skipped: the first 100 jobs that had changed or were refused, with the result.
        after: continue here to find the next jobs. None if there are no more.
        bulk_id: the prefix of the command ids. Use it to find them in the table `audit`.
        newer: how many jobs match now, but have arrived or changed since the `snapshot`. Nothing happened to
            them.
        snapshot: after a dry run, a token for the jobs that it has counted. Otherwise None.
    """

    matched: int = 0
    done: int = 0
    changed: int = 0
    refused: int = 0
    skipped: tuple[tuple[JobId, Result], ...] = ()
    after: str | None = None
    bulk_id: str = ""
    newer: int = 0
    snapshot: str | None = None


@dataclass(frozen=True, slots=True)
class BulkAction:
    """What can be done to all jobs of a list.

    Attributes:
        name: also the method of `JobList`.
        command: what is sent about each job. None for a rerun, which enqueues copies.
        states: the states of the jobs to which it applies.
        done: the results if it had an effect.
        refused: the results if it did not apply.
        default_states: the states to use if the list names none. Empty means all of `states`.
        joins_lines: whether it may put jobs at the end of the line of their order key.
    """

    name: str
    command: type[Cancel | Requeue | Purge] | None
    states: frozenset[JobState]
    done: Set[Result]
    refused: Set[Result]
    default_states: tuple[JobState, ...] = ()
    joins_lines: bool = False


CANCEL: Final = BulkAction(
    "cancel",
    Cancel,
    frozenset(JobState) - TERMINAL_STATES,
    {Result.CANCELLED_IMMEDIATELY, Result.CANCELLATION_REQUESTED},
    {Result.NOT_CANCELLABLE},
)
REQUEUE: Final = BulkAction(
    "requeue", Requeue, REQUEUEABLE_STATES, {Result.REQUEUED}, {Result.NOT_REQUEUEABLE}, joins_lines=True
)
PURGE: Final = BulkAction("purge", Purge, TERMINAL_STATES, {Result.PURGED}, {Result.NOT_PURGEABLE})
RERUN: Final = BulkAction(
    "rerun",
    None,
    TERMINAL_STATES,
    {Result.OK},
    {Result.DUPLICATE, Result.CONFLICT, Result.INVALID},
    default_states=(JobState.SUCCEEDED,),
    joins_lines=True,
)
ACTIONS: Final = {action.name: action for action in (CANCEL, REQUEUE, RERUN, PURGE)}


class JobList:
    """The jobs that match some filters, without payloads and outputs. `Client.jobs` returns it.

    ```python
    async for job in client.jobs(queue="billing", states=["DeadLettered"]):
        print(job.job_id, job.last_error)
    result = await client.jobs(queue="billing", states=["DeadLettered"]).requeue(actor="ann")
    ```
    """

    def __init__(
        self, filters: JobFilter, dispatcher: Dispatcher, reads: Reads, empty_filters: Sequence[str] = ()
    ) -> None:
        self._empty_filters = empty_filters
        self._filters = filters
        self._dispatcher = dispatcher
        self._reads = reads
        self._partition = None if filters.queue is None else dispatcher.partition(filters.queue)

    async def __aiter__(self) -> AsyncIterator[JobSummary]:
        """Every job, read page by page. Jobs that change meanwhile may be missing.

        With the order `"earliest"`, they may also come twice.

        Raises the errors of `page`.
        """
        after: str | None = None
        while True:
            page = await self.page(limit=MAX_PAGE, after=after)
            for job in page.jobs:
                yield job
            if (after := page.after) is None:
                return

    async def page(
        self,
        *,
        arguments: str | None = None,
        limit: int = DEFAULT_PAGE,
        after: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> JobPage:
        """Read one page.

        A page may have fewer jobs than `limit`, or none, even if more follow. It is the last one only if its
        `after` is None.

        Args:
            arguments: only jobs whose arguments contain this string, or the field `name=value`. A page
                searches at most 10,000 jobs, and finds no encrypted ones.
            limit: 1 to 500.
            after: the `after` of the last page.
            timeout: as for `Client.get`.

        Raises:
            InvalidCommand: `arguments` has more than 5 words or 200 characters.
            InvalidQuery: the limit is out of bounds, or `after` belongs to other filters.
            ProjectionBehind: as for `Client.get`.
        """
        test = payload_test(arguments) if arguments else None
        return await self._read(self._filters, test, limit=limit, after=after, timeout=in_seconds(timeout))

    async def cancel(self, **options: Unpack[BulkOptions]) -> BulkResult:
        """Cancel all jobs of the list that have not ended. Workers are asked to stop those that run.

        A job that has changed since it was read is not touched. So it is safe to repeat the call, even after
        an error or a crash.

        Args:
            actor: who does it. Stored as the jobs' terminal cause.
            limit: the most jobs to look at. The latest come first, as in the list.
            after: the `after` of an earlier result, to continue there.
            dry_run: only count the jobs.
            snapshot: the `snapshot` of a dry run with the same filters. Then only jobs that it has counted,
                and that have not changed since, are touched. It includes the `limit` of the dry run. A dry
                run that continues `after` another one adds its jobs to that one's snapshot.
            bulk_id: the prefix of the command ids, up to 60 characters. Random by default.
            on_progress: called with the result so far, after each 500 jobs.
            timeout: seconds without any reply after which the call ends.

        Raises:
            InvalidCommand: none of the `states` of the list can be cancelled, or `snapshot` belongs to
                another action or other filters.
            ReplyTimeout: engines did not reply. Some jobs may be cancelled.
            InvalidQuery, ProjectionBehind: as for `page`.
        """
        return await self._apply(CANCEL, **options)

    async def requeue(self, *, oldest_first: bool = False, **options: Unpack[BulkOptions]) -> BulkResult:
        """Requeue all dead-lettered and quarantined jobs of the list. Options and errors as for `cancel`.

        Within a call, the jobs of an order key are requeued in the order in which they were enqueued.

        Args:
            oldest_first: `limit` and `after` begin with the job that has ended first. Use it to keep the
                order of a key across several calls, and pass it to their dry run too.
        """
        return await self._apply(REQUEUE, oldest_first=oldest_first, **options)

    async def purge(self, **options: Unpack[BulkOptions]) -> BulkResult:
        """Delete all jobs of the list that have ended. Options and errors as for `cancel`."""
        return await self._apply(PURGE, **options)

    async def rerun(
        self, *, generation: int = 1, oldest_first: bool = False, **options: Unpack[BulkOptions]
    ) -> BulkResult:
        """Enqueue a copy of each job of the list, as `Client.rerun`. Options and errors as for `cancel`.

        Unless the list names `states`, only jobs that have succeeded are copied. A dry run also counts the
        jobs that would be `refused`.

        Args:
            generation: each original job gets one copy with this number, so it is safe to repeat the call. To
                run the same jobs once more, pass the next number.
            oldest_first: as for `requeue`.
        """
        return await self._apply(
            RERUN, generation=check_generation(generation), oldest_first=oldest_first, **options
        )

    async def _read(
        self,
        filters: JobFilter,
        test: PayloadTest | None = None,
        *,
        limit: int,
        after: str | None,
        timeout: float,
    ) -> JobPage:
        """Only the first page waits for the effects of the client's commands."""
        if after is None:
            await self._reads.catch_up(self._partition, timeout)
        page = await (await self._reads.model()).page(filters, test, limit=limit, after=after)
        return JobPage(list(map(plain, page.jobs)), page.after)

    async def _positions(self, timeout: float) -> dict[identity.Partition, identity.Sequence]:
        """The last event that can be read, in each partition of the list."""
        found = await (await self._reads.current(self._partition, timeout)).positions()
        return {
            each: position.sequence for each, position in found.items() if self._partition in {None, each}
        }

    def _warn_of_empty_filters(self, action: BulkAction) -> None:
        message = "The filter `%s` of this %s is empty, so it matches every job. If you mean that, omit it."
        for name in self._empty_filters:
            _logger.warning(message, name, action.name)

    async def _apply(
        self,
        action: BulkAction,
        *,
        generation: int = 1,
        oldest_first: bool = False,
        actor: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        dry_run: bool = False,
        snapshot: str | None = None,
        bulk_id: str | None = None,
        on_progress: Callable[[BulkResult], object] | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> BulkResult:
        self._warn_of_empty_filters(action)
        seconds = in_seconds(timeout)
        filters = narrow(self._filters, action, oldest_first=oldest_first)
        total = BulkResult(after=after, bulk_id=new_id() if bulk_id is None else bulk_id)
        known = None if snapshot is None else BulkSnapshot.read(snapshot, action.name, filters)
        until, after = await self._bound(filters, after, seconds) if oldest_first else (None, after)
        selection: _Selection
        if dry_run:
            if known is None:
                positions = await self._positions(seconds)
                known = BulkSnapshot.take(action.name, filters, positions, start=after)
            selection = _Counting(known, after)
        else:
            selection = _Selection(after) if known is None else _Confirmed(known, after, filters.order)
        filters = replace(filters, until=min(filter(None, (until, filters.until)), default=filters.until))
        filters = filters if known is None else known.narrow(filters)

        async def act(jobs: Sequence[JobSummary], *, is_reversed: bool, is_complete: bool) -> None:
            nonlocal total
            results: list[Result] = []
            prefix = f"{total.bulk_id}-"
            try:
                if action.command is None:
                    results = await rerun_all(
                        self._dispatcher,
                        await self._reads.model(),
                        [job.job_id for job in jobs],
                        actor=actor,
                        generation=generation,
                        bulk_id=prefix,
                        is_reversed=is_reversed,
                        dry_run=dry_run,
                        timeout=seconds,
                    )
                elif not dry_run:
                    replies = await self._dispatcher.control_all(
                        action.command, jobs, actor, seconds, bulk_id=prefix
                    )
                    results = _results(action, jobs, replies)
            except TidelogError as error:
                error.add_note(f"The {action.name} of {plural(total.done, 'other job')} is done.")
                raise
            total = _add(total, action, jobs, results, dry_run=dry_run)
            if is_complete:
                # Advance `after` only now, so that it never passes jobs that are still held back.
                total = selection.complete(total)
                if until is not None and total.after is not None:
                    total = replace(total, after=f"{until}~{total.after}")
            if on_progress is not None and (jobs or is_complete):
                on_progress(total)

        held: list[JobSummary] = []
        seen = 0
        while limit is None or seen < limit:
            size = MAX_PAGE if limit is None else min(limit - seen, MAX_PAGE)
            page = await self._read(filters, limit=size, after=selection.cursor, timeout=seconds)
            seen += len(page.jobs)
            jobs = selection.select(page)
            if action.joins_lines and not dry_run:  # a later page may have an earlier job of the key
                held += [job for job in jobs if job.order_key is not None]
                jobs = [job for job in jobs if job.order_key is None]
            await act(jobs, is_reversed=not oldest_first, is_complete=not held)
            if selection.cursor is None:
                break
        held.sort(key=lambda job: job.enqueue_sequence)
        for start in range(0, len(held), MAX_PAGE):
            end = start + MAX_PAGE
            await act(held[start:end], is_reversed=False, is_complete=end >= len(held))
        return total

    async def _bound(
        self, filters: JobFilter, after: str | None, timeout: float
    ) -> tuple[Instant, str | None]:
        """Find the time at which an `oldest_first` action stops. Also returns the cursor without that time.

        Without this bound, the action would reach the copies that it has created, and the requeued jobs that
        have failed again.
        """
        if after is not None:
            if (bounded := _BOUNDED.fullmatch(after)) is None:
                raise InvalidCommand("after", "after must come from a call with oldest_first")
            return Instant(int(bounded[1])), bounded[2]
        while True:
            page = await self._read(
                replace(filters, order=JobOrder.LATEST), limit=1, after=after, timeout=timeout
            )
            if page.jobs or (after := page.after) is None:
                return Instant(page.jobs[0].at + 1 if page.jobs else 1), None


class _Selection:
    """Chooses the jobs of each page for an action: here, all of them. `cursor` leads to the next page."""

    def __init__(self, after: str | None) -> None:
        self.cursor = after

    def select(self, page: JobPage) -> list[JobSummary]:
        """The jobs of the next page to act on."""
        self.cursor = page.after
        return page.jobs

    def complete(self, total: BulkResult) -> BulkResult:
        """The result after that page, with what only the selection knows."""
        return replace(total, after=self.cursor)


class _Counting(_Selection):
    """The selection of a dry run. It adds the jobs to a snapshot."""

    def __init__(self, snapshot: BulkSnapshot, after: str | None) -> None:
        super().__init__(snapshot.start if after is None else after)
        self._snapshot = snapshot
        self._count = 0 if after is None else snapshot.count or 0
        self._end: tuple[int, str] | None = snapshot.end
        self._newer = 0

    def select(self, page: JobPage) -> list[JobSummary]:
        jobs = list(filter(self._snapshot.is_unchanged, super().select(page)))
        self._count += len(jobs)
        self._newer += len(page.jobs) - len(jobs)
        if page.jobs:
            self._end = int(page.jobs[-1].at), page.jobs[-1].job_id
        return jobs

    def complete(self, total: BulkResult) -> BulkResult:
        end = None if self.cursor is None else self._end
        snapshot = msgspec.structs.replace(self._snapshot, count=self._count, end=end)
        return replace(total, after=self.cursor, newer=self._newer, snapshot=str(snapshot))


class _Confirmed(_Selection):
    """Only the jobs of a snapshot.

    Jobs that have left the list are noticed only at its end, so the cursor carries the count so far.
    """

    def __init__(self, snapshot: BulkSnapshot, after: str | None, order: JobOrder) -> None:
        self._order = order
        continued = _CONTINUED.fullmatch(after or "")
        super().__init__(snapshot.start if continued is None else continued[2])
        self._snapshot = snapshot
        self._found = 0 if continued is None else int(continued[1])
        self._newer = 0

    def select(self, page: JobPage) -> list[JobSummary]:
        reached = [job for job in page.jobs if self._snapshot.reaches(job, self._order)]
        self.cursor = page.after if len(reached) == len(page.jobs) else None
        jobs = list(filter(self._snapshot.is_unchanged, reached))
        self._found += len(jobs)
        self._newer += len(reached) - len(jobs)
        return jobs

    def complete(self, total: BulkResult) -> BulkResult:
        if self.cursor is not None:
            return replace(total, after=f"{self._found}.{self.cursor}", newer=self._newer)
        missing = max((self._snapshot.count or 0) - self._found, 0)
        return replace(total, after=None, newer=self._newer, changed=total.changed + missing)


def narrow(filters: JobFilter, action: BulkAction, *, oldest_first: bool = False) -> JobFilter:
    """The jobs to which an action applies.

    By default the latest come first: a job that changes moves to the start, so that it is not found again.
    """
    states = tuple(
        sorted(action.states.intersection(filters.states or action.default_states or action.states))
    )
    if action is CANCEL and not states:  # dead letters run their undos, but only if they were asked for
        states = tuple(sorted(REQUEUEABLE_STATES.intersection(filters.states)))
    if not states:
        raise InvalidCommand(
            "states",
            f"jobs that are {' or '.join(filters.states)} cannot be affected by {action.name}. It "
            f"applies to {', '.join(sorted(action.states))}",
        )
    return replace(filters, states=states, order=JobOrder.EARLIEST if oldest_first else JobOrder.LATEST)


def _results(action: BulkAction, jobs: Sequence[JobSummary], replies: Sequence[Reply]) -> list[Result]:
    for job, reply in zip(jobs, replies, strict=True):
        if reply.result not in {*action.done, *action.refused, Result.CHANGED}:
            raise unexpected_reply(reply, f"{action.name} of {job.job_id}")
    return [reply.result for reply in replies]


def _add(
    total: BulkResult,
    action: BulkAction,
    jobs: Sequence[JobSummary],
    results: Sequence[Result],
    *,
    dry_run: bool,
) -> BulkResult:
    """The result after another page."""
    skipped = [
        (job.job_id, result) for job, result in zip(jobs, results, strict=False) if result not in action.done
    ]
    changed = results.count(Result.CHANGED)
    return replace(
        total,
        matched=total.matched + len(jobs),
        done=0 if dry_run else total.done + len(results) - len(skipped),
        changed=total.changed + changed,
        refused=total.refused + len(skipped) - changed,
        skipped=(*total.skipped, *skipped)[:MAX_SKIPPED],
    )


def read_filters(
    *,
    states: Iterable[JobState | str] = (),
    queue: str | None = None,
    wire_name: str | None = None,
    tags: Sequence[TagLike] = (),
    workflow_id: str | None = None,
    member_of: str | None = None,
    schedule_id: str | None = None,
    worker_id: str | None = None,
    failure_group: str | None = None,
    retrying: bool = False,
    since: datetime | None = None,
    until: datetime | None = None,
    order: Literal["latest", "earliest"] | JobOrder = JobOrder.LATEST,
) -> JobFilter:
    """The filter for the arguments of `Client.jobs`. Raises as that method."""
    if isinstance(states, str):
        raise InvalidCommand("states", f"states is {states!r}; it must be a list: [{states!r}]")
    return JobFilter(
        states=tuple(map(parse_state, states)),
        queue=None if queue is None else check_queue(queue),
        wire_name=wire_name,
        any_tag=tuple(map(read_tag, encoded_tags(tags))),
        workflow_id=workflow_id,
        member_of=None if member_of is None else JobId(member_of),
        schedule_id=None if schedule_id is None else ScheduleId(schedule_id),
        worker_id=None if worker_id is None else WorkerId(worker_id),
        failure_group=failure_group,
        retrying=retrying,
        since=None if since is None else check_time("since", since),
        until=None if until is None else check_time("until", until),
        order=JobOrder(order),
    )


def matching_tags(text: str) -> tuple[Tag, ...]:
    """The tags that a user may mean by this string. `KEY=VALUE` is a pair, or a label with an equals sign.

    The key may have one too: `a=b=c` is a pair in two ways.

    Raises:
        InvalidCommand: the string is longer than any tag.
    """
    if len(text) > _MAX_TAG_TEXT:
        raise InvalidCommand(
            "tag", f"tag has {len(text):,} characters; KEY=VALUE has at most {_MAX_TAG_TEXT}"
        )
    pairs = [(text[: found.start()], text[found.end() :]) for found in re.finditer("=", text)]
    return (text, *(pair for pair in pairs if all(1 <= len(part) <= MAX_TAG_CHARS for part in pair)))
