"""A log to which tests write events, and observers that run beside the test."""

import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from msgspec.structs import replace
from tests.at_work import at_work
from tests.events.samples import LIFE
from tests.log.conformance.cluster import SECONDS, Cluster, append, read_to_end
from tests.providers.waiting import until

from tidelog.app import App
from tidelog.handler.definitions import Retry
from tidelog.log.port import Log, NewRecord, Record, TopicPartition
from tidelog.log.topics import Topics
from tidelog.observer.context import ObserverContext
from tidelog.observer.dead_letters import DeadLetter, open_letters
from tidelog.observer.status import ObserverStatus, observer_statuses
from tidelog.roles.observer.observer import Observer, ObserverSettings
from tidelog.roles.observer.offsets import start_offsets
from tidelog_events.codec import encode_transition
from tidelog_events.instants import SECOND, Instant, parse_instant
from tidelog_events.transitions import Transition

TOPICS = Topics("t")
PARTITIONS = 2
START = parse_instant("2026-01-01T00:00:00Z")
AT_ONCE = Retry(max_attempts=3, delays=[0])
HASTY = ObserverSettings(
    grace_seconds=5.0, commit_seconds=0.0, read_seconds=0.02, cancel_seconds=0.05, redrive_seconds=0.02
)
NEVER = 10_000.0
"""Seconds that no test waits for."""


class Events:
    """Writes events to one partition, as an engine would."""

    def __init__(self, log: Log, topics: Topics, partition: int) -> None:
        self._log = log
        self._source = TopicPartition(topics.transitions, partition)
        self.written: list[Transition] = []

    async def enqueued(self, count: int, *, queue: str = "q") -> None:
        """Append this many `enqueued` events, a second apart."""
        first = len(self.written)
        new = [
            replace(
                LIFE[0],
                at=Instant(START + number * SECOND),
                partition=self._source.partition,
                sequence=number,
                job_id=f"{queue}/{number}",
                queue=queue,
            )
            for number in range(first, first + count)
        ]
        self.written += new
        await self.put_raw(*map(encode_transition, new))

    async def put_raw(self, *values: bytes) -> None:
        await append(self._log, *(NewRecord(*self._source, b"q/0", value) for value in values))


def position_of(context: ObserverContext) -> str:
    """`<partition>-<sequence>`, as logs name an event."""
    return f"{context.partition}-{context.sequence}"


@dataclass
class Seen:
    """The deliveries to a handler, in order."""

    contexts: list[ObserverContext] = field(default_factory=list)
    release: threading.Event = field(default_factory=threading.Event)

    def __len__(self) -> int:
        return len(self.contexts)

    def keys(self, partition: int | None = None) -> list[str]:
        """The positions of the delivered events."""
        return [position_of(context) for context in self.contexts if partition in (None, context.partition)]

    def has(self, key: str) -> bool:
        """Whether the event with that key was delivered."""
        return key in self.keys()

    def handler(self, *, failing: Callable[[ObserverContext], bool] = lambda _: False) -> Any:
        async def handle(context: ObserverContext) -> None:
            self.contexts.append(context)
            if failing(context):
                raise ValueError(f"not {position_of(context)}")

        return handle

    def blocking_handler(self, blocks: Callable[[ObserverContext], bool] = lambda _: True) -> Any:
        """A plain function that waits for `release`."""

        def handle(context: ObserverContext) -> None:
            self.contexts.append(context)
            if blocks(context):
                self.release.wait(NEVER)

        return handle


class Stage:
    """An installation without engines."""

    def __init__(self, cluster: Cluster, log: Log, topics: Topics) -> None:
        self.cluster = cluster
        self.log = log
        self.topics = topics
        self.partitions = [Events(log, topics, partition) for partition in range(PARTITIONS)]

    @classmethod
    async def build(cls, cluster: Cluster, topics: Topics = TOPICS) -> Stage:
        log = await cluster.connect()
        await log.create_topics(topics.specs(PARTITIONS, 1))
        return cls(cluster, log, topics)

    @asynccontextmanager
    async def observing(
        self,
        handler: Any,
        observer_id: str = "watch",
        *,
        settings: ObserverSettings = HASTY,
        start: Literal["beginning", "now"] | datetime = "beginning",
        retry: Retry = AT_ONCE,
        share: int = PARTITIONS,
        log: Log | None = None,
        **options: Any,
    ) -> AsyncIterator[Observer]:
        """Run an observer with this many partitions. At the end it is stopped as by SIGTERM."""
        app = App()
        app.observer(observer_id, start=start, retry=retry, **options)(handler)
        [definition] = app.observers
        log = log or await self.cluster.connect()
        starts = await start_offsets(log, self.topics.transitions, start)
        observer = Observer(log, self.topics, definition, starts=starts, settings=settings)
        async with at_work(observer, bound=SECONDS) as task:
            await until(lambda: task.done() or len(observer.assignment) == share)
            yield observer

    async def status(self) -> ObserverStatus:
        """The status of the only observer."""
        [found] = await observer_statuses(self.log, self.topics)
        return found

    async def dead_letters(self) -> list[DeadLetter]:
        """All dead letters, also those that were redriven."""
        letters = map(DeadLetter.read, await self.dead_letter_records())
        return [letter for letter in letters if letter is not None]

    async def open_letters(self, observer_id: str = "watch") -> list[DeadLetter]:
        """The letters of an observer that were not redriven."""
        found = await open_letters(self.log, self.topics, [observer_id])
        return [letter for _, letter in found[observer_id]]

    async def dead_letter_records(self) -> Sequence[Record]:
        """The records of that topic, except for bookmarks."""
        records = await read_to_end(self.log, self.topics.observer_dead_letters)
        return [record for record in records if ("kind", b"bookmark") not in record.headers]

    async def committed(self) -> dict[int, int]:
        """The offsets of the observer's group, by partition."""
        [group] = await self.log.groups(self.topics.observer_group("watch"))
        return {tp.partition: offset for tp, offset in group.committed.items()}

    async def end(self, partition: int) -> int:
        return await self.log.end_offset(TopicPartition(self.topics.transitions, partition))
