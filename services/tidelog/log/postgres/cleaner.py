"""The cleaner of the log in Postgres: retention, compaction and repacking, and when each is due.

Compaction works as in Kafka. A pass collects the keys of the records that are new since the last one, and
then rewrites the blocks that have older records of these keys.

The server's clock dates the records. A record is old only if both that clock and this host's say so.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass
from typing import Final, NamedTuple

from tidelog.log.port import LogError
from tidelog.log.postgres.blocks import Content, DamagedBlock
from tidelog.log.postgres.reader import publish
from tidelog.log.postgres.repacking import RecordsChanged, Repacker
from tidelog.log.postgres.session import Session
from tidelog.util.clock import Reminder

logger = logging.getLogger(__name__)

_ROUND_SECONDS: Final = 10.0
_HOUR: Final = 3_600_000
"""Each partition is cleaned at least this often, and compaction keeps tombstones for this long."""
_REPACK_AFTER: Final = 2_000
_COMPACT_AFTER: Final = 10_000
_DIRTY_SHARE: Final = 4
"""A pass reads the keys of the whole partition, so it waits for a quarter as many new records."""
_REPACKED_AT_ONCE: Final = 50_000
_KEYS_AT_ONCE: Final = 250_000
"""These limit the time that one partition takes in a round, and the memory of a pass."""
_SHORTEST_RETENTION: Final = 24 * _HOUR
"""Topics that delete their records earlier are not repacked."""

# Outboxes are left out: they are read in SQL, and their records leave within moments.
_PARTITIONS: Final = """
SELECT p.id, t.cleanup = 'compact', t.retention_ms,
    k.cleaned_to, k.cleaned_at, k.resume_at, k.live_records, k.horizon, k.horizon_at
