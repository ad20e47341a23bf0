"""What all methods of a client share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias, TypeVar

from tidelog.client.dispatcher import Dispatcher
from tidelog.client.reading import Reads
from tidelog.encryption import KeyStore
from tidelog.why import Timeline, Why
from tidelog_events.identity import (
    JobId,
    Partition,
    ScheduleId,
    queue_of,
)
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.wire import plain

RowT = TypeVar("RowT", JobRecord, ScheduleView)
Explain: TypeAlias = Callable[[JobId], Awaitable[Why]]
AskTimeline: TypeAlias = Callable[[JobId], Awaitable[Timeline | None]]


class ClientBase:
    """The two ports of a client, and its keys."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        reads: Reads,
        *,
        key_store: KeyStore,
        explain: Explain | None = None,
        timeline: AskTimeline,
        wait_in_thread: Callable[[Awaitable[Any], float], Any],
    ) -> None:
        self._dispatcher = dispatcher
        self._reads = reads
        self._key_store = key_store
        self._explain = explain
        self._timeline = timeline
        self.cipher = dispatcher.cipher
        """The keys of the application. None without encryption."""
        self.wait_in_thread = wait_in_thread
        """Waits for a call of this client with that timeout, in a thread without an event loop."""

    async def _readable(self, row: RowT) -> RowT:
        """A row as the application gets it: decrypted, as far as it has the keys."""
        return plain(row if self.cipher is None else await self.cipher.readable(row))

    def _partition_of(self, job_or_schedule_id: JobId | ScheduleId) -> Partition:
        return self._dispatcher.partition(queue_of(job_or_schedule_id))
