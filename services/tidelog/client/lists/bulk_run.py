"""`BulkRun`: one call of an action on a list.

Most actions go through the list once. The cancel of jobs that have not ended needs more: see `cancelling.py`.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from tidelog.client.building.ids import new_id
from tidelog.client.errors import InvalidCommand
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import (
    CANCEL,
    RESCHEDULE,
    REVIVE,
    BulkAction,
    BulkResult,
    add_results,
    narrow,
)
from tidelog.client.lists.bulk_snapshot import BulkSnapshot
from tidelog.client.lists.cancelling import CURSOR_MARK, Cancellation
from tidelog.client.lists.list_access import ListAccess
from tidelog.client.rerun import rerun_all
from tidelog.util.formatting import plural
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId
from tidelog_events.instants import Instant
from tidelog_events.replies import Result
from tidelog_events.states import TERMINAL_STATES
from tidelog_postgres.paging import MAX_PAGE
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobPage, JobSummary

_CONTINUED: Final = re.compile(r"([0-9]{1,18})\.(.+)")
_BOUNDED: Final = re.compile(r"([0-9]{1,17})~(.+)")


@dataclass
class BulkRun:
    """The fields after `filters` are the arguments of the action's method in `JobList`."""

    action: BulkAction
    access: ListAccess
    filters: JobFilter
    generation: int = 1
    due_time: str | None = None
    oldest_first: bool = False
    actor: str | None = None
    limit: int | None = None
    after: str | None = None
    dry_run: bool = False
    snapshot: str | None = None
    bulk_id: str | None = None
    on_progress: Callable[[BulkResult], object] | None = None

    def __post_init__(self) -> None:
        self.filters = narrow(self.filters, self.action, oldest_first=self.oldest_first)
        self._total = BulkResult(after=self.after, bulk_id=new_id() if self.bulk_id is None else self.bulk_id)
        self._prefix = f"{self._total.bulk_id}-"

    async def run(self) -> BulkResult:
        """Apply the action. An error gets a note that says how far it came."""
        name = self.action.name
        known = None if self.snapshot is None else BulkSnapshot.read(self.snapshot, name, self.filters)
        if self.action is RESCHEDULE and self.after is not None and known is None and not self.dry_run:
            raise InvalidCommand(
                "after", "a reschedule moves jobs within the list, so after needs the snapshot of a dry run"
            )
        try:
            if self.after is None and known is None:  # otherwise an earlier call has selected the jobs
                await self.access.showing(Writes.ALL_DECIDED if self.dry_run else Writes.ALL_ACCEPTED)
            if self.after is None:
                await self.access.showing(Writes.OWN_ACCEPTED)
            if self.action is CANCEL and not self.dry_run and TERMINAL_STATES.isdisjoint(self.filters.states):
                await self._cancel(known)
            else:
                await self._go_through(known)
            self.access.raise_if_behind(self.action, self._total)
        except TidelogError as error:
            if not self.dry_run and (self._total.done or not isinstance(error, InvalidCommand)):
                error.add_note(f"The {name} of {plural(self._total.done, 'other job')} is done.")
            raise
        return self._total

    def _report(self, total: BulkResult) -> None:
        self._total = total
        if self.on_progress is not None:
            self.on_progress(total)

    async def _cancel(self, known: BulkSnapshot | None) -> None:
        cancellation = Cancellation(self.access, self.filters, self.actor, self._prefix)
        if self.after is not None and self.after.startswith(CURSOR_MARK):
            cancellation.resume(self.after, known)
        elif known is not None:
            cancellation.begin(known, is_confirmed=True)
        else:  # the cursor of a dry run says where in the list to begin
            positions = await self.access.positions()
            cancellation.begin(BulkSnapshot.take(CANCEL.name, self.filters, positions, start=self.after))
        async for total in cancellation.run(self._total, self.limit):
            self._report(total)

    async def _go_through(self, known: BulkSnapshot | None) -> None:
        """Go through the list once. The jobs that have to wait for its end are held back, and sent last."""
        walk = await self._begin_walk(known)
        held = await self._act_on_pages(walk)
        if held:
            await self._act_on_held(walk, held)

    async def _begin_walk(self, known: BulkSnapshot | None) -> _Walk:
        after = self.after
        if self.action is CANCEL and after is not None and after.startswith(CURSOR_MARK):
            after = None  # the cursor of a `Cancellation` names no place in the list
        filters = self.filters
        until = None
        if self.oldest_first:
            until, after = await self._bound(after)
        if until:
            filters = replace(filters, until=min(until, filters.until or until))
        selection: _Selection
        if self.dry_run:
            known = known or BulkSnapshot.take(
                self.action.name, self.filters, await self.access.positions(), start=after
            )
            selection = _Counting(known, after)
        elif known is None:
            selection = _Selection(after)
        else:
            selection = _Confirmed(known, after, filters.order)
        return _Walk(filters if known is None else known.narrow(filters), selection, until)

    async def _act_on_pages(self, walk: _Walk) -> list[JobSummary]:
        """Act on each page, up to the limit. Returns the jobs that were held back."""
        held: dict[JobId, JobSummary] = {}
        seen = 0
        while self.limit is None or seen < self.limit:
            size = MAX_PAGE if self.limit is None else min(self.limit - seen, MAX_PAGE)
            page, spared = await self._page(walk.filters, size, walk.selection.cursor)
            seen += len(page.jobs)  # spared jobs stay listed, so they would use up the limit of every repeat
            jobs = walk.selection.select(page)
            spared = list(filter(walk.selection.reaches, spared))
            self._total = replace(self._total, spared=self._total.spared + len(spared))
            if not self.dry_run:
                held |= {job.job_id: job for job in jobs if self.action.waits_for_list(job)}
            jobs = [job for job in jobs if job.job_id not in held]
            await self._act(walk, jobs, is_reversed=not self.oldest_first, is_complete=not held)
            if walk.selection.cursor is None:
                break
        return list(held.values())

    async def _act_on_held(self, walk: _Walk, held: list[JobSummary]) -> None:
        """Act on the jobs that were held back, in the order of their enqueues."""
        jobs = sorted(held, key=lambda job: job.enqueue_sequence)
        if self.action is REVIVE:
            jobs = await self._revive(jobs)
        for start in range(0, len(jobs) or 1, MAX_PAGE):  # even without jobs, the result must be completed
            end = start + MAX_PAGE
            await self._act(walk, jobs[start:end], is_reversed=False, is_complete=end >= len(jobs))

    async def _act(
        self, walk: _Walk, jobs: Sequence[JobSummary], *, is_reversed: bool, is_complete: bool
    ) -> None:
        """Act on some jobs, and report the result. `is_complete`: no job that was read is still held back."""
        results = await self._send(jobs, is_reversed=is_reversed)
        total = add_results(self._total, self.action, [job.job_id for job in jobs], results)
        if self.dry_run:
            total = replace(total, done=0)
        if is_complete:
            # Advance `after` only now, so that it never passes jobs that are still held back.
            total = walk.complete(total)
        if jobs or is_complete:
            self._report(total)

    async def _page(
        self, filters: JobFilter, most: int, after: str | None
    ) -> tuple[JobPage, list[JobSummary]]:
        """The next jobs that the action applies to, and the spared ones among them, which may be many."""
        size = most if self.action.spares is None else MAX_PAGE
        while True:
            page = await self.access.page(filters, limit=size, after=after)
            jobs, spared = await self.access.spare(self.action, [*filter(self.action.applies_to, page.jobs)])
            if len(jobs) <= most:
                return JobPage(jobs, page.after), spared
            size = page.jobs.index(jobs[most])

    async def _send(self, jobs: Sequence[JobSummary], *, is_reversed: bool = False) -> list[Result]:
        if self.action.command is None:
            return await rerun_all(
                self.access.dispatcher,
                await self.access.showing(Writes.NONE),
                [job.job_id for job in jobs],
                actor=self.actor,
                generation=self.generation,
                bulk_id=self._prefix,
                is_reversed=is_reversed,
                dry_run=self.dry_run,
                timeout=self.access.timeout,
            )
        if self.dry_run:
            return []
        fields = {"due_time": self.due_time} if self.action is RESCHEDULE else {}
        return await self.access.send(self.action, jobs, self.actor, self._prefix, **fields)

    async def _revive(self, jobs: list[JobSummary]) -> list[JobSummary]:
        """Revive jobs as long as that succeeds for some, and return the rest.

        A job is refused while its parent is still Cancelled, and partitions decide in no common order.
        """
        while True:
            revived: set[JobId] = set()
            for start in range(0, len(jobs), MAX_PAGE):
                some = jobs[start : start + MAX_PAGE]
                results = zip(some, await self._send(some), strict=True)
                done = [job.job_id for job, result in results if result is Result.REVIVED]
                revived.update(done)
                self._report(add_results(self._total, REVIVE, done, [Result.REVIVED] * len(done)))
            if not revived:
                return jobs
            jobs = [job for job in jobs if job.job_id not in revived]

    async def _bound(self, after: str | None) -> tuple[Instant, str | None]:
        """Find the time at which an `oldest_first` action stops. Also returns the cursor without that time.

        Without this bound, the action would reach the copies that it has created, and the requeued jobs that
        have failed again.
        """
        if after is not None:
            if (bounded := _BOUNDED.fullmatch(after)) is None:
                raise InvalidCommand("after", "after must come from a call with oldest_first")
            return Instant(int(bounded[1])), bounded[2]
        while True:
            page = await self.access.page(replace(self.filters, order=JobOrder.LATEST), limit=1, after=after)
            if page.jobs or (after := page.after) is None:
                return Instant(page.jobs[0].at + 1 if page.jobs else 1), None