FROM tidelog_log.partitions p JOIN tidelog_log.topics t ON t.id = p.topic_id
LEFT JOIN tidelog_log.packing k ON k.partition_id = p.id
WHERE t.moved_to IS NULL AND NOT (t.name LIKE '%.commands' AND t.retention_ms IS NULL) ORDER BY p.id
"""
_SAVE: Final = """
INSERT INTO tidelog_log.packing SELECT $2, $3, $4, $5, $6, $7, $8
FROM set_config('synchronous_commit', 'off', true) WHERE tidelog_log.is_cleaner_epoch($1)
ON CONFLICT (partition_id) DO UPDATE
SET (cleaned_to, cleaned_at, resume_at, live_records, horizon, horizon_at) = ($3, $4, $5, $6, $7, $8)
RETURNING true
"""
# The new epoch ends a round that has read the old `horizon_at`, and would save it again. A log of 0.2.0 has
# no horizon until `tidelog init` has finalized it, and an engine may start before that.
_KEEP_TOMBSTONES: Final = """
WITH kept AS (
    UPDATE tidelog_log.packing SET horizon_at = greatest(tidelog_log.now_ms(), $2) WHERE partition_id = $1
) SELECT tidelog_log.open_writer('the cleaner') WHERE tidelog_log.is_finalized()
"""
_IS_CLEANER: Final = "SELECT tidelog_log.has_cleaner($1), tidelog_log.now_ms()"
_DELETE: Final = "SELECT tidelog_log.clean($1, 0) OR tidelog_log.merge_spans()"


@dataclass(slots=True)
class _Progress:
    """A row of `packing`. Times are in milliseconds since 1970.

    Attributes:
        cleaned_to: the offset up to which the partition is repacked, and no key occurs twice.
        cleaned_at: when the cleaner last reached the end.
        resume_at: the offset of the last block, if it has room for more.
        live_records: how many records the last compaction has left.
        horizon, horizon_at: tombstones before this offset have been the only records of their keys since this
            time. They go an hour later, when no reader can be between an older record and its tombstone.
    """

    cleaned_to: int = 0
    cleaned_at: int = 0
    resume_at: int = 0
    live_records: int = 0
    horizon: int = 0
    horizon_at: int = 0


class _Partition(NamedTuple):
    id: int
    is_compacted: bool
    retention_ms: int | None
    start: int
    end: int
    progress: _Progress

    def is_due(self, now: int) -> bool:
        progress = self.progress
        enough = _REPACK_AFTER
        if self.is_compacted:
            enough = max(_COMPACT_AFTER, progress.live_records // _DIRTY_SHARE)
        return self.end - progress.cleaned_to >= enough or abs(now - progress.cleaned_at) >= _HOUR


class Cleaner:
    """Cleans all topics of a database.

    Args:
        session: the connections.
        clock: the clock of this host, in seconds since 1970.
    """

    def __init__(self, session: Session, clock: Callable[[], float]) -> None:
        self._session = session
        self._clock = clock
        self._replaced = 0

    async def clean(self, ahead: float) -> int:
        """As `PostgresLog.clean`."""
        before = self._replaced
        now = round((self._clock() + ahead) * 1_000)
        while await self._round(now, now, is_forced=True):
            pass
        return self._replaced - before

    async def keep_tombstones(self, partition_id: int) -> bool:
        """As `Log.keep_tombstones`. It ends the round in progress, so it must not be called often."""
        return bool(await self._session.fetch(_KEEP_TOMBSTONES, partition_id, round(self._clock() * 1_000)))

    async def keep_cleaning(self, members: Callable[[], list[str]]) -> None:
        """Clean what is due, whenever one of these group members is the one that cleans for all processes."""
        reminder, pause = Reminder(), _ROUND_SECONDS
        while True:
            await asyncio.sleep(pause)
            began, pause = time.monotonic(), _ROUND_SECONDS
            try:
                ((is_cleaner, server),) = await self._session.fetch(_IS_CLEANER, members())
                host = round(self._clock() * 1_000)
                if is_cleaner and await self._round(min(host, server), max(host, server), is_forced=False):
                    pause = min(pause, time.monotonic() - began)  # a backlog gets about half of the time
            except LogError as error:
                logger.log(reminder.log_level, "The log was not cleaned; trying again: %s", error)

    async def _round(self, now: int, latest: int, *, is_forced: bool) -> bool:
        """Give each partition that is due one turn. Returns whether work is left.

        `now` is the reading of the earlier clock, and `latest` that of the later one.
        """
        # The epoch comes first: whatever is read afterwards is valid while the epoch lasts.
        ((epoch, ids),) = await self._session.fetch(
            "SELECT tidelog_log.cleaner_epoch(), ARRAY(SELECT id FROM tidelog_log.partitions)"
        )
        bounds = await publish(self._session, ids)  # some have no reader
        if await self._delete(now):
            bounds = await publish(self._session, ids)
        if epoch is None:  # a log of 0.2.0 that `tidelog init` has yet to finalize
            return False
        has_more = has_split = False
        damage: DamagedBlock | None = None
        for id_, is_compacted, retention_ms, *saved in await self._session.fetch(_PARTITIONS):
            start, end = bounds.get(id_, (0, 0))
            progress = _Progress() if saved[0] is None else _Progress(*saved)
            partition = _Partition(id_, is_compacted, retention_ms, start, end, progress)
            if start < end and (is_forced or partition.is_due(now)):
                repacker = Repacker(self._session, epoch, id_, is_compacted=is_compacted)
                try:
                    has_more |= await self._take_turn(partition, repacker, epoch, now, latest)
                except RecordsChanged:
                    has_more = True
                except DamagedBlock as error:
                    damage = error  # the other partitions still get their turns
                self._replaced += repacker.replaced
                has_split |= retention_ms is not None and repacker.replaced > 0
        if has_split:
            await self._delete(now)
        if damage is not None:
            raise damage
        return has_more

    async def _delete(self, now: int) -> bool:
        """Do the cleaning that runs in SQL alone, such as retention. Returns whether anything changed."""
        steps = 0
        while (await self._session.fetch(_DELETE, now))[0][0]:
            steps += 1
        return steps > 0

    async def _take_turn(
        self, partition: _Partition, repacker: Repacker, epoch: int, now: int, latest: int
    ) -> bool:
        """Clean a partition, or a part of it. Returns whether work is left."""
        progress = partition.progress
        if partition.is_compacted:
            await _compact(partition, repacker, now, latest)
        else:
            await _repack(partition, repacker, now)
        has_more = progress.cleaned_to < partition.end
        progress.cleaned_at = 0 if has_more else now  # 0 keeps it due
        if not await self._session.fetch(_SAVE, epoch, partition.id, *astuple(progress)):
            raise RecordsChanged
        return has_more


async def _repack(partition: _Partition, repacker: Repacker, now: int) -> None:
    progress, retention = partition.progress, partition.retention_ms
    if retention is not None and retention < _SHORTEST_RETENTION:
        progress.cleaned_to = partition.end
    elif progress.cleaned_to < partition.end:
        begin = max(progress.resume_at, partition.start)
        progress.cleaned_to = min(partition.end, max(begin, progress.cleaned_to) + _REPACKED_AT_ONCE)
        progress.resume_at = await repacker.repack(begin, progress.cleaned_to)
    if retention is not None:
        # In a quiet partition, one block has the records of weeks.
        await repacker.split_expired(partition.start, now - retention)


async def _compact(partition: _Partition, repacker: Repacker, now: int, latest: int) -> None:
    progress = partition.progress
    newest: dict[bytes | None, int] = {}
    end = partition.end
    async for row in repacker.rows(progress.cleaned_to, end):
        if len(newest) >= _KEYS_AT_ONCE:
            end = row.first_offset
            break
        offsets, contents = row.keys()
        newest.update(zip([key for key, _, _ in contents], offsets, strict=True))
    is_horizon_old = now - progress.horizon_at >= _HOUR
    horizon = progress.horizon if is_horizon_old else 0

    def keep(offset: int, content: Content) -> bool:
        return newest.get(content[0], 0) <= offset and (content[1] is not None or offset >= horizon)

    await repacker.repack(partition.start, end, keep)
    progress.cleaned_to, progress.live_records = end, repacker.kept
    if is_horizon_old or progress.horizon_at > latest:  # or a clock that was ahead would keep the tombstones
        progress.horizon, progress.horizon_at = end, latest
