"""`ObserverContext`: the event that an observer's handler is called for."""

import asyncio
from collections.abc import Callable, Coroutine
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, Generic, TypeAlias, TypeVar

from tidelog.values.guards import is_guarded
from tidelog_events.identity import Partition, Sequence
from tidelog_events.record import JobRecord
from tidelog_events.transitions import JobTransition, Transition
from tidelog_events.wire import plain

if TYPE_CHECKING:
    from tidelog.values.codec import ValueCodec

FindJob: TypeAlias = Callable[[], Coroutine[None, None, JobRecord | None]]
"""Finds the job of the event. It must run on the event loop of the observer's connection to the log."""

StateT_co = TypeVar("StateT_co", covariant=True, default=object)

_FIND_SECONDS: Final = 600.0
"""The timeout of `job_sync`. The handler's own timeout is normally shorter."""


async def _no_job() -> JobRecord | None:
    return None


def decrypting(find_job: FindJob, codec: ValueCodec, observer_id: str | None = None) -> FindJob:
    """Wrap `find_job`, so that the job's values are loaded and decrypted, or guarded."""

    async def find_and_decrypt() -> JobRecord | None:
        record = await find_job()
        return None if record is None else await codec.for_observer(record, observer_id)

    return find_and_decrypt


class ObserverContext(Generic[StateT_co]):
    """One delivery of a transition to an observer.

    Handlers that declare a parameter of this type get it. Tests may create one.

    Reading a value of the event or the job that cannot be decrypted raises `Undecryptable`. In an
    application without encryption, it gives the envelope.

    Attributes:
        transition: the event.
        observer_id: the observer's id.
        try_number: counts from 1. It starts at 1 again when another process takes over the partition.
        is_redrive: whether this delivers a dead letter again.
        state: what `App(lifespan=...)` yields. Only an observer with `shared_loop=True` has this attribute.
    """

    state: StateT_co

    def __init__(
        self,
        transition: Transition,
        *,
        observer_id: str,
        try_number: int = 1,
        is_redrive: bool = False,
        find_job: FindJob = _no_job,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        # Most observers get only events of jobs. `Any` lets the others test for their own classes.
        self.transition: JobTransition | Any = transition if is_guarded(transition) else plain(transition)
        self.observer_id = observer_id
        self.try_number = try_number
        self.is_redrive = is_redrive
        self._find_record = find_job
        self._loop = loop

    @property
    def partition(self) -> Partition:
        """The event's partition."""
        return self.transition.partition

    @property
    def sequence(self) -> Sequence:
        """The event's number in its partition, from 0, without gaps."""
        return self.transition.sequence

    @property
    def event_id(self) -> str:
        """The same in all deliveries of an event. No other event gets it, even after a restore."""
        event = self.transition
        digest = blake2b(f"{event.at} {event.TYPE} {event.record_key}".encode(), digest_size=8)
        return f"{self.partition}-{self.sequence}-{digest.hexdigest()}"

    @property
    def idempotency_key(self) -> str:
        """The `event_id`. Pass it to other systems, so that they recognize a repeated delivery."""
        return self.event_id

    @property
    def error(self) -> str | None:
        """Why the attempt failed or the job ended, if the event has a reason."""
        return _text(self.transition, "error") or _text(self.transition, "terminal_cause")

    @property
    def failure_detail(self) -> str | None:
        """The traceback of a failed attempt, if the event has it."""
        return _text(self.transition, "failure_detail")

    async def job(self) -> JobRecord | None:
        """The job, with its payload and tags, even if it is purged by now.

        The record is as the transition left it. If the log no longer has the job's first event, it may be
        newer, or None. It is also None if the event is not about a job.

        Raises:
            LogUnavailable: the log does not respond.
        """
        if self._loop is None or self._loop is asyncio.get_running_loop():
            return await self._find_job()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._find_job(), self._loop))

    def job_sync(self) -> JobRecord | None:
        """`job` for handlers that are plain functions, which run in a thread."""
        if self._loop is None:
            return asyncio.run(self._find_job())
        return asyncio.run_coroutine_threadsafe(self._find_job(), self._loop).result(_FIND_SECONDS)

    async def _find_job(self) -> JobRecord | None:
        record = await self._find_record()
        return record if record is None or is_guarded(record) else plain(record)


def _text(event: Transition, field: str) -> str | None:
    if not isinstance(event, JobTransition):
        return None
    value: object = getattr(event, field, None)
    return value if isinstance(value, str) else None
