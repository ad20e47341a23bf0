"""Connections to a `MemoryStore`, with their producers, writers, readers and members."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import TypeVar
from weakref import WeakKeyDictionary

from tests.log.memory.store import Listener, MemoryStore

from tidelog.log.adapter import SignalledMember, SignalledReader
from tidelog.log.port import (
    NO_NOTES,
    TRANSACTION_SECONDS,
    Copies,
    GroupDescription,
    Isolation,
    Log,
    LogDescription,
    LogUnavailable,
    Member,
    NewRecord,
    Producer,
    Reader,
    Record,
    TopicDescription,
    TopicPartition,
    TopicSpec,
    Writer,
)

_Child = TypeVar("_Child", Producer, Writer, Reader, Member)


class _Connected:
    """Raises `LogUnavailable` after `close`."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._closed = False

    def _open_store(self) -> MemoryStore:
        if self._closed:
            raise LogUnavailable("This connection to the log in memory is closed. Open a new one.")
        return self._store


class _MemoryProducer(_Connected, Producer):
    async def append(
        self,
        records: Sequence[NewRecord],
        *,
        timeout: float,  # noqa: ARG002 - nothing waits here
        is_durable: bool = True,  # noqa: ARG002 - nothing here is
    ) -> None:
        self._open_store().append(records)

    async def close(self) -> None:
        self._closed = True


class _MemoryWriter(_Connected, Writer):
    def __init__(self, store: MemoryStore, transactional_id: str) -> None:
        super().__init__(store)
        self._fence = (transactional_id, store.open_writer(transactional_id))

    async def append(
        self,
        records: Sequence[NewRecord],
        *,
        timeout: float,  # noqa: ARG002 - nothing waits here
    ) -> None:
        store = self._open_store()
        if records:
            store.append(records, fence=self._fence)

    async def close(self) -> None:
        self._closed = True


class MemoryReader(_Connected, SignalledReader):
    def __init__(
        self, store: MemoryStore, offsets: Mapping[TopicPartition, int], isolation: Isolation
    ) -> None:
        _Connected.__init__(self, store)
        SignalledReader.__init__(self, offsets)
        self._tps = tuple(offsets)
        self._isolation = isolation
        self._listener: Listener = (asyncio.get_running_loop(), self._signal.set)
        store.listen(self._tps, self._listener)

    async def _take(self, max_records: int) -> list[Record]:
        records = self._open_store().take(self._positions, max_records, self._isolation)
        if records:
            self._move_to_end(TopicPartition(records[-1].topic, records[-1].partition))
        return records

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._store.unlisten(self._tps, self._listener)


class _MemoryMember(_Connected, SignalledMember):
    def __init__(self, store: MemoryStore, group: str, topic: str, copies: Copies | None) -> None:
        _Connected.__init__(self, store)
        SignalledMember.__init__(self)
        self._group = group
        self._topic = topic
        self._id = ""
        self._id = store.join(group, topic, (asyncio.get_running_loop(), self._on_change), copies)
        self._on_change()

    def _on_change(self) -> None:
        # The store also calls before it has returned the id, and after the member has left.
        if self._id and not self._closed:
            self._refresh()
            self._signal.set()

    def _share(self) -> frozenset[int]:
        self._next_duties = self._open_store().duties(self._group, self._topic, self._id)
        return self._store.assignment(self._group, self._topic, self._id)

    def announce(self, copies: Copies) -> None:
        self._store.announce(self._group, self._topic, self._id, copies)

    async def committed(self, partition: int) -> int | None:
        return self._open_store().committed(self._group, self._topic, partition)

    async def commit(
        self,
        offsets: Mapping[int, int],
        *,
        timeout: float,  # noqa: ARG002 - nothing waits here
        notes: Mapping[int, str] = NO_NOTES,
    ) -> None:
        self._open_store().commit(self._group, self._topic, self._id, offsets, notes)

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._store.leave(self._group, self._topic, self._id)


class MemoryLog(_Connected, Log):
    """A connection to a `MemoryStore`, by default to a new one."""

    def __init__(self, store: MemoryStore | None = None) -> None:
        super().__init__(store or MemoryStore())
        self._children: WeakKeyDictionary[Producer | Writer | Reader | Member, None] = WeakKeyDictionary()

    @property
    def address(self) -> str:
        return "memory:"

    @property
    def store(self) -> MemoryStore:
        """The store, to open more connections."""
        return self._store

    async def create_topics(self, topics: Sequence[TopicSpec]) -> list[str]:
        return self._open_store().create_topics(topics)

    async def partitions(self, topic: str) -> int:
        return self._open_store().partitions(topic)

    async def describe(self) -> LogDescription:
        self._open_store()
        return LogDescription("memory")

    async def describe_topics(self, names: Sequence[str]) -> dict[str, TopicDescription]:
        return self._open_store().describe_topics(names)

    async def set_retention(self, topic, seconds):
        self._open_store().set_retention(topic, seconds)

    async def partition_bytes(self, topic):
        return self._open_store().partition_bytes(topic)

    async def groups(self, prefix: str) -> list[GroupDescription]:
        return self._open_store().groups(prefix)

    async def delete_group(self, name: str) -> None:
        self._open_store().delete_group(name)

    async def start_offset(self, tp: TopicPartition) -> int:
        return self._open_store().bounds(tp)[0]

    async def end_offset(self, tp: TopicPartition, isolation: Isolation = Isolation.COMMITTED) -> int:
        return self._open_store().bounds(tp, isolation)[1]

    async def offset_at(self, tp: TopicPartition, at: float) -> int:
        return self._open_store().offset_at(tp, at)

    async def producer(self) -> Producer:
        return self._register(_MemoryProducer(self._open_store()))

    async def writer(
        self,
        transactional_id: str,
        *,
        transaction_seconds: float = TRANSACTION_SECONDS,  # noqa: ARG002 - no transaction is ever open
    ) -> Writer:
        return self._register(_MemoryWriter(self._open_store(), transactional_id))

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        return self._register(MemoryReader(self._open_store(), offsets, isolation))

    async def join(self, group: str, topic: str) -> Member:
        return await self.join_with_copies(group, topic, None)

    async def join_with_copies(self, group: str, topic: str, copies: Copies | None) -> Member:
        return self._register(_MemoryMember(self._open_store(), group, topic, copies))

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            for child in list(self._children):
                await child.close()

    def _register(self, child: _Child) -> _Child:
        self._children[child] = None  # not a set, so that they are closed in order
        return child
