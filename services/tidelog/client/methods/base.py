"""What all methods of a client share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Self, TypeAlias, TypeVar

from tidelog.client.reading import Reads
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.encryption import KeyStoreUnavailable
from tidelog.encryption.data_keys import DataKeys
from tidelog.encryption.rows import Refuse, attempt_refusal, decrypt, guarded, readable
from tidelog.explain.why import Timeline, Why
from tidelog_events.identity import JobId, Partition, ScheduleId, queue_of
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.wire import plain

RowT = TypeVar("RowT", JobRecord, ScheduleView)
R = TypeVar("R")
T = TypeVar("T")
Explain: TypeAlias = Callable[[JobId], Awaitable[Why]]
AskTimeline: TypeAlias = Callable[[JobId], Awaitable[Timeline | None]]


class ClientBase:
    """The two ports of a client, and its keys."""

    __slots__ = ("__dict__", "__weakref__", "_refuse")

    def __init__(
        self,
        dispatcher: Dispatcher,
        reads: Reads,
        *,
        key_store: DataKeys,
        explain: Explain | None = None,
        timeline: AskTimeline,
        wait_in_thread: Callable[[Awaitable[Any], float], Any],
    ) -> None:
        self._dispatcher = dispatcher
        self._reads = reads
        self._key_store = key_store
        self._explain = explain
        self._timeline = timeline
        self._refuse: Refuse | None = None
        self.cipher = dispatcher.cipher
        """The keys of the application. None without encryption."""
        self.wait_in_thread = wait_in_thread
        """Waits for a call of this client with that timeout, in a thread without an event loop."""

    def _for_handler(self, refuse: Refuse) -> Self:
        """The same client, whose reads are guarded even in a thread without the context of the attempt."""
        client = object.__new__(type(self))
        client.__dict__ = self.__dict__  # only the slot is its own, so a test's patch of one applies to both
        client._refuse = refuse
        return client

    async def _readable(self, row: RowT) -> RowT:
        """A row as the application gets it: decrypted, as far as it has the keys."""
        return await self._decrypted(row, plain)

    async def _decrypted(self, row: R, convert: Callable[[R], T], job: JobRecord | None = None) -> T:
        """Decrypt and convert a row. For a handler, a value that cannot be decrypted raises when read."""
        refuse = attempt_refusal.get() or self._refuse
        if refuse is None:
            return convert(await readable(self.cipher, row, job))
        try:
            row, errors = await decrypt(self.cipher, row, job)
        except KeyStoreUnavailable as error:
            refuse(error)
        return guarded(convert(row), errors, refuse)

    def _partition_of(self, job_or_schedule_id: JobId | ScheduleId) -> Partition:
        return self._dispatcher.partition(queue_of(job_or_schedule_id))
