"""Membership in a consumer group: assigned partitions and committed offsets. It fetches no records."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from uuid import uuid4

import aiokafka
from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener
from aiokafka.errors import KafkaError, OffsetMetadataTooLargeError

from tidelog.log.adapter import SignalledMember, process_name
from tidelog.log.kafka.assignor import StickyAssignor
from tidelog.log.kafka.connection import CLOSE_SECONDS, REQUEST_SECONDS, Connection, logger, stop
from tidelog.log.kafka.contact import GroupContact
from tidelog.log.kafka.patches.consumer import heed_group_refusals, rejoin_group, restart_group_tasks
from tidelog.log.kafka.patches.lifecycle import broker_client
from tidelog.log.port import (
    MAX_NOTE_BYTES,
    NO_NOTES,
    REPORT_SECONDS,
    Copies,
    Duties,
    LogError,
    TopicPartition,
)
from tidelog.util.clock import cancel_and_wait
from tidelog.util.threads import LoopThread
from tidelog_events.bounds import cut_text

_HEARTBEAT_MS = 500
"""How soon a member learns of a rebalance."""
_REBALANCE_TIMEOUT_MS = 10_000
_HUNG_SECONDS = 60.0
"""A member leaves the group if its caller's event loop hangs for this long."""
_POLL_SECONDS = 1.0
_METADATA_MS = 2_000
"""How old the group leader's metadata may be. A broker that has just started reports no topics for a moment.
A leader that sees this assigns no partitions until it reloads the metadata."""


async def _serve_until(end: asyncio.Event) -> None:
    """Keep a member's event loop open until `end` is set and aiokafka's tasks have ended."""
    asyncio.get_running_loop().set_exception_handler(_ignore_abandoned_requests)
    await end.wait()
    if left := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(left, timeout=CLOSE_SECONDS)


