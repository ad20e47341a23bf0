"""The topics that a move or a restore fills: whether it may write there, and the fences of its writes.

`tidelog_postgres/exclusive.py` states the rule. These fences stop a run that wakes up late:

| write | fence |
|---|---|
| state, commands and links | transactions: the successor opens the same id before it reads the target |
| events | `Log.fenced_producer`: the successor has written what a late batch has, with a newer epoch |
| the switch of a move | the lock, checked within its transaction |
| offsets of observers | only the lock, checked just before: a late commit repeats events, but skips none |
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.admin.move.copying import APPEND_SECONDS, chunks, differs
from tidelog.core.changelog import SavedPosition, continues, origin_in, saved_position
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Isolation, LogNotMoved, NewRecord, TopicMismatch, TopicPartition
from tidelog.log.postgres.moving import MovingLog
from tidelog.log.scan import newest_values
from tidelog.log.tail import newest_records
from tidelog.util.shell import suggest
from tidelog_events.errors import TidelogError
from tidelog_postgres.errors import ProjectionRefused
from tidelog_postgres.exclusive import ExclusiveLock, exclusive

if TYPE_CHECKING:
    from tidelog.log.port import Log, Producer, Writer
    from tidelog.log.topics import Topics
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

COPY_LOCK: Final = 0x71DE_0005
"""Advisory lock: held while topics on Kafka are filled or put to use."""
_WAIT_SECONDS: Final = 900.0


class TargetInUse(TopicMismatch):
    """The topics are neither empty nor the command's own unfinished work."""


def copy_lock(database: Projection) -> AbstractAsyncContextManager[ExclusiveLock]:
    """The lock of `init`, `move-log` and `restore`. Raises `ProjectionRefused` after a long wait."""
    busy = ProjectionRefused(
        f"Another `tidelog init`, `move-log` or `restore` is running on Postgres at {database.address}, and"
        " has to end first."
    )
    return exclusive(database.postgres, COPY_LOCK, busy, wait_seconds=_WAIT_SECONDS)


async def has_engine_run(log: Log, topics: Topics) -> bool:
    """Whether an engine has written to the topics."""
    return any(map(_is_of_engine, (await _positions(log, topics)).values())) or bool(
        await filled(log, topics.replies)
    )


async def check_complete(log: Log, topics: Topics) -> None:
    """Raise `TargetInUse` if a copy has begun to fill the topics, and a partition lacks its state."""
    # The ACLs of `rebuild` do not allow it to look up all topics.
    if not await log.topic_ids([topics.state]) or await has_engine_run(log, topics):
        return
    # Only committed records count: the first transaction of an engine may be open, be aborted, or end now.
    tps = await filled(log, topics.transitions, topics.state)
    is_begun = await newest_records(log, tps, timeout=LOG_TIMEOUT) and not await has_engine_run(log, topics)
    if is_begun and len(await _positions(log, topics)) < await log.partitions(topics.state):
        raise TargetInUse(
            f"The topics {topics.prefix}.* at {log.address} are an incomplete copy, on which no engine has"
            " run. Nothing has changed. If `tidelog move-log` was interrupted, repeat it. After `tidelog"
            " restore`, see docs/runbooks/kafka-was-lost.md#if-a-restore-is-interrupted."
        )


async def check_moved(log: Log, settings: Settings) -> None:
    """For an installation with a log in Postgres: raise `LogNotMoved` unless engines have run on Kafka."""
    if not await has_engine_run(log, settings.topics):
        raise LogNotMoved(
            f"The jobs of this installation are in Postgres. Run {suggest('move-log', settings.log)} to"
            " move them. To start without them, set TIDELOG_POSTGRES to another database."
        )


async def check_ready(log: Log, settings: Settings) -> None:
    """Raise `LogNotMoved` or `TargetInUse` if a team has created `replies`, and a copy is still to end."""
    if await log.end_offset(TopicPartition(settings.topics.replies, 0), Isolation.UNCOMMITTED):
        return  # an engine has run
    state, awaits_move = settings.topics.state, False
    with suppress(TidelogError):  # Postgres has no log, or this role has no access to it
        async with await MovingLog.open(settings.postgres, create=False) as old:
            awaits_move = bool(await old.describe_topics([state])) and not await old.moved_to(state)
    await (check_moved(log, settings) if awaits_move else check_complete(log, settings.topics))


