"""`Client.follow`: the status and the values of a job while it runs (docs/how-to/progress.md).

A follower with a cursor also reads an outline of the earlier rows, because they decide what a later one
withdraws. It reads a page only when its caller asks for more, so nothing piles up for a slow reader.
"""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import timedelta
from math import inf
from types import GenericAlias
from typing import Any, Final

from tidelog.client.building.checking import check_job_id, deadline_after
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCursor, JobPurged, WaitTimeout
from tidelog.client.following import Emitted, FollowCursor, JobStatus, ShownSteps, Withdrawn
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import ClientBase, check_job_type
from tidelog.client.reading import CATCH_UP_SECONDS
from tidelog.values.envelope import Envelope, Place
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog_events.identity import JobId, queue_of
from tidelog_events.specs import Progress
from tidelog_events.spellings import in_seconds
from tidelog_events.states import JobState
from tidelog_postgres.errors import ProjectionUnavailable
from tidelog_projections.read.following import FollowedJob, FollowerPlace, JobNews
from tidelog_projections.tables.job_values import PartKind, ValuePart

_CHECK_SECONDS: Final = 5.0
"""How often a follower without news checks for an erasure, an outage and a closed client."""


class FollowMethods(ClientBase):
    """Follows jobs."""

    def follow(
        self,
        job_id: str,
        handler: Callable[..., object] | None = None,
        *,
        after: str | None = None,
        keep_alive: float | timedelta | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> AsyncIterator[Emitted | Withdrawn | JobStatus]:
        """Yield the values that a job emits, their withdrawals and the job's status, until the job has ended.

        If a debounce replaces the job, it continues with the job that covers this change.

        Example:
            ```python
            job_id = await client.enqueue(add.job(2, 3))
            updates = [update async for update in client.follow(job_id)]
            assert updates[-1].state == "Succeeded"
            ```

        Args:
            job_id: the job, which may also be on its way to the engine.
            handler: the job's handler, whose `emits` is the type of the values. Without it, they are JSON.
            after: the `cursor` of the last update that the reader has, such as a browser's `Last-Event-ID`.
            keep_alive: repeat the `JobStatus` after this many seconds without an update.
            timeout: how many seconds to wait for the job and the cursor to appear, and for Postgres to
                come back.

        Raises:
            InvalidCursor: at the call if `after` is malformed, and in the loop if it is not this job's.
            WaitTimeout: the job has not appeared in time.
            JobPurged: the job was purged after the reader had begun.
            ValueUnreadable: a value cannot be decrypted or converted. After an erasure it is `DataKeyErased`.
            ProjectionUnavailable: Postgres is away at the start, or later for longer than `timeout`.
        """
        known, timeout = check_job_id(job_id), in_seconds(timeout)
        deadline_after(timeout)  # refuses a wrong timeout
        if handler is not None and not hasattr(handler, "emits"):
            raise TypeError(f"{handler!r} is not a handler of `@app.job`. Pass a cursor as after=…")
        if not (pause := inf if keep_alive is None else in_seconds(keep_alive)) > 0:
            raise ValueError(f"keep_alive is {keep_alive!r}; it must be more than 0 seconds, or None")
        cursor = None if after is None or after == "" else FollowCursor.parse(after)
        return _Follower(self, known, handler, cursor, timeout).updates(pause)


class _Follower:
    """One call of `follow`. `handler` is a `JobDefinition`, which is in a higher layer."""

    def __init__(
        self, client: ClientBase, job_id: JobId, handler: Any, after: FollowCursor | None, timeout: float
    ) -> None:
        self._client = client
        self._job_id = job_id
        self._handler = handler
        self._emits = None if handler is None else handler.emits
        self._timeout = timeout
        self._reads = client.reads.for_call(timeout)
        self._after = after  # None once the rows have reached the reader's cursor
        self._cursor = FollowCursor(-1, 0)
        self._shown = ShownSteps()
        self._gives_up_at = inf
        self._last_status: tuple[JobState, int, Progress | None, bool] | None = None
        self._last_update_at = 0.0

    async def updates(self, keep_alive: float) -> AsyncIterator[Emitted | Withdrawn | JobStatus]:
        """Yield the updates for each page of rows, and the status whenever the reader has all rows."""
        reads = self._reads
        deadline = reads.seconds() + self._timeout
        # Without catching up, a job that was just requeued or replaced would still look ended.
        await reads.showing(Writes.ALL_DECIDED, self._job_id, max(self._timeout, CATCH_UP_SECONDS))
        if reads.is_patient:
            deadline = reads.seconds() + self._timeout
        job, news = await self._first_news(max(0.0, deadline - reads.seconds()))
        key = Envelope.of_payload(job.payload or b"")
        self._last_update_at = reads.seconds()
        while True:
            job = self._newer_row_of(job, news)
            if (run_id := await self._covering_job(job)) is not None:
                job, news = await self._continue_with(run_id)
                key = Envelope.of_payload(job.payload or b"")
                continue
            await self._check_not_erased(key)
            for part in news.parts:
                if (update := await self._update_of(part, job)) is not None:
                    self._last_update_at = reads.seconds()
                    yield update
            if not news.has_more:
                if self._after is not None:
                    self._check_cursor_may_come(self._after, job, deadline)
                elif job.state.is_terminal and not self._is_behind_values(job):
                    break
                elif (status := self._status_if_due(job, keep_alive)) is not None:
                    yield status
            until = self._last_update_at + keep_alive if self._after is None else deadline
            news = await self._next_news(job, news, until - reads.seconds())
        if (withdrawal := self._last_withdrawal(job)) is not None:
            yield withdrawal
        if (status := self._status_if_due(job, keep_alive)) is not None:
            yield status

    def _newer_row_of(self, job: FollowedJob, news: JobNews) -> FollowedJob:
        """The job as the news have it. Raises `JobPurged` if it is gone, or another job has taken its id."""
        if news.job is None or news.job.enqueue_sequence != job.enqueue_sequence:
            raise JobPurged(self._job_id)
        return news.job

    async def _covering_job(self, job: FollowedJob) -> JobId | None:
        """The job that covers this one, if that is a replaced change of a debounce."""
        if job.state is not JobState.CANCELLED or job.attempt > 0:
            return None
        model = await self._reads.showing(Writes.NONE, timeout=self._timeout)
        return await model.covering_job(self._job_id)

    async def _continue_with(self, run_id: JobId) -> tuple[FollowedJob, JobNews]:
        """Follow the job that covers a change. A replaced change has no values, so none are withdrawn."""
        self._job_id = run_id
        run, news = await self._first_news(self._timeout)
        if self._after is not None and self._after.lease < run.enqueue_sequence:
            self._after = None  # the cursor is that of another change of this burst
        return run, news

    async def _check_not_erased(self, key: Envelope | None) -> None:
        if key is not None and self._client.codec.cipher is not None:
            with suppress(StoreUnavailable):
                await self._client.codec.key_of(key)  # raises after an erasure

    def _check_cursor_may_come(self, after: FollowCursor, job: FollowedJob, deadline: float) -> None:
        """No row so far is that of the reader's cursor. Raises `InvalidCursor` unless waiting may help."""
        # A replica may not have the cursor's row yet.
        may_come = self._cursor < after and not job.state.is_terminal
        if not may_come or self._client.reads.seconds() >= deadline:
            raise InvalidCursor(f"The cursor is not one of {self._job_id}. Follow it from the start.")

    def _is_behind_values(self, job: FollowedJob) -> bool:
        """Whether the job's row has ended, but its values are of a later attempt, as after a requeue."""
        return job.state.is_terminal and self._cursor.lease > job.sequence

    def _status_if_due(self, job: FollowedJob, keep_alive: float) -> JobStatus | None:
        """The job's status, if it has changed or the reader has had no update for `keep_alive` seconds."""
        reads = self._client.reads
        state = JobState.LEASED if self._is_behind_values(job) else job.state
        status = state, job.attempt, job.progress, self._has_dropped(job)
        if status == self._last_status and reads.seconds() < self._last_update_at + keep_alive:
            return None
        self._last_status = status
        self._last_update_at = reads.seconds()
        return JobStatus(*status, str(self._cursor))

    async def _first_news(self, seconds: float) -> tuple[FollowedJob, JobNews]:
        job_id = self._job_id
        news = await (await self._reads.showing(Writes.NONE, timeout=self._timeout)).news(
            self._place(None), timeout=seconds
        )
        if news is None or (job := news.job) is None:
            raise WaitTimeout(job_id, self._timeout, None) if self._after is None else JobPurged(job_id)
        if self._handler is not None:
            check_job_type(job_id, job.wire_name, self._handler.wire_name)
        self._move_to(FollowCursor(job.enqueue_sequence, 0))
        return job, news

    async def _next_news(self, job: FollowedJob, last: JobNews, seconds: float) -> JobNews:
        """Wait for news. After `seconds` or earlier, return the same job without parts."""
        # No row has the sequence -1, so a follower with further pages gets an answer at once.
        place = self._place(-1 if last.has_more else job.sequence)
        news, model = None, await self._reads.showing(Writes.NONE, timeout=self._timeout)
        try:
            news = await model.news(place, timeout=max(0.001, min(seconds, _CHECK_SECONDS)))
            self._gives_up_at = inf
        except ProjectionUnavailable:
            self._gives_up_at = min(self._gives_up_at, time.monotonic() + self._timeout)
            if time.monotonic() >= self._gives_up_at:
                raise
        return news or JobNews(job._replace(payload=None), [], last.has_more)  # frees the payload

    def _has_dropped(self, job: FollowedJob) -> bool:
        is_empty = job.state is JobState.SUCCEEDED and self._shown.lacks_success(emits=bool(self._emits))
        return is_empty or self._shown.has_dropped or self._shown.has_gap or job.has_unwritten

    def _place(self, sequence: int | None) -> FollowerPlace:
        return FollowerPlace(self._job_id, sequence, *self._cursor[:2], *(self._after or (-1, 0))[:2])

    def _move_to(self, cursor: FollowCursor) -> None:
        """A reader that has seen rows before Postgres lost them continues at the end of their gap."""
        self._cursor = cursor
        if self._after is not None and self._after.lease == cursor.lease and self._after.part <= cursor.part:
            self._cursor, self._after = max(self._after, cursor), None

    async def _update_of(self, part: ValuePart, job: FollowedJob) -> Emitted | Withdrawn | None:
        is_new, void = self._after is None, self._shown.add(part)
        self._move_to(FollowCursor(part.lease, part.part))
        if is_new and part.kind == PartKind.VALUES:
            return Emitted(part.step, await self._values(part.value or b"", job), str(self._cursor))
        return Withdrawn(void, str(self._cursor)) if is_new and void else None

    def _last_withdrawal(self, job: FollowedJob) -> Withdrawn | None:
        """A cancelled job keeps what it had emitted so far."""
        if job.state is JobState.CANCELLED or self._cursor.is_end:
            return None
        self._cursor = self._cursor._replace(is_end=True)
        return Withdrawn(void, str(self._cursor)) if (void := self._shown.withdraw_unfinished()) else None

    async def _values(self, text: bytes, job: FollowedJob) -> list[Any]:
        from tidelog.values.typed.hints import UnfitValue, value_type  # pydantic takes long to import

        if (envelope := Envelope.parse(text)) is not None:
            place = Place("emitted", queue_of(self._job_id), job.wire_name)
            text = (await self._client.codec.key_of(envelope)).decrypt(envelope, place)
        hint = Any if self._emits is None else self._emits.hint
        try:
            return list(value_type(GenericAlias(list, hint)).decode(text))
        except UnfitValue as error:
            raise ValueUnreadable(f"A value that {self._job_id} has emitted {error}") from None