@dataclass(frozen=True, slots=True)
class _Walk:
    """One way through a list.

    Attributes:
        filters: those of the action, within the times of its snapshot and `until`.
        selection: chooses the jobs of each page, and has the cursor.
        until: the time at which an `oldest_first` action stops. None for other actions.
    """

    filters: JobFilter
    selection: _Selection
    until: Instant | None

    def complete(self, total: BulkResult) -> BulkResult:
        """The result after the pages so far, with the cursor at which the next call continues."""
        total = self.selection.complete(total)
        if self.until is None or total.after is None:
            return total
        return replace(total, after=f"{self.until}~{total.after}")


class _Selection:
    """Chooses the jobs of each page for an action: here, all of them. `cursor` leads to the next page."""

    def __init__(self, after: str | None) -> None:
        self.cursor = after
        self.found = 0

    def select(self, page: JobPage) -> list[JobSummary]:
        """The jobs of the next page to act on."""
        self.cursor = page.after
        return page.jobs

    def reaches(self, _: JobSummary, /) -> bool:
        """Whether a job is in the part of the list that the action goes through."""
        return True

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
        self.found = 0 if continued is None else int(continued[1])
        self._newer = 0

    def reaches(self, job: JobSummary, /) -> bool:
        return self._snapshot.reaches(job, self._order)

    def select(self, page: JobPage) -> list[JobSummary]:
        reached = list(filter(self.reaches, page.jobs))
        self.cursor = page.after if len(reached) == len(page.jobs) else None
        jobs = list(filter(self._snapshot.is_unchanged, reached))
        self.found += len(jobs)
        self._newer += len(reached) - len(jobs)
        return jobs

    def complete(self, total: BulkResult) -> BulkResult:
        if self.cursor is not None:
            return replace(total, after=f"{self.found}.{self.cursor}", newer=self._newer)
        missing = max((self._snapshot.count or 0) - self.found, 0)
        return replace(total, after=None, newer=self._newer, changed=total.changed + missing)