def _ignore_abandoned_requests(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """Ignore the error of a commit that continued in aiokafka after its caller had got a timeout."""
    if not isinstance(context.get("exception"), KafkaError):
        loop.default_exception_handler(context)


class KafkaMember(SignalledMember):
    """A consumer with paused partitions.

    It runs on a thread with its own event loop, so it sends heartbeats while the caller's loop is busy. A
    large cascade keeps an engine's loop busy for seconds. If the caller's loop hangs for `_HUNG_SECONDS`, the
    member leaves the group, like any Kafka consumer that stops polling. It joins again when the loop
    continues.

    During a rebalance the old assignment stays in place, so that work continues.
    """

    def __init__(self, connection: Connection, group: str, topic: str, copies: Copies | None) -> None:
        super().__init__()
        self._connection = connection
        self._group = group
        self._topic = topic
        self._client_id = f"tidelog-{uuid4().hex[:12]}-{process_name()}"
        """The prefix of its member ids, unless the settings name a client id."""
        self._watching: asyncio.Task[None] | None = None
        self._end = asyncio.Event()
        self._thread = LoopThread[None](f"tidelog group {group}")
        self._thread.start(lambda: _serve_until(self._end))
        self._caller = asyncio.get_running_loop()
        self._caller_ran_at = time.monotonic()
        self._client: AIOKafkaConsumer  # used only on the thread
        self._tasks: list[asyncio.Task[None]] = []
        self._reporting: asyncio.Task[None] | None = None
        self._assignor = StickyAssignor(copies)
        self._contact = GroupContact(
            connection.session_seconds,
            lambda end: self._call(partial(self._set_session, end)),
            self._set_back,
        )
        self._session_end = -inf
        self._failure: LogError | None = None
        self._assigned: frozenset[int] | None = None
        self.closed = False

    @classmethod
    async def join(
        cls, connection: Connection, group: str, topic: str, copies: Copies | None = None
    ) -> KafkaMember:
        """Connect. Raises `LogUnavailable`."""
        with connection.explain_errors(f"joining the group {group!r}"):
            member = cls(connection, group, topic, copies)
        try:
            await member._thread.run(member._connect())
        except BaseException:
            await member.close()
            raise
        return member

    @property
    def is_in_contact(self) -> bool:
        return time.monotonic() < self._session_end

    async def changed(self, *, timeout: float) -> bool:
        self._check_open()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
        return await super().changed(timeout=timeout)

    async def committed(self, partition: int) -> int | None:
        self._check_open()
        return await self._thread.run(self._read_committed(partition))

    async def commit(
        self, offsets: Mapping[int, int], *, timeout: float, notes: Mapping[int, str] = NO_NOTES
    ) -> None:
        self._check_open()
        await self._thread.run(self._commit(dict(offsets), timeout, notes))

    def announce(self, copies: Copies) -> None:
        if copies != self._assignor.copies and not self.closed:
            self._assignor.copies = copies
            self._thread.call_soon(self._tell_group)

    def decline(self, partitions: frozenset[int]) -> None:
        if partitions != self._assignor.declined and not self.closed:
            self._assignor.declined = partitions
            self._thread.call_soon(self._tell_group)

    def watch_neighbours(self, scope: str, remove: Callable[[str], Awaitable[None]]) -> None:
        """Until `close`, pass the prefix of each member of this host that has died to `remove`."""
        from tidelog.util.liveness import watch_neighbours  # clients also run on systems without Unix's locks

        self._watching = asyncio.create_task(watch_neighbours(scope, self._client_id, remove))

    def report_offsets(self, offsets: Callable[[], Mapping[TopicPartition, int]]) -> None:
        self._reporting = asyncio.create_task(self._report(offsets))

    async def _report(self, offsets: Callable[[], Mapping[TopicPartition, int]]) -> None:
        """Commit the offsets periodically, even if unchanged, or Burrow would report the group as stopped."""
        has_warned = False
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            own = {tp.partition: offset for tp, offset in offsets().items() if tp.topic == self._topic}
            try:
                await self.commit(own, timeout=REQUEST_SECONDS)
            except LogError as error:
                # Only a denial needs a warning. Rebalances and outages are temporary, and the role reports
                # them itself.
                is_news = error.is_denied and not has_warned
                has_warned |= is_news
                level = logging.WARNING if is_news else logging.DEBUG
                logger.log(level, "Kafka's tools cannot show the lag of this group. Jobs continue. %s", error)

    async def close(self) -> None:
        if not self.closed:
            self.closed = True
            if self._reporting is not None:
                self._reporting.cancel()
            if self._watching is not None:
                self._watching.cancel()
            try:
                await self._thread.run(self._leave())
            finally:
                self._thread.call_soon(self._end.set)
                await asyncio.wrap_future(self._thread.ended)

    def _share(self) -> frozenset[int]:
        return self._assigned or frozenset()

    def _refresh(self) -> None:
        if self._assigned is not None:  # the first assignment has not come yet
            super()._refresh()

    def _check_open(self) -> None:
        if self.closed:
            raise self._connection.closed()

    # These run on the thread.

    async def _connect(self) -> None:
        client = AIOKafkaConsumer(
            **self._connection.options(self._client_id),
            group_id=self._group,
            partition_assignment_strategy=[self._assignor],
            session_timeout_ms=round(self._connection.session_seconds * 1_000),
            heartbeat_interval_ms=_HEARTBEAT_MS,
            rebalance_timeout_ms=_REBALANCE_TIMEOUT_MS,
            metadata_max_age_ms=_METADATA_MS,
            max_poll_interval_ms=round(_HUNG_SECONDS * 1_000),
            enable_auto_commit=False,
            auto_offset_reset="latest",
            max_partition_fetch_bytes=1,  # for the moment before an assigned partition is paused
        )
        await self._connection.start(client, f"joining the group {self._group!r}")
        heed_group_refusals(client)
        self._contact.watch(client)
        self._client = client
        client.subscribe([self._topic], listener=_Listener(self))
        self._tasks = [asyncio.create_task(self._poll()), asyncio.create_task(self._watch_refusals())]

    async def _poll(self) -> None:
        """Poll while the caller's loop runs. It returns no records, but raises the consumer's errors."""
        action = f"joining the group {self._group!r}"
        while True:
            self._call(self._set_caller_ran)
            if time.monotonic() - self._caller_ran_at < 2 * _POLL_SECONDS:
                try:
                    await self._client.getmany(timeout_ms=0)
                except Exception as error:  # noqa: BLE001  the member must continue to poll to stay in the group
                    self._failure = self._connection.unavailable(action, error, self._client)
                    restart_group_tasks(self._client)
            await asyncio.sleep(_POLL_SECONDS)

    async def _watch_refusals(self) -> None:
        """Report a refusal that lasts. aiokafka would try forever, and block the poll meanwhile."""
        accepted_at = time.monotonic()
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            if broker_client(self._client).last_refusal is None:
                accepted_at = time.monotonic()
            elif time.monotonic() - accepted_at > REQUEST_SECONDS:
                action = f"joining the group {self._group!r}"
                self._failure = self._connection.unavailable(action, client=self._client)
                accepted_at = time.monotonic()

    def assign(self, assigned: Collection[aiokafka.TopicPartition]) -> None:
        """Called by the listener with the new assignment."""
        self._client.pause(*assigned)
        partitions = frozenset(tp.partition for tp in assigned)
        session_end = self._contact.session_end
        self._call(partial(self._set_assignment, partitions, self._assignor.duties, session_end))
        self._tell_group()  # aiokafka forgets a request that comes while it joins

    def _set_back(self, is_back: bool) -> None:
        self._assignor.is_back = is_back and self._assignor.copies is not None
        self._tell_group()

    def _tell_group(self) -> None:
        if self._assignor.has_news:
            rejoin_group(self._client)

    async def _read_committed(self, partition: int) -> int | None:
        action = f"reading the offset of the group {self._group!r}"
        async with self._connection.request(action, client=self._client):
            offset: int | None = await self._client.committed(self._tp(partition))
        return offset

    async def _commit(self, offsets: Mapping[int, int], timeout: float, notes: Mapping[int, str]) -> None:
        assigned = {partition.partition for partition in self._client.assignment()}
        mine = {
            self._tp(partition): (offset, cut_text(notes.get(partition, ""), MAX_NOTE_BYTES))
            for partition, offset in offsets.items()
            if partition in assigned
        }
        if not mine:
            return
        with self._connection.explain_errors(f"committing offsets of the group {self._group!r}"):
            async with asyncio.timeout(timeout):
                try:
                    await self._client.commit(mine)
                except OffsetMetadataTooLargeError:  # the brokers' limit is lower; commit without notes
                    await self._client.commit({tp: (offset, "") for tp, (offset, _) in mine.items()})

    async def _leave(self) -> None:
        if not self._tasks:  # it never connected
            return
        await cancel_and_wait(*self._tasks)
        await stop(self._client)

    def _tp(self, partition: int) -> aiokafka.TopicPartition:
        return aiokafka.TopicPartition(self._topic, partition)

    def _call(self, call: Callable[[], None]) -> None:
        """Call a function on the caller's loop."""
        with suppress(RuntimeError):  # that loop is closed
            self._caller.call_soon_threadsafe(call)

    # These run on the caller's loop.

    def _set_caller_ran(self) -> None:
        self._caller_ran_at = time.monotonic()

    def _set_session(self, end: float) -> None:
        self._session_end = end

    def _set_assignment(self, partitions: frozenset[int], duties: Duties | None, session_end: float) -> None:
        self._assigned, self._next_duties, self._session_end = partitions, duties, session_end
        self._refresh()
        self._signal.set()


class _Listener(ConsumerRebalanceListener):  # type: ignore[misc] # aiokafka ships no types
    """Passes assignments on to the member. aiokafka ignores errors of listeners, and waits for them."""

    def __init__(self, member: KafkaMember) -> None:
        self._member = member

    def on_partitions_revoked(self, revoked: Collection[aiokafka.TopicPartition]) -> None:
        """Do nothing: the member keeps its assignment until it gets a new one."""

    def on_partitions_assigned(self, assigned: Collection[aiokafka.TopicPartition]) -> None:
        self._member.assign(assigned)
