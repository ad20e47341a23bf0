"""The log in memory behind a network: requests take time, and suffer the faults that are in force.

A request that was sent is carried out, whatever happens to its sender meanwhile. Without faults this passes
the conformance suite of logs.
"""

import asyncio
import time
from dataclasses import dataclass, field
from functools import partial

from tests.log.memory.log import MemoryLog, MemoryReader
from tests.log.memory.store import MemoryStore
from tests.simulation.conditions import Conditions, Fault
from tests.simulation.scheduler import outcome_of, settle

from tidelog.log.adapter import SignalledMember, check_sizes
from tidelog.log.port import (
    NO_NOTES,
    TRANSACTION_SECONDS,
    Isolation,
    LogUnavailable,
    NewRecord,
    OutcomeUnknown,
    Producer,
    TopicPartition,
    Writer,
)
from tidelog_events.instants import from_seconds

_REQUEST_SECONDS = 15.0
_AT_ONCE_SECONDS = 0.002
"""A faster response gets no timer, which saves the scheduler a step."""
_LATE_SECONDS = 20.0
"""The longest delay of a command, a commit or a reply that comes late."""
_FILLER = b'{"type":"heartbeat","worker_id":"flood","leases":[]}'
_FILLER_SECONDS = 0.5
"""A filler stands for the thousands of commands that an engine decides in this time."""


@dataclass(slots=True)
class Network:
    """The servers of the log.

    Attributes:
        loop: the event loop of the servers.
        has_markers: whether transactions are as in Kafka, not as in Postgres.
        max_read: the most records that a read returns.
        on_commit: gets the records of each append, at the moment at which it is committed.
        clock: the clock of the servers. As in Kafka, a log with markers does not tell it.
        members: those of all consumer groups.
        flood_ends: the offset before which each partition is slow to read.
    """

    store: MemoryStore
    loop: asyncio.AbstractEventLoop
    conditions: Conditions
    has_markers: bool
    max_read: int = 1_000
    on_commit: object = lambda _: None
    clock: object = time.time
    members: list[Member] = field(default_factory=list)
    flood_ends: dict[TopicPartition, int] = field(default_factory=dict)

    def flood(self, tp, seconds):
        """Append commands that take some seconds to read."""
        self.append([NewRecord(*tp, None, _FILLER)] * round(seconds / _FILLER_SECONDS))
        self.flood_ends[tp] = self.store.bounds(tp, Isolation.UNCOMMITTED)[1]

    def lateness(self):
        return self.conditions.rng.random() ** 2 * _LATE_SECONDS

    def append(self, records, fence=None):
        self.store.append(records, fence=fence)
        self.on_commit(records)

    def begin(self, records, fence, seconds):
        """Open a transaction. If it is still open after some seconds, its writer is fenced."""

        def expire():
            if transaction.unmarked and not transaction.is_committed:
                self.store.open_writer(fence[0])

        transaction = self.store.begin(records, fence)
        return transaction, self.loop.call_later(seconds, expire)

    def commit(self, records, transaction, expiry):
        self.store.commit_transaction(transaction)
        expiry.cancel()
        self.on_commit(records)
        # It becomes visible in one partition after the other. For engines, only now and then.
        rng, is_slow = self.conditions.rng, self.conditions.seconds_left(Fault.LOG_SLOW, None)
        if not (is_slow or records[0].topic.endswith(".commands") or rng.random() < 0.1):
            self.store.write_markers(transaction)
        transaction.unmarked = dict(rng.sample(list(transaction.unmarked.items()), len(transaction.unmarked)))
        for _ in transaction.unmarked:
            self.loop.call_later(
                rng.random() * (1 if is_slow else 0.1), self.store.write_markers, transaction, 1
            )


