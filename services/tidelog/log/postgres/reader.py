"""Reads the log in Postgres."""

import asyncio
import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from tidelog.log.adapter import SignalledReader, out_of_range, value_bytes
from tidelog.log.port import LogUnavailable, Record, TopicPartition
from tidelog.log.postgres.blocks import Content, Unpacked, decode_headers, unpack
from tidelog.log.postgres.session import Session, as_array, channel_of

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Rows

MAX_READ_BYTES: Final = 8 * 1024 * 1024
PUBLISHED_AT_ONCE: Final = 20_000
"""One call of `publish` gives offsets to at most this many rows and blocks of a partition."""
_LISTENING_LOOK: Final = 2
_MANY_NOTIFICATIONS: Final = 20
_MANY_SECONDS: Final = 0.02
"""After `_MANY_NOTIFICATIONS` for one partition within this time, the reader asks Postgres to notify at a
fixed interval instead of after each append."""
PUBLISH: Final = f"SELECT * FROM tidelog_log.publish($1::text[]::integer[], {PUBLISHED_AT_ONCE})"  # noqa: S608
_FEW_BYTES: Final = 32 * 1024
"""So much fits into the server's socket, so the server commits without waiting for its client."""
_READ_STORED: Final = f"""
SELECT asked.*, "offset", appended_at, key, value, headers, block
FROM unnest($1::text[]::integer[], $2::text[]::bigint[], $3::text[]::integer[]) AS asked (id, first, count),
    tidelog_log.read_stored(ARRAY[asked.id], ARRAY[asked.first], asked.count, {MAX_READ_BYTES})
"""  # noqa: S608
_NEWEST: Final = re.compile(r"([0-9]{1,18}) [0-9]+ ([1-9])")
"""A notification of `publish_newest`: the first offset, the first id and the number of records."""

Bounds = Mapping[int, tuple[int, int]]
"""By partition id: the start offset and the end offset."""


class _Statements:
    """Those that read records, for two functions of the schema and a list of columns."""

    def __init__(self, columns: str, read: str, read_newest: str) -> None:
        arguments = "$1::text[]::integer[], $2::text[]::bigint[], $3, $4, $5"
        self.many = f"SELECT {columns} FROM tidelog_log.{read}({arguments})"  # noqa: S608
        self.few = (
            f"WITH found AS ({self.many}) SELECT * FROM found"  # noqa: S608
            " WHERE end_offset IS NOT NULL OR NOT EXISTS (SELECT FROM found WHERE is_limit)"
        )
        self.newest = f"SELECT {columns} FROM tidelog_log.{read_newest}($1, $2, $3)"  # noqa: S608


_WITH_TIMES: Final = _Statements("*", "publish_and_fetch", "fetch_newest")
_WITHOUT_TIMES: Final = _Statements("*, 0::bigint", "publish_and_read", "read_newest")
"""For the schema of 0.12.0, since a process may start before the upgrade."""


async def publish(session: Session, partition_ids: list[int]) -> Bounds:
    """Give offsets to the new records of some partitions, and return their bounds."""
    ids = sorted(partition_ids)  # since it locks them
    rows = await session.fetch(PUBLISH, as_array(ids))
    return {partition_id: (start, end) for partition_id, start, end in rows}


async def read_stored(session: Session, partition_id: int, offset: int, count: int) -> Unpacked:
    """Read the whole rows and blocks that have the next records from an offset on, with their times."""
    offsets: list[int] = []
    times: list[int] = []
    contents: list[Content] = []
    rows = await session.fetch_together(_READ_STORED, partition_id, offset, count)
    for *_, last, at, key, value, headers, block in rows:
        if block is None:
            found = Unpacked([last], [at], [(key, value, decode_headers(headers))])
        else:
            found = unpack(block, last, at)
        offsets += found.offsets
        times += found.times
        contents += found.contents
    return Unpacked(offsets, times, contents)


