"""`Batch`: a job that waits for its members, while they are being enqueued."""

from collections.abc import AsyncIterable, Iterable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Final, Self, Unpack

from tidelog.client.building.catalog import Catalog
from tidelog.client.building.enqueue_hooks import EnqueueHook, runs_hooks, tags_from
from tidelog.client.building.job_options import JobOptions
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob, job_to_send
from tidelog.client.errors import Duplicate, InvalidCommand, NotOpen
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.many import submit_many, submit_one, without_blocking
from tidelog.util.shell import suggest
from tidelog_events.commands import CloseBatch
from tidelog_events.identity import is_generated
from tidelog_events.replies import Result
from tidelog_events.states import JobState

_CHUNK_JOBS: Final = 5_000
"""How many jobs are in memory at the same time. With fewer, waiting for replies takes longer than sending."""


class Batch:
    """Enqueues the members of a batch, and closes it at the end of the block.

    If the block raises, or the process dies in it, the batch stays open: its members run, but the batch does
    not. To continue, use `Client.batch` again with the same keys for the batch and its members, or
    `Client.continue_batch`.

    Attributes:
        job_id: the job that waits for the members.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        job_id: str,
        job: NewJob | None,
        timeout: float,
        hooks: Sequence[EnqueueHook],
        catalog: Catalog | None,
    ) -> None:
        self._catalog = catalog
        self.enqueue_hooks = hooks
        self.job_id = job_id
        self._dispatcher = dispatcher
        self._workflow_id = None if job is None else job.command().workflow_id
        self._job = job
        self._timeout = timeout
        self._needs_keys = False
        """Whether an earlier run may have added the same members, which only their keys would show."""
        self._was_entered = False

    @runs_hooks
    async def enqueue(
        self, job: JobRequest | NewJob | str, payload: object = None, **options: Unpack[JobOptions]
    ) -> str:
        """Enqueue a member. Arguments, result and errors are those of `Client.enqueue`.

        Raises:
            BatchNotOpen: the batch was closed or cancelled.
            InvalidCommand: `Client.batch` has found an existing batch, and the member has no key.
        """
        member = self._member(job, payload, options).tagged(tags_from(self.enqueue_hooks))
        return await submit_one(self._dispatcher.span, self._dispatcher.enqueue, member, self._timeout)

    @runs_hooks
    async def enqueue_many(
        self, jobs: Iterable[JobRequest | NewJob] | AsyncIterable[JobRequest | NewJob]
    ) -> int:
        """Enqueue any number of members, 5,000 at a time. Returns how many.

        A job may have parents among the jobs before it.

        Args:
            jobs: what `handler.job(...)` returned, or `NewJob`s with `member_of=batch.job_id`.

        Raises:
            BatchIncomplete: some jobs were rejected or had no reply. Later jobs were not sent.
        """
        count, tags = 0, tags_from(self.enqueue_hooks)
        chunk: list[NewJob] = []
        span, enqueue = self._dispatcher.span, self._dispatcher.enqueue
        async for job in without_blocking(jobs):
            chunk.append(self._member(job, None, {}).tagged(tags))
            if len(chunk) == _CHUNK_JOBS:
                count += len(await submit_many(span, enqueue, chunk, self._timeout))
                chunk = []
        return count + len(await submit_many(span, enqueue, chunk, self._timeout))

    async def __aenter__(self) -> Self:
        if self._job is not None:
            self._needs_keys, self._was_entered = self._was_entered, True
            try:
                await submit_one(
                    self._dispatcher.span, self._dispatcher.enqueue, self._job, self._timeout, "raise"
                )
            except Duplicate as existing:  # a batch that no longer waits refuses all new members itself
                self._needs_keys = existing.state is JobState.AWAITING_PARENT
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            with suppress(NotOpen):  # closed by an earlier run, or by this command, whose reply was lost
                await self._dispatcher.control(CloseBatch, self.job_id, self._timeout, Result.CLOSED)
        else:
            error.add_note(
                f"The batch {self.job_id} stays open, so it does not run. Continue it with "
                f"client.continue_batch, or run {suggest('batch', self.job_id, close=True)} or "
                f"{suggest('cancel', self.job_id)}."
            )

    def _member(self, job: JobRequest | NewJob | str, payload: object, options: JobOptions) -> NewJob:
        member = self._new_member(job, payload, options)
        if self._needs_keys and is_generated(member.job_id.partition("/")[2]):
            raise InvalidCommand(
                "key",
                f"the batch {self.job_id} exists already, and may have this member, which has no key. Give "
                "each member a key, or add only the missing ones with client.continue_batch",
            )
        return member

    def _new_member(self, job: JobRequest | NewJob | str, payload: object, options: JobOptions) -> NewJob:
        if not isinstance(job, NewJob):
            options = {"workflow_id": self._workflow_id, **options, "member_of": self.job_id}
        elif job.command().member_of != self.job_id:
            raise ValueError(f"{job!r} has its own options; create it with member_of={self.job_id!r}")
        return job_to_send(job, payload, options, self._catalog, self._dispatcher.codec.large)