class Connection(MemoryLog):
    """The connection of a process on a host."""

    def __init__(self, network, host):
        super().__init__(network.store)
        self.network = network
        self.host = host
        self.strikes = partial(network.conditions.strikes, host=host)
        self.seconds_left = partial(network.conditions.seconds_left, host=host)

    def latency(self):
        rng = self.network.conditions.rng
        return rng.random() ** 3 * (1.0 if self.seconds_left(Fault.LOG_SLOW) else 0.004)

    async def request(self, operation, *, timeout=_REQUEST_SECONDS, unconfirmed=LogUnavailable, delay=0.0):
        """Let the servers carry out an operation. Raises `unconfirmed` after the timeout."""
        self._open_store()
        if self.seconds_left(Fault.LOG_AWAY):
            await asyncio.sleep(self.latency())
            raise LogUnavailable("The log refused the connection.")
        loop = asyncio.get_running_loop()
        response = loop.create_future()

        there, back = delay + self.seconds_left(Fault.LOG_SILENT) + self.latency(), self.latency()

        def serve():
            if back < _AT_ONCE_SECONDS:
                settle(response, *outcome_of(operation))
            else:
                loop.call_later(back, settle, response, *outcome_of(operation))

        self.network.loop.call_later(there, serve)
        if there + back >= timeout:
            loop.call_later(timeout, settle, response, None, unconfirmed("The log did not respond."))
        return await response

    async def partitions(self, topic):
        return await self.request(lambda: self._store.partitions(topic))

    async def server_time(self, _):
        return None if self.network.has_markers else from_seconds(await self.request(self.network.clock))

    async def start_offset(self, tp):
        return await self.request(lambda: self._store.bounds(tp)[0])

    async def end_offset(self, tp, isolation=Isolation.COMMITTED):
        return await self.request(lambda: self._store.bounds(tp, isolation)[1])

    async def producer(self):
        self._open_store()
        return self._register(_Producer(self))

    async def writer(self, transactional_id, *, transaction_seconds=TRANSACTION_SECONDS):
        epoch = await self.request(lambda: self._store.open_writer(transactional_id))
        return self._register(_Writer(self, (transactional_id, epoch), transaction_seconds))

    async def reader(self, offsets, isolation=Isolation.COMMITTED):
        await self.request(lambda: None)
        return self._register(_Reader(self, offsets, isolation))

    async def join_with_copies(self, group, topic, copies):
        await self.partitions(topic)
        return self._register(Member(self, group, topic, copies))


class _Client:
    """What a connection has opened."""

    def __init__(self, connection):
        self.connection = connection
        self._network = connection.network
        self._closed = False

    def _check_open(self):
        if self._closed:
            raise LogUnavailable("This connection to the log is closed. Open a new one.")

    async def close(self):
        self._closed = True


class _Producer(_Client, Producer):
    async def append(self, records, *, timeout, is_durable=True):
        self._check_open()
        check_sizes(records)
        network, strikes = self._network, self.connection.strikes
        if self.connection.seconds_left(Fault.REFUSED_APPENDS):
            await self.connection.request(lambda: None, timeout=timeout)
            raise LogUnavailable("The log refused the append.")
        if strikes(Fault.LOST_COMMANDS):
            await self.connection.request(lambda: None, timeout=timeout)
            if is_durable:
                raise OutcomeUnknown("The log did not confirm.")
            return
        is_astray = False
        if strikes(Fault.MISROUTED_COMMANDS):
            is_astray = any(record.partition for record in records)
            records = [record._replace(partition=0) for record in records]
        append = partial(network.append, records)
        delay = network.lateness() if strikes(Fault.DELAYED_COMMANDS) else 0.0
        await self.connection.request(append, timeout=timeout, unconfirmed=OutcomeUnknown, delay=delay)
        if strikes(Fault.REPEATED_COMMANDS):
            network.loop.call_later(network.lateness(), append)
        # A worker counts on a confirmed command being in the partition that it has named, as in any real log.
        if strikes(Fault.UNCONFIRMED_APPENDS) or (is_astray and self.connection.host.startswith("worker")):
            await asyncio.sleep(network.conditions.rng.random() * min(timeout, 1))
            raise OutcomeUnknown("The log did not confirm.")