@dataclass(frozen=True, slots=True)
class CopyTarget:
    """The topics to fill, and the lock of this run. Methods that write raise `LockLost` or `Fenced`."""

    log: Log
    topics: Topics
    lock: ExclusiveLock
    log_retention: float | None = None
    """The setting. It applies only if the cluster refuses the retention of the old history."""

    async def check_unused(self) -> dict[int, SavedPosition]:
        """Raise `TargetInUse` if an engine has run. Returns the positions that earlier copies have left."""
        if await has_engine_run(self.log, self.topics):
            raise self._refusal(f"An engine has run on {self.topics.prefix}.* at {self.log.address} already")
        return {
            number: saved_position(raw) for number, raw in (await _positions(self.log, self.topics)).items()
        }

    def foreign(self, topic: str) -> TargetInUse:
        """The error for a topic with records of another origin."""
        return self._refusal(f"{topic} at {self.log.address} has records that this command has not copied")

    def _refusal(self, cause: str) -> TargetInUse:
        return TargetInUse(
            f"{cause}, so the topics may hold other jobs. Check TIDELOG_LOG and TIDELOG_PREFIX. Copy to a"
            " cluster or a prefix that has no such topics."
        )

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[Producer]:
        """A producer for records that must get consecutive offsets."""
        # Check the lock first. Otherwise a run that has lost it would fence its successor.
        await self.lock.check()
        producer = await self.log.fenced_producer(self.topics.client_transactional_id("move"))
        try:
            await self.lock.check()
            yield producer
        finally:
            await producer.close()

    @asynccontextmanager
    async def writer(self, transactional_id: str) -> AsyncIterator[Writer]:
        """A writer. It fences earlier runs, and an engine that was started too early."""
        await self.lock.check()
        writer = await self.log.writer(transactional_id)
        try:
            await self.lock.check()
            yield writer
        finally:
            await writer.close()

    async def write_state(self, writer: Writer, partition: int, wanted: Mapping[str, bytes]) -> None:
        """Replace what an earlier copy has left in a partition of `state`. Raises `TargetInUse`."""
        tp = TopicPartition(self.topics.state, partition)
        found = await self._entries(tp)
        if POSITION_KEY in found and _is_of_engine(found[POSITION_KEY]):
            raise self._refusal(f"An engine was started on {self.log.address} during the copy")
        keys = [key for key in (*found.keys() - wanted.keys(), *wanted) if found.get(key) != wanted.get(key)]
        # The position is written last, because it makes the other entries valid.
        keys.sort(key=lambda key: key == POSITION_KEY)
        for chunk in chunks(NewRecord(*tp, key.encode(), wanted.get(key)) for key in keys):
            await writer.append(chunk, timeout=APPEND_SECONDS)
        del found
        if await self._entries(tp) != wanted:
            raise differs(self.log, tp)

    async def _entries(self, tp: TopicPartition) -> dict[str, bytes]:
        end = await self.log.end_offset(tp, Isolation.UNCOMMITTED)
        return await newest_values(self.log, tp, end) if end else {}


async def filled(log: Log, *names: str) -> list[TopicPartition]:
    """The partitions of these topics that were ever written to."""
    found = {name: await log.partitions(name) for name in await log.topic_ids(names)}
    tps = [TopicPartition(name, number) for name in found for number in range(found[name])]
    return [tp for tp in tps if await log.end_offset(tp, Isolation.UNCOMMITTED)]


async def _positions(log: Log, topics: Topics) -> dict[int, bytes]:
    tps = await filled(log, topics.state)
    newest = await newest_records(log, tps, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    return {tp.partition: record.value for tp, record in newest.items() if record.value}


def _is_of_engine(position: bytes) -> bool:
    """Whether an engine wrote this position entry, rather than a move or a restore.

    A copied position has an origin but no term, so `continues` is false for it. Only the engines of old
    releases wrote positions without an origin.
    """
    return origin_in(position) is None or continues(position, position)
