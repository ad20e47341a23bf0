"""A log whose appends fail when a test wants it."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import DEFAULT, Mock

import pytest
from rocksdict import Rdict

from tidelog.log.port import (
    TRANSACTION_SECONDS,
    GroupDescription,
    Isolation,
    Log,
    LogDescription,
    LogUnavailable,
    Member,
    NewRecord,
    OutcomeUnknown,
    Producer,
    Reader,
    TopicDescription,
    TopicPartition,
    TopicSpec,
    Writer,
)

T = TypeVar("T")


class Fault(Enum):
    """What happens to an append."""

    REFUSED = auto()
    """Nothing is written: `LogUnavailable`."""
    LOST = auto()
    """Nothing is written: `OutcomeUnknown`."""
    UNACKNOWLEDGED = auto()
    """Everything is written: `OutcomeUnknown`."""
    HANGS = auto()
    """Nothing is written, and the append never ends."""


@dataclass
class Held:
    """An append that waits until the test sets `release`. Then it succeeds, or has the fault `then`."""

    then: Fault | None = None
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    release: asyncio.Event = field(default_factory=asyncio.Event)


OnAppend = Callable[[Sequence[NewRecord]], Fault | Held | None]


def once(fault: Fault | Held, topic: str) -> OnAppend:
    """The fault for the first append that writes anything but a bookmark to the topic."""
    left = [fault]

    def on_append(records: Sequence[NewRecord]) -> Fault | Held | None:
        is_hit = any(each.topic == topic and ("kind", b"bookmark") not in each.headers for each in records)
        return left.pop() if left and is_hit else None

    return on_append


async def _append(fault: Fault | Held | None, append: Callable[[], Awaitable[T]]) -> T:
    if isinstance(fault, Held):
        fault.reached.set()
        await fault.release.wait()
        fault = fault.then
    if fault is Fault.REFUSED:
        raise LogUnavailable("The log did not respond.")
    if fault is Fault.HANGS:
        await asyncio.Event().wait()
    if fault is not Fault.LOST:
        result = await append()
        if fault is None:
            return result
    raise OutcomeUnknown("The log did not confirm.")


class FaultyWriter(Writer):
    def __init__(self, writer: Writer, on_append: OnAppend) -> None:
        self.has_several_requests = writer.has_several_requests
        self._writer = writer
        self._on_append = on_append

    async def append(self, records: Sequence[NewRecord], *, timeout: float) -> None:
        await _append(self._on_append(records), lambda: self._writer.append(records, timeout=timeout))

    async def close(self) -> None:
        await self._writer.close()


class FaultyProducer(Producer):
    def __init__(self, producer: Producer, on_append: OnAppend) -> None:
        self._producer = producer
        self._on_append = on_append

    async def append(self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True) -> None:
        await _append(
            self._on_append(records),
            lambda: self._producer.append(records, timeout=timeout, is_durable=is_durable),
        )

    async def close(self) -> None:
        await self._producer.close()


class FaultyLog(Log):
    """Passes every call to another log, and makes appends fail."""

    def __init__(self, log: Log, on_append: OnAppend = lambda _: None) -> None:
        self._log = log
        self._on_append = on_append

    @property
    def address(self) -> str:
        return self._log.address

    async def create_topics(self, topics: Sequence[TopicSpec]) -> list[str]:
        return await self._log.create_topics(topics)

    async def partitions(self, topic: str) -> int:
        return await self._log.partitions(topic)

    async def topic_ids(self, names: Sequence[str]) -> dict[str, str]:
        return await self._log.topic_ids(names)

    async def describe(self) -> LogDescription:
        return await self._log.describe()

    async def describe_topics(self, names: Sequence[str]) -> dict[str, TopicDescription]:
        return await self._log.describe_topics(names)

    async def set_retention(self, topic, seconds):
        await self._log.set_retention(topic, seconds)

    async def partition_bytes(self, topic):
        return await self._log.partition_bytes(topic)

    async def groups(self, prefix: str) -> list[GroupDescription]:
        return await self._log.groups(prefix)

    async def delete_group(self, name: str) -> None:
        await self._log.delete_group(name)

    async def start_offset(self, tp: TopicPartition) -> int:
        return await self._log.start_offset(tp)

    async def offset_at(self, tp: TopicPartition, at: float) -> int:
        return await self._log.offset_at(tp, at)

    async def end_offset(self, tp: TopicPartition, isolation: Isolation = Isolation.COMMITTED) -> int:
        return await self._log.end_offset(tp, isolation)

    async def producer(self) -> Producer:
        return FaultyProducer(await self._log.producer(), self._on_append)

    async def writer(
        self, transactional_id: str, *, transaction_seconds: float = TRANSACTION_SECONDS
    ) -> Writer:
        writer = await self._log.writer(transactional_id, transaction_seconds=transaction_seconds)
        return FaultyWriter(writer, self._on_append)

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        return await self._log.reader(offsets, isolation)

    async def join(self, group: str, topic: str) -> Member:
        return await self._log.join(group, topic)

    async def join_with_copies(self, group, topic, copies):
        return await self._log.join_with_copies(group, topic, copies)

    async def close(self) -> None:
        await self._log.close()


def fail_writes(monkeypatch: pytest.MonkeyPatch, marker: Path, status: str) -> None:
    """While a file exists, RocksDB acts as after an error in the background: writing and closing fail.

    That concerns the stores in the folder two levels above the file.
    """

    def open_database(*arguments: Any, **options: Any) -> Mock:
        database = Rdict(*arguments, **options)
        if marker.parent.parent not in Path(arguments[0]).parents:
            return database

        def fail(*_: object, text: str = status) -> object:
            if marker.exists():
                raise Exception(text)  # noqa: TRY002  as rocksdict does
            return DEFAULT

        def close() -> None:
            database.close()
            fail(text="IO error: Writer has previous error.")

        return Mock(wraps=database, close=close, **{"write.side_effect": fail, "put.side_effect": fail})

    monkeypatch.setattr("tidelog.roles.engine.store.Rdict", Mock(wraps=Rdict, side_effect=open_database))