class PostgresReader(SignalledReader):
    """Reads a partition when notified. Also polls all its partitions every few seconds."""

    def __init__(
        self, session: Session, offsets: Mapping[TopicPartition, int], ids: Mapping[TopicPartition, int]
    ) -> None:
        super().__init__(offsets)
        self._session = session
        self._ids = ids
        self._tps = {partition_id: tp for tp, partition_id in ids.items()}
        self._unread = set(offsets)
        """The partitions that may have new records."""
        self._newest: tuple[TopicPartition, int, int] | None = None
        """If only one partition has new records: the partition, the first offset, and how many."""
        self._looked_at_all = -inf
        self._notifications: Counter[TopicPartition] = Counter()
        self._counted_since = -inf
        self._steady: set[asyncio.Task[None]] = set()
        self._is_closed = False
        self._callbacks = {channel_of(ids[tp]): partial(self._receive, tp) for tp in offsets}
        self._looks = 0

    @property
    def _longest_wait(self) -> float:
        return self._session.poll_seconds

    @property
    def _statements(self) -> _Statements:
        return _WITH_TIMES if self._session.has_record_times else _WITHOUT_TIMES

    def _receive(self, tp: TopicPartition, news: str) -> None:
        if self._newest is None and not self._unread and (found := _NEWEST.fullmatch(news)):
            self._newest = tp, int(found[1]), int(found[2])
        else:
            self._unread.add(tp)
        self._signal.set()
        now = asyncio.get_running_loop().time()
        if now - self._counted_since > _MANY_SECONDS:
            self._counted_since = now
            self._notifications.clear()
        self._notifications[tp] += 1
        if self._notifications[tp] == _MANY_NOTIFICATIONS:
            steady = asyncio.create_task(self._session.notify_steadily(self._ids[tp]))
            self._steady.add(steady)
            steady.add_done_callback(self._steady.discard)

    def seek(self, tp: TopicPartition, offset: int) -> None:
        super().seek(tp, offset)
        self._unread.add(tp)

    async def _take(self, max_records: int) -> list[Record]:
        if self._is_closed:
            raise LogUnavailable("This reader is closed. Open another one.")
        # Listening takes two round trips for each partition, and many readers need only one look.
        self._looks += 1
        if self._looks == 1:
            self._signal.set()
        elif self._looks == _LISTENING_LOOK:
            self._looked_at_all = -inf
            for channel, callback in self._callbacks.items():
                self._session.subscribe([channel], callback)
        now = asyncio.get_running_loop().time()
        if now - self._looked_at_all >= self._session.poll_seconds:
            self._looked_at_all = now
            self._unread = set(self._tps.values())
            if not self._session.has_record_times:
                await self._session.prepare(create=False)  # the schema may have been upgraded
        if self._newest is not None:
            newest, self._newest = self._newest, None
            records = await self._take_newest(*newest, max_records)
            if records:
                return records
        wanted = {tp: offset for tp, offset in self._positions.items() if tp in self._unread}
        if not wanted:
            return []
        self._unread -= wanted.keys()  # before the query: a notification during it adds them again
        limit = self._session.traffic.reads

        async def read() -> list[Record]:
            rows = await self._fetch(wanted, max_records, min(limit.size, MAX_READ_BYTES))
            return self._accept(wanted, rows, max_records)

        try:
            return await limit.measure(read(), value_bytes)
        except BaseException:
            self._unread |= wanted.keys()
            raise

    async def _fetch(self, wanted: Mapping[TopicPartition, int], max_records: int, max_bytes: int) -> Rows:
        """The bounds, then the rows. Publishing takes a lock, so many rows get their own statement."""
        offsets = {self._ids[tp]: offset for tp, offset in wanted.items()}
        places = as_array(offsets), as_array(offsets.values())
        fetch = partial(self._session.fetch, is_short=True)
        while True:
            few = await fetch(self._statements.few, *places, PUBLISHED_AT_ONCE, max_records, _FEW_BYTES)
            if len(few) > len(wanted) or all(offsets[id_] >= end for id_, _, end, *_ in few):
                return few
            many = await fetch(self._statements.many, *places, 0, max_records, max_bytes)
            # After a crash in between, the offsets must be given again.
            if all(now["end_offset"] >= then["end_offset"] for then, now in zip(few, many, strict=False)):
                return many

    async def _take_newest(
        self, tp: TopicPartition, offset: int, length: int, max_records: int
    ) -> list[Record]:
        """Read the records that a notification names. Returns [] if other records may be unread, too."""
        if self._unread or length > max_records or self._positions.get(tp) != offset:
            self._unread.add(tp)
            return []
        try:
            rows = await self._session.fetch(
                self._statements.newest, self._ids[tp], offset, length, is_short=True
            )
        except BaseException:
            self._unread.add(tp)
            raise
        # The records may be in a block or deleted, and `pause` or `seek` may have been called meanwhile.
        if len(rows) < length or self._positions.get(tp) != offset:
            self._unread.add(tp)
            return []
        self._positions[tp] = offset + length
        return [
            Record(*tp, record_offset, key, value, decode_headers(headers), None, appended_at)
            for record_offset, (key, value, headers, appended_at) in enumerate(rows, offset)
        ]

    def _accept(self, wanted: Mapping[TopicPartition, int], rows: Rows, max_records: int) -> list[Record]:
        """Advance the positions, and return the records."""
        if any(self._positions.get(tp) != offset for tp, offset in wanted.items()):
            # `pause` or `seek` was called during the query, so read again.
            self._unread |= wanted.keys()
            self._signal.set()
            return []
        ends: dict[TopicPartition, int] = {}
        for partition_id, start, end, *_ in rows[: len(wanted)]:
            tp = self._tps[partition_id]
            if not start <= wanted[tp] <= end:
                raise out_of_range(tp, wanted[tp], start, end)
            ends[tp] = end
        records: list[Record] = []
        for partition_id, offset, _, key, value, headers, block, _, appended_at in rows[len(wanted) :]:
            tp = self._tps[partition_id]
            if block is None:
                records.append(Record(*tp, offset, key, value, decode_headers(headers), None, appended_at))
            else:
                records += _records_of(
                    unpack(block, offset, appended_at), tp, wanted[tp], max_records - len(records)
                )
            ends[tp] = max(ends[tp], offset + 1)  # another reader may have published more since then
        # The records are in the order of `wanted`. If a limit was reached, the partition of the last record
        # may have more, and those after it were not read. All others are complete.
        last = TopicPartition(*records[-1][:2]) if rows[-1]["is_limit"] else None
        is_after_last = False
        for tp, offset in wanted.items():
            if is_after_last:
                self._unread.add(tp)
            elif tp == last:
                self._positions[tp] = records[-1].offset + 1
                self._move_to_end(tp)
                self._unread.add(tp)
            else:
                self._positions[tp] = ends[tp]
                if ends[tp] - offset >= PUBLISHED_AT_ONCE:
                    self._unread.add(tp)
            is_after_last = is_after_last or tp == last
        return records

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            for channel, callback in self._callbacks.items():
                self._session.unsubscribe([channel], callback)
            for steady in self._steady:
                steady.cancel()


def _records_of(block: Unpacked, tp: TopicPartition, offset: int, count: int) -> list[Record]:
    """Up to `count` records of a block, from an offset on."""
    offsets, times, contents = block
    begin = bisect_left(offsets, offset)
    part = slice(begin, begin + count)
    topic, partition = tp
    return [
        Record(topic, partition, at, key, value, headers, None, appended_at)
        for at, appended_at, (key, value, headers) in zip(
            offsets[part], times[part], contents[part], strict=True
        )
    ]
