"""The topics of the log in Postgres. They are cached, because partitions and cleanup never change."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.log.adapter import log_moved, topic_mismatch, unknown_partition, unknown_topic
from tidelog.log.port import Cleanup, TopicPartition, TopicSpec
from tidelog.log.postgres.session import STATEMENT_SECONDS, Session, transaction
from tidelog.util.clock import shared_result

if TYPE_CHECKING:
    import asyncpg

    from tidelog.log.postgres.session import Connection, Rows

_FIND = """
SELECT t.id, t.name, t.cleanup, t.moved_to, array_agg(p.id ORDER BY p.partition)::text[] AS partition_ids
FROM tidelog_log.topics t JOIN tidelog_log.partitions p ON p.topic_id = t.id
WHERE t.name = ANY($1) GROUP BY t.id
"""


_SET_RETENTION: Final = "UPDATE tidelog_log.topics SET retention_ms = $2 WHERE id = $1"

_FIRST_SHORT_LIVED_ID: Final = 2_000_000
"""Partitions from this id on belong to topics that were created with a retention: see `create_topic`."""

# Topics share tables, so this weighs a sample: the bytes for each id, in three rows or blocks at 32 places.
# A row takes 100 bytes more, with its entry in the index.
_PARTITION_BYTES: Final = """
SELECT coalesce((ids.last - ids.first + 1) * (
    SELECT avg((
        SELECT sum(r.bytes) / sum(r.id - r.first_id + 1) FROM (
            SELECT id, first_id, 100.0 + coalesce(pg_column_size(key), 0)
                + coalesce(pg_column_size(value), pg_column_size(block), 0) AS bytes
            FROM tidelog_log.stored
            WHERE partition_id = p.id AND id >= ids.first + (ids.last - ids.first) * place / 32
            ORDER BY id LIMIT 3
        ) r
    )) FROM generate_series(0, 31) AS place
), 0)::bigint
FROM unnest($1::integer[]) WITH ORDINALITY AS p(id, number), LATERAL (SELECT
    (SELECT first_id FROM tidelog_log.stored WHERE partition_id = p.id ORDER BY id LIMIT 1) AS first,
    (SELECT id FROM tidelog_log.stored WHERE partition_id = p.id ORDER BY id DESC LIMIT 1) AS last
    OFFSET 0
) ids ORDER BY p.number
"""
_MOVED: Final = "SELECT moved_to FROM tidelog_log.topics WHERE name = ANY($1) AND moved_to IS NOT NULL"


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic. `partition_ids` are the ids of its partitions in the database, in their order."""

    id: int
    name: str
    cleanup: Cleanup
    partition_ids: tuple[int, ...]

    @property
    def is_compacted(self) -> bool:
        """Whether it keeps only the newest record of each key."""
        return self.cleanup is Cleanup.COMPACT

    @property
    def has_one_writer(self) -> bool:
        """Whether a partition usually has one writer. Many append to `commands`, `replies` and `links`."""
        return self.partition_ids[0] < _FIRST_SHORT_LIVED_ID

    def partition_id(self, partition: int) -> int:
        """The id of a partition. Raises `UnknownTopic`."""
        if not 0 <= partition < len(self.partition_ids):
            raise unknown_partition(self.name, partition, len(self.partition_ids))
        return self.partition_ids[partition]


class TopicCatalog:
    """Finds topics by name.

    Args:
        session: the connections.
        finds_moved: whether to find topics that have moved to another log, instead of raising `LogMoved`.
    """

    def __init__(self, session: Session, *, finds_moved: bool = False) -> None:
        self._session = session
        self._finds_moved = finds_moved
        self._known: dict[str, Topic] = {}
        self._finding: dict[str, asyncio.Task[Rows]] = {}

    async def find(self, name: str) -> Topic:
        """Find a topic by name. Raises `UnknownTopic` or `LogMoved`."""
        self._session.check_open()
        topic = self._known.get(name)
        if topic is None:
            for row in await shared_result(self._finding.get(name) or self._start_finding(name)):
                topic = self._known[name] = self._read(row)
        if topic is None:
            await self.check_not_moved(f"{name} (moved)")  # `tidelog move-log` may have renamed it
            raise unknown_topic(name)
        return topic

    def _start_finding(self, name: str) -> asyncio.Task[Rows]:
        """Concurrent calls share the query, since each would open a connection of its own."""

        def forget(done: asyncio.Task[Rows]) -> None:
            del self._finding[name]
            if not done.cancelled():
                done.exception()  # all callers may have left

        task = self._finding[name] = asyncio.create_task(self._session.fetch(_FIND, [name]))
        task.add_done_callback(forget)
        return task

    async def partition_id(self, tp: TopicPartition) -> int:
        """The id of a partition. Raises `UnknownTopic`."""
        return (await self.find(tp.topic)).partition_id(tp.partition)

    async def create(self, specs: Sequence[TopicSpec]) -> list[str]:
        """As `Log.create_topics`."""

        async def work(connection: Connection) -> list[str]:
            async with transaction(connection):
                # Others that create topics wait, and then find them.
                await connection.execute("LOCK TABLE tidelog_log.topics IN SHARE ROW EXCLUSIVE MODE")
                rows = await connection.fetch(_FIND, [spec.name for spec in specs])
                existing = {topic.name: topic for topic in map(self._read, rows)}
                for spec in specs:
                    found = existing.get(spec.name)
                    if found is not None and (len(found.partition_ids), found.cleanup) != (
                        spec.partitions,
                        spec.cleanup,
                    ):
                        raise topic_mismatch(spec, len(found.partition_ids), found.cleanup.value)
                missing = [spec for spec in specs if spec.name not in existing]
                for spec in missing:
                    retention = spec.retention_seconds
                    await connection.execute(
                        "SELECT tidelog_log.create_topic($1, $2, $3, $4)",
                        spec.name,
                        spec.partitions,
                        spec.cleanup.value,
                        None if retention is None else round(retention * 1_000),
                    )
                return [spec.name for spec in missing]

        return await self._session.run(work, timeout=STATEMENT_SECONDS)

    async def set_retention(self, name: str, seconds: float | None) -> None:
        """As `Log.set_retention`."""
        topic = await self.find(name)
        await self._session.fetch(
            _SET_RETENTION, topic.id, None if seconds is None else round(seconds * 1_000)
        )

    async def partition_bytes(self, name: str) -> list[int]:
        """As `Log.partition_bytes`."""
        topic = await self.find(name)
        return [size for (size,) in await self._session.scan(_PARTITION_BYTES, topic.partition_ids)]

    async def check_not_moved(self, *names: str) -> None:
        """Raise `LogMoved` if any named or cached topic has moved to another log."""
        for (address,) in await self._session.fetch(_MOVED, [*self._known, *names]):
            raise log_moved(self._session.address, address)

    def _read(self, row: asyncpg.Record) -> Topic:
        if row["moved_to"] is not None and not self._finds_moved:
            raise log_moved(self._session.address, row["moved_to"])
        return Topic(row["id"], row["name"], Cleanup(row["cleanup"]), tuple(map(int, row["partition_ids"])))