class _Writer(_Client, Writer):
    def __init__(self, connection, fence, transaction_seconds):
        super().__init__(connection)
        self.fence = fence
        self.has_several_requests = connection.network.has_markers
        self._transaction_seconds = transaction_seconds

    async def append(self, records, *, timeout):
        self._check_open()
        if not records:
            return
        network = self._network
        request = partial(self.connection.request, timeout=timeout, unconfirmed=OutcomeUnknown)
        commit = partial(network.append, records, self.fence)
        if network.has_markers:
            begun = await request(partial(network.begin, records, self.fence, self._transaction_seconds))
            commit = partial(network.commit, records, *begun)
        if self.connection.strikes(Fault.UNKNOWN_OUTCOME):
            if (delay := network.conditions.rng.choice([0.0, 0.1, network.lateness(), None])) is not None:
                network.loop.call_later(delay, outcome_of, commit)
            await asyncio.sleep(self.connection.latency())
            raise OutcomeUnknown("The log did not confirm.")
        try:
            await request(commit)
        except LogUnavailable as error:
            if network.has_markers:
                raise OutcomeUnknown("The transaction is open.") from error
            raise


class _Reader(MemoryReader):
    def __init__(self, connection, offsets, isolation):
        super().__init__(connection.store, offsets, isolation)
        self._connection = connection
        self._has_replies = any(tp.topic.endswith(".replies") for tp in offsets)

    async def read(self, *, max_records, timeout):
        """For a short wait, a log that is silent looks like one without new records."""
        if timeout < min(self._connection.seconds_left(Fault.LOG_SILENT), _REQUEST_SECONDS):
            await asyncio.sleep(timeout)
            return []
        return await super().read(max_records=max_records, timeout=timeout)

    async def _take(self, max_records):
        connection = self._connection
        max_records = min(max_records, connection.network.max_read)
        if any(self._positions.get(tp, end) < end for tp, end in connection.network.flood_ends.items()):
            await asyncio.sleep(_FILLER_SECONDS)
            max_records = 1
        if connection.network.conditions.are_calm:
            return await super()._take(max_records)
        if any(map(connection.seconds_left, (Fault.LOG_AWAY, Fault.LOG_SILENT, Fault.LOG_SLOW))):
            await connection.request(lambda: None)
        if self._has_replies and connection.strikes(Fault.DELAYED_REPLIES):
            await asyncio.sleep(connection.network.lateness())
        records = await super()._take(max_records)
        if records and self._has_replies:
            if connection.strikes(Fault.LOST_REPLIES):
                self._signal.set()  # there may be more
                return []
            if connection.strikes(Fault.REPEATED_REPLIES):
                return records * 2
        return records


class Member(_Client, SignalledMember):
    """A member that learns of each rebalance a little late, so that two may have the same partition."""

    def __init__(self, connection, group, topic, copies):
        _Client.__init__(self, connection)
        SignalledMember.__init__(self)
        self.group = group, topic
        self._loop = asyncio.get_running_loop()
        self._known = frozenset()
        self._id = None
        self._copies = copies
        self._network.members.append(self)
        self._learn()

    def expel(self):
        """Give its partitions to the others. It joins again when it notices."""
        if self._id is not None:
            member, self._id = self._id, None
            self._network.store.leave(*self.group, member)
            self._on_rebalance()

    def announce(self, copies):
        if copies != self._copies:
            self._copies = copies
            self._on_rebalance()

    def _on_rebalance(self):
        self._loop.call_later(self.connection.latency() * 20, self._learn)

    def _learn(self):
        if self._closed:
            return
        store = self._network.store
        if left := max(map(self.connection.seconds_left, (Fault.LOG_AWAY, Fault.LOG_SILENT))):
            self._loop.call_later(left, self._on_rebalance)
            return
        self._id = self._id or store.join(*self.group, (self._loop, self._on_rebalance), self._copies)
        store.announce(*self.group, self._id, self._copies)
        self._next_duties = store.duties(*self.group, self._id)
        self._known = store.assignment(*self.group, self._id)
        self._refresh()
        self._signal.set()

    def _share(self):
        self._check_open()
        return self._known

    async def committed(self, partition):
        self._check_open()
        return await self.connection.request(partial(self._network.store.committed, *self.group, partition))

    async def commit(self, offsets, *, timeout, notes=NO_NOTES):
        self._check_open()
        commit = partial(self._network.store.commit, *self.group, self._id or "", offsets, notes)
        await self.connection.request(commit, timeout=timeout)

    async def close(self):
        if not self._closed:
            self._closed = True
            self._network.members.remove(self)
            self.expel()
