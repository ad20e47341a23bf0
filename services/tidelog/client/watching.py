"""Waits for the end of a job: for the reply of its engine, and in Postgres in case that reply is lost."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Self, TypeVar

from tidelog.client.building.checking import deadline_after
from tidelog.client.errors import NoProjection
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog_events.identity import JobId
from tidelog_events.replies import WatchReply
from tidelog_postgres.errors import ProjectionUnavailable

T = TypeVar("T")


class EndWatch:
    """Asks the engine for the end of a job while its `with` block runs, beginning `after` some seconds."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        job_id: JobId,
        timeout: float,
        secret: str | None = None,
        after: float = 0,
    ) -> None:
        self.job_id = job_id
        self.timeout = timeout
        self.secret = secret
        self.deadline = deadline_after(timeout)
        self._reply = asyncio.create_task(self._ask(dispatcher, after))

    async def _ask(self, dispatcher: Dispatcher, after: float) -> WatchReply | None:
        if after:
            await asyncio.sleep(after)
        return await dispatcher.watch(self.job_id, self.secret)

    def follow(self, dispatcher: Dispatcher, job_id: JobId) -> None:
        """Watch the job under the id that an engine has given it, if that is another one."""
        if job_id != self.job_id:
            _abandon(self._reply)
            self.job_id = job_id
            self._reply = asyncio.create_task(self._ask(dispatcher, 0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        _abandon(self._reply)

    @property
    def seconds_left(self) -> float:
        """What is left of the timeout."""
        return max(0.0, self.deadline - time.monotonic())

    async def reply_or(self, poll: Callable[[float], Coroutine[Any, Any, T]], after: float) -> WatchReply | T:
        """The reply of the engine, or the result of `poll` if that comes first.

        `poll` takes a timeout, and begins `after` some seconds without a reply.
        """
        await asyncio.wait([self._reply], timeout=min(after, self.seconds_left / 4))
        if self._reply.done():
            return self._reply.result() or await poll(self.seconds_left)
        polling = asyncio.create_task(poll(self.seconds_left))
        try:
            await asyncio.wait([self._reply, polling], return_when=asyncio.FIRST_COMPLETED)
            failure = polling.exception() if polling.done() else None
            if self.secret is not None and isinstance(failure, NoProjection | ProjectionUnavailable):
                await asyncio.wait([self._reply], timeout=self.seconds_left)  # the reply has the whole result
            return (self._reply.done() and self._reply.result()) or await polling
        finally:
            _abandon(polling)


def _abandon(task: asyncio.Task[Any]) -> None:
    if not task.cancel() and not task.cancelled():
        # Retrieve the exception, so that asyncio does not log it.
        task.exception()
