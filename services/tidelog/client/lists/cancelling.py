"""Cancels many jobs without starting or missing one (docs/contract/client.md#cancelling-a-list).

The end of a job starts those that wait for it. So the stages of a cancel go through the AwaitingParent jobs,
then the Scheduled ones, and last those that hold a worker or a limit. Within a page, a job comes after all
selected jobs that wait for it, wherever these are in the list. A caller brings its children along, because
its end would take them out of the list uncounted.

A job that runs or fails moves within the list, past the cursor. So the last stages are sweeps over what is
left, until one finds nothing to cancel. They begin with the earliest job, since jobs mostly move forward.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from itertools import groupby
from types import MappingProxyType
from typing import Any, Final, cast

import msgspec

from tidelog.client.errors import ProjectionBehind
from tidelog.client.lists.bulk_actions import CANCEL, BulkResult, add_results
from tidelog.client.lists.bulk_snapshot import BulkSnapshot
from tidelog.client.lists.list_access import ListAccess
from tidelog.client.reading import ReadModel
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.identity import JobId
from tidelog_events.replies import Result
from tidelog_events.states import LIVE_STATES, JobState
from tidelog_postgres.paging import MAX_PAGE, read_cursor, write_cursor
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobSummary

_logger = logging.getLogger("tidelog.client.client")

CURSOR_MARK: Final = "~"
"""Tells the cursor of a cancel from that of a list."""
STATE_ORDER: Final = (JobState.AWAITING_PARENT, JobState.SCHEDULED, JobState.LEASED)
_WITH_SPARED: Final = re.compile(r"(.+)\.([0-9]{1,18})")
"""A cursor ends with the number of undos only if there are any, so that 0.9.0 can read the others."""
_MAX_TRIES: Final = 3
_MAX_SWEEPS: Final = 10
"""A job that changes faster than Postgres shows it is reported after so many sweeps."""


@dataclass(slots=True)
class _Place:
    """Where a cancel is. This is what its cursor holds.

    Attributes:
        snapshot: the jobs that it selects.
        is_confirmed: whether that snapshot comes from a dry run.
        reported: how many jobs the results of earlier calls have counted.
        cursor: the next page of the stage.
        newer: how many jobs this sweep, or the stages before the first sweep, have not selected.
        has_sent: whether this stage has sent a command.
        is_ahead: whether the last page has cancelled jobs of later pages, which Postgres must show first.
        spared: as `newer`, for the undos.
    """

    snapshot: str = ""
    is_confirmed: bool = False
    reported: int = 0
    stage: int = 0
    cursor: str = ""
    newer: int = 0
    has_sent: bool = False
    is_ahead: bool = False
    spared: int = 0


class Cancellation:
    """One call that cancels the jobs of a list. `filters` must name states, and no terminal ones.

    After `begin` or `resume`, it selects the jobs of a snapshot. Otherwise it selects all jobs, even those
    that arrive meanwhile, and continues until none is left. `on_cancel` is called for each cancelled job.
    """

    def __init__(
        self,
        access: ListAccess,
        filters: JobFilter,
        actor: str | None,
        prefix: str = "",
        on_cancel: Callable[[JobSummary], object] = lambda _: None,
    ) -> None:
        self._access = access
        self._filters = filters
        self._actor = actor
        self._prefix = prefix
        self._on_cancel = on_cancel
        self._timeless = replace(filters, since=None, until=None)
        self._states = [state for state in STATE_ORDER if state in filters.states]
        self._place = _Place()
        self._snapshot: BulkSnapshot | None = None
        self._start: tuple[int, str] | None = None
        self._changed: dict[JobId, Result] = {}  # a sweep may still cancel them
        self._stopping: set[JobId] = set()
        self._is_behind = False

    def begin(self, snapshot: BulkSnapshot, reported: int = 0, *, is_confirmed: bool = False) -> None:
        """Select the jobs of a snapshot. Raises `InvalidQuery` if its start belongs to other filters."""
        self._snapshot, self._place = snapshot, _Place(str(snapshot), is_confirmed, reported)
        if snapshot.start is not None:
            at, job_id = read_cursor(snapshot.start, self._timeless, (int, str))
            self._start = int(at), str(job_id)
        since, until = snapshot.end and snapshot.end[0], self._start and self._start[0] + 1
        self._filters = msgspec.structs.replace(snapshot, since=since, until=until).narrow(
            snapshot.narrow(self._filters)
        )

    def resume(self, after: str, known: BulkSnapshot | None) -> None:
        """Continue at the `after` of a result. Raises `InvalidQuery` if that belongs to other filters."""
        text, spared = found.groups() if (found := _WITH_SPARED.fullmatch(after[1:])) else (after[1:], "0")
        values = read_cursor(text, self._timeless, tuple(map(type, astuple(self._place)[:-1])))
        place = replace(_Place(*cast("list[Any]", values)), spared=int(spared))
        first = BulkSnapshot.read(place.snapshot, CANCEL.name, self._filters)
        self.begin(msgspec.structs.replace(known or first, start=first.start))
        self._place = replace(place, is_confirmed=place.is_confirmed or known is not None)

    async def run(self, total: BulkResult, limit: int | None = None) -> AsyncIterator[BulkResult]:
        """Cancel until `limit` jobs were looked at. Yields the result so far, and at last the final one."""
        place, model = self._place, await self._access.reads.model()
        left = sys.maxsize if limit is None else limit
        size, undos = MAX_PAGE, list[JobSummary]()
        while True:
            if place.is_ahead:
                await self._catch_up()
            is_sweep = place.stage not in range(len(self._states))
            stage = replace(self._filters, order=JobOrder.EARLIEST if is_sweep else JobOrder.LATEST)
            stage = stage if is_sweep else replace(stage, states=(self._states[place.stage],))
            size = left if 0 < left < size and not undos else size  # many more undos may follow
            page = await model.page(stage, limit=size, after=place.cursor or None)
            found = self._in_reach(page.jobs, asks_again=not is_sweep and self._snapshot is not None)
            found, undos = await self._access.spare(CANCEL, found)
            if found and left <= 0:  # only now is it known that another call is needed
                break
            if len(found) > left > 0:
                size = page.jobs.index(found[left])
                continue
            selected = await self._selected(found)
            waves = await self._waves(selected, stage)
            children = await self._children(waves)
            waves = await self._waves(selected + children, stage) if children else waves
            needed = sum(map(len, waves))
            if children and needed > left:  # the limit should not part them from their callers
                if size := len(selected) // 2:
                    continue
                if total.matched:
                    break
            size, place.is_ahead = MAX_PAGE, needed > len(selected)
            for wave in waves:
                while jobs := wave[:left]:
                    del wave[:left]
                    total = await self._send(total, jobs)
                    # Stale tables show the jobs of earlier calls again, which must not use up each limit.
                    left -= sum(not (self._is_behind and job.job_id in self._changed) for job in jobs)
                    yield self._result(total, is_last=False)
            if not any(waves):  # otherwise the next call reads this page again
                left -= len(page.jobs) - len(selected) - len(undos)
                place.spared += len(undos)
                place.newer += len(found) - len(selected)
                place.cursor = page.after or ""
                if page.after is None and not await self._next_stage():
                    yield self._result(total, is_last=True)
                    return
        yield self._result(total, is_last=False)

    async def _next_stage(self) -> bool:
        """Go to the next stage. Returns False if there is none."""
        place = self._place
        sweeps = place.stage + 1 - len(self._states)
        if sweeps > 0 and (not place.has_sent or (sweeps >= _MAX_SWEEPS and self._snapshot is not None)):
            return False
        if sweeps >= 0:
            if not await self._catch_up():
                return False
            place.newer = place.spared = 0
        place.stage, place.has_sent = place.stage + 1, False
        return True

    async def _catch_up(self) -> bool:
        """Whether Postgres shows the commands so far. A cancel is urgent, so it also works without that."""
        try:
            if not self._is_behind:
                await self._access.catch_up()
        except ProjectionBehind:
            if self._snapshot is None:
                raise
            self._is_behind = True
            _logger.warning(
                "Postgres is behind, so this cancel may miss jobs. Repeat it when Postgres is current."
            )
        return not self._is_behind

    def _in_reach(self, jobs: Iterable[JobSummary], *, asks_again: bool = False) -> list[JobSummary]:
        """The jobs between the start and the end of the snapshot. `asks_again`: even those that will stop."""
        return [
            job
            for job in jobs
            if (not job.cancel_requested or (asks_again and not self._may_have_stopped(job)))
            and (self._start is None or (job.at, job.job_id) < self._start)
            and (self._snapshot is None or self._snapshot.reaches(job, JobOrder.LATEST))
        ]

    def _may_have_stopped(self, job: JobSummary) -> bool:
        """Whether it may be this cancel that has asked a job to stop, in this call or an earlier one."""
        is_touched = self._snapshot is not None and job.sequence > self._snapshot.position(job)
        return job.job_id in self._stopping or (is_touched and self._place.reported > 0)

    async def _selected(self, jobs: list[JobSummary]) -> list[JobSummary]:
        """Of some jobs that match now, those that are known to have matched at the snapshot."""
        snapshot, filters, is_confirmed = self._snapshot, self._filters, self._place.is_confirmed
        if snapshot is None:
            return jobs
        old = [job for job in jobs if job.enqueue_sequence <= snapshot.position(job)]
        if not is_confirmed and LIVE_STATES.issubset(filters.states):
            return old
        moved = {job.job_id: snapshot.position(job) for job in old if not snapshot.is_unchanged(job)}
        # The history has a job's earlier state, but not these values.
        unknown = filters.since, filters.until, filters.worker_id, filters.failure_group, filters.retrying
        before: Mapping[JobId, JobState] = {}
        if moved and not (is_confirmed and any(unknown)):
            model = await self._access.reads.model()
            before = await model.earlier_states(
                moved, unless_tagged=is_confirmed and bool(filters.any_tag), unless_begun=is_confirmed
            )
        return [job for job in old if job.job_id not in moved or before.get(job.job_id) in filters.states]

    async def _read_selected(self, job_ids: Collection[JobId]) -> list[JobSummary]:
        """Read jobs outside the page. They may be jobs that this cancel has already ended."""
        if not job_ids:
            return []
        await self._catch_up()
        found = await (await self._access.reads.model()).among(self._filters, job_ids)
        found, _ = await self._access.spare(CANCEL, self._in_reach(found))
        return await self._selected(found)

    async def _children(self, waves: list[list[JobSummary]]) -> list[JobSummary]:
        """The selected jobs that the engine ends with these. Asking a job to stop again ends none."""
        callers = {job.job_id for wave in waves for job in wave if job.attempt and not job.cancel_requested}
        model = await self._access.reads.model()
        return await self._read_selected(await model.children(callers) if callers else ())

    async def _waves(self, jobs: list[JobSummary], stage: JobFilter) -> list[list[JobSummary]]:
        """Some jobs, and the selected ones that wait for them, in the order of their cancels."""
        if not jobs:
            return []
        by_id = {job.job_id: job for job in sorted(jobs, key=lambda job: STATE_ORDER.index(job.state))}
        model = await self._access.reads.model()
        waiters = await model.waiters(by_id, only_callers=JobState.AWAITING_PARENT not in stage.states)
        others = [job_id for wave in in_waves(by_id, waiters) for job_id in wave if job_id not in by_id]
        by_id |= {job.job_id: job for job in await self._read_selected(others)}
        order = in_waves(by_id, waiters, by_id)
        return [[by_id[job_id] for job_id in wave if job_id in by_id] for wave in order]

    async def _send(self, total: BulkResult, jobs: list[JobSummary]) -> BulkResult:
        """Cancel jobs. Those that have changed are tried again at once, before the next wave wakes them."""
        self._place.has_sent = True
        for tries in range(1, _MAX_TRIES + 1):
            sent = await self._access.send(CANCEL, jobs, self._actor, self._prefix)
            results = {job.job_id: result for job, result in zip(jobs, sent, strict=True)}
            changed = [job_id for job_id in results if results[job_id] is Result.CHANGED]
            if is_current := changed and await self._catch_up():
                results |= await ended_by_callers(await self._access.reads.model(), changed)
            changed, decided = [], {}
            for job in jobs:
                self._changed.pop(job.job_id, None)
                if (result := results[job.job_id]) is Result.CHANGED:
                    changed.append(job.job_id)
                    continue
                decided[job.job_id] = result
                if result is Result.CANCELLATION_REQUESTED:
                    self._stopping.add(job.job_id)
                if result in CANCEL.done:
                    self._on_cancel(job)
            self._changed |= dict.fromkeys(changed, Result.CHANGED)
            total = add_results(total, CANCEL, decided, list(decided.values()))
            if not (jobs := await self._read_selected(changed) if is_current and tries < _MAX_TRIES else []):
                break
            self._place.is_ahead = True
        return total

    def _result(self, total: BulkResult, *, is_last: bool) -> BulkResult:
        total = add_results(total, CANCEL, self._changed, list(self._changed.values()))
        place = replace(self._place, reported=self._place.reported + total.matched)
        if not is_last:
            cursor = CURSOR_MARK + write_cursor(astuple(place)[:-1], self._timeless)
            return replace(total, after=f"{cursor}.{place.spared}" if place.spared else cursor)
        counted = 0 if self._snapshot is None else self._snapshot.count or 0
        missing = max(counted - place.reported, 0)
        return replace(
            total, after=None, newer=place.newer, spared=place.spared, changed=total.changed + missing
        )


async def ended_by_callers(model: ReadModel, job_ids: Collection[JobId]) -> dict[JobId, Result]:
    """The results for those of some jobs that the cancel of their caller has reached before their own."""
    return {
        job.job_id: Result.CANCELLATION_REQUESTED if job.cancel_requested else Result.CANCELLED_IMMEDIATELY
        for job in await model.among(JobFilter(), job_ids)
        if job.cancel_requested or CancelCause.parse(job.terminal_cause).kind is CancelKind.CALLER_ENDED
    }


def in_waves(
    job_ids: Iterable[JobId],
    waiters: Mapping[JobId, Sequence[JobId]],
    known: Mapping[JobId, JobSummary] = MappingProxyType({}),
) -> list[list[JobId]]:
    """Some jobs and all that wait for them, each after its waiters. A cycle is cut anywhere.

    A job begins a new wave, unless its waiter is `known` to be AwaitingParent in the same partition. One
    engine decides those in their order, and a round trip for each would let a running chain run on.
    It does not recurse, since chains may be long.
    """

    def gap(waiter: JobSummary | None, job: JobSummary | None) -> bool:
        return not (
            waiter and job and waiter.state is JobState.AWAITING_PARENT and waiter.partition == job.partition
        )

    numbers: dict[JobId, int] = {}
    entered: set[JobId] = set()
    stack = list(job_ids)[::-1]
    while stack:
        job_id = stack[-1]
        own = waiters.get(job_id, ())
        if job_id in entered:
            after = (
                numbers[each] + gap(known.get(each), known.get(job_id)) for each in own if each in numbers
            )
            numbers.setdefault(stack.pop(), max(after, default=0))
        else:
            entered.add(job_id)
            stack += [each for each in own if each not in entered]
    waves = [list(wave) for _, wave in groupby(sorted(numbers, key=numbers.__getitem__), key=numbers.get)]
    return [wave[start : start + MAX_PAGE] for wave in waves for start in range(0, len(wave), MAX_PAGE)]
