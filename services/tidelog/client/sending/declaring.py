"""Gives the jobs of a client or a worker what other applications declare, before anything is written."""

from collections.abc import Container
from functools import partial

from tidelog.client.building.newjob import NewJob
from tidelog.client.sending.job_types import (
    MAX_NAMES,
    CompletedCommand,
    DeclaredTypes,
    completed_by,
    not_encrypted,
)
from tidelog_events.completion import Declarations, TypedT, is_exposed_in
from tidelog_events.replies import Reply, Result


def may_need_keys(job: NewJob, handled: Container[str]) -> bool:
    """Whether the sender has a job's type and not its handler, whose application may have encryption."""
    is_plain = not (job.is_encrypted or job.needs_encryption)
    return job.enqueue_hooks is None and is_plain and job.wire_name not in handled


def as_declared_by(declarations: Declarations, job: NewJob, *, has_keys: bool, is_awaited: bool) -> NewJob:
    """A bare job with its declaration, which may change its id. Any other job is only checked.

    Raises:
        InvalidCommand: the job does not fit its type, or that is encrypted and the sender lacks the keys.
    """
    if (bare := job.bare) is not None:
        command = job.command()
        if (found := completed_by(declarations, bare.to_complete(command), is_awaited=is_awaited)) is None:
            return job.with_bare(bare._replace(is_looked_up=True))
        job = job.completed(bare.restored(found.command, command), found.data_key)
    if not has_keys and is_exposed_in(declarations, job.queue, job.command().payload):
        raise not_encrypted()
    return job


class Declarer:
    """Applies the declared job types to the jobs of one client. Methods raise as those of `DeclaredTypes`.

    Args:
        types: None if the client has no tables.
        has_keys: whether the client encrypts.

    Attributes:
        handled: the wire names for which the client's application has handlers.
    """

    def __init__(self, types: DeclaredTypes | None, *, has_keys: bool) -> None:
        self.handled: Container[str] = ()
        self._types = types
        self._has_keys = has_keys
        self._goes_ahead: dict[str, bool] = {}
        """By wire name, whether the last reply was as foreseen. Only for bare jobs and refused ones."""

    def needs_lookup(self, job: NewJob) -> bool:
        """Whether `declared` may change or refuse a job."""
        if self._types is None:
            return False
        if job.bare is not None:
            return not job.bare.is_looked_up
        if self._has_keys or not may_need_keys(job, self.handled):
            return False
        return not self._types.is_plain(job.wire_name)

    async def declared(
        self, job: NewJob, timeout: float, *, is_awaited: bool = True, can_wait: bool = False
    ) -> NewJob:
        """As `as_declared_by`, with the declarations that are in force.

        A job that is not bare could only be refused, as it would be on any other day. So an outage does not
        hold it back, unless its sender `can_wait`.
        """
        if self._types is None or not self.needs_lookup(job):
            return job
        apply = partial(as_declared_by, job=job, has_keys=self._has_keys, is_awaited=is_awaited)
        is_required = can_wait or job.bare is not None
        return await self._types.apply(apply, job.wire_name, job.queue, timeout, is_required=is_required)

    async def completed(self, command: TypedT, timeout: float) -> CompletedCommand[TypedT] | None:
        """As `DeclaredTypes.complete`. It also refuses an encrypted type, unless this client has keys."""
        if self._types is None:
            return None
        if (found := await self._types.complete(command, timeout)) is not None:
            found.require_encryption(will_encrypt=self._has_keys)
        return found

    def is_foreseeable(self, job: NewJob) -> bool:
        """Whether no engine is expected to refuse a job for its declaration, or to change its id."""
        if job.wire_name in self._goes_ahead:
            return self._goes_ahead[job.wire_name]
        return job.bare is None or (self._types is not None and self._types.has_read(job.wire_name))

    def note_reply(self, job: NewJob, reply: Reply, result: object) -> None:
        """Learn from the reply to a job, which gave the caller this result."""
        is_telling = (
            job.bare is not None or reply.result is Result.INVALID or job.wire_name in self._goes_ahead
        )
        if is_telling and job.is_unconditional:
            if len(self._goes_ahead) >= MAX_NAMES:
                self._goes_ahead.clear()
            self._goes_ahead[job.wire_name] = result == job.job_id
