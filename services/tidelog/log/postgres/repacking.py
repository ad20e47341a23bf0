"""Rewrites the stored records of a partition: packs small rows into blocks, and drops superseded records.

Each rewrite is one statement, which replaces consecutive rows and keeps their offsets and times. So readers
see either the old rows or the new ones, and a process may die at any moment. The statement checks that the
rows still have the records that were read, so any number of cleaners may work at once.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from itertools import compress
from typing import Final, NamedTuple, TypeAlias

from tidelog.log.postgres.blocks import BLOCK_BYTES, BLOCK_RECORDS, Content, Unpacked, pack, unpack
from tidelog.log.postgres.reader import read_stored
from tidelog.log.postgres.session import Session

_FULL_BYTES: Final = BLOCK_BYTES // 4
_FULL_RECORDS: Final = BLOCK_RECORDS // 2
"""A block that has reached one of these limits would gain little from joining its neighbours."""
_LONE_BYTES: Final = 1_024
"""A smaller row does not get a block of its own."""
_LISTED_RECORDS: Final = 5_000
_LISTED_BYTES: Final = 64 * 1024 * 1024

# After a failover it finds nothing, and on a standby it fails.
_LIST: Final = """
SELECT "offset", first_id, id, length, size, block IS NOT NULL, CASE WHEN $6 THEN key END, value IS NULL,
    outline
FROM tidelog_log.read_stored(ARRAY[$2::integer], ARRAY[$3::bigint], $4, $5)
WHERE tidelog_log.is_cleaner_epoch($1)
"""
_REPLACE: Final = "SELECT tidelog_log.replace_stored($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)"

Keep: TypeAlias = Callable[[int, Content], bool]
"""Whether the record at an offset stays. It may get an empty value in place of the real one."""


class RecordsChanged(Exception):
    """Another cleaner has changed these records, or the server has crashed since they were read."""


class Row(NamedTuple):
    """A row or a block, without its values. `offset` and `id` are those of its last record."""

    offset: int
    first_id: int
    id: int
    length: int
    size: int
    is_block: bool
    key: bytes | None
    is_tombstone: bool
    outline: bytes | None

    @property
    def first_offset(self) -> int:
        """The offset of its first record."""
        return self.offset - self.id + self.first_id

    def keys(self) -> tuple[Sequence[int], Sequence[Content]]:
        """In a compacted topic: the offsets, and the records with empty values."""
        if self.outline is None:
            return [self.offset], [(self.key, None if self.is_tombstone else b"", ())]
        offsets, _, contents = unpack(self.outline, self.offset)
        return offsets, contents


class _RowSpan:
    """Consecutive rows that may become one block."""

    def __init__(self, first: Row) -> None:
        self.first = self.last = first
        self.rows = self.length = self.size = 0
        self.is_stale = False

    def add(self, row: Row, *, is_stale: bool = False) -> None:
        self.last = row
        self.rows += 1
        self.length += row.length
        self.size += row.size
        self.is_stale |= is_stale

    def has_room_for(self, row: Row) -> bool:
        # A rollback or a late commit makes the ids jump, and a block must be in one span.
        is_in_span = row.id - row.offset == self.first.id - self.first.offset
        return (
            is_in_span and self.size + row.size <= BLOCK_BYTES and self.length + row.length <= BLOCK_RECORDS
        )

    @property
    def gains(self) -> bool:
        return self.is_stale or self.rows > 1 or (not self.first.is_block and self.size >= _LONE_BYTES)


class Repacker:
    """Rewrites one partition. Its methods raise `RecordsChanged` and `LogError`.

    Attributes:
        replaced: how many rows and blocks it has replaced.
        kept: how many records its last `repack` has left.
    """

    def __init__(self, session: Session, epoch: int, partition_id: int, *, is_compacted: bool) -> None:
        self._session = session
        self._epoch = epoch
        self._partition_id = partition_id
        self._is_compacted = is_compacted
        self.replaced = self.kept = 0

    async def rows(self, begin: int, end: int) -> AsyncIterator[Row]:
        """Yield the rows and blocks that have records between two offsets."""
        limits = _LISTED_RECORDS, _LISTED_BYTES
        while begin < end:
            found = await self._session.fetch(
                _LIST, self._epoch, self._partition_id, begin, *limits, self._is_compacted
            )
            for row in map(Row._make, found):
                if row.first_offset >= end:
                    return
                yield row
            begin = found[-1][0] + 1 if found else end

    async def repack(self, begin: int, end: int, keep: Keep | None = None) -> int:
        """Pack the rows between two offsets. Returns the offset from which later records may join them."""
        run: _RowSpan | None = None
        self.kept = 0
        async for row in self.rows(begin, end):
            kept = row.length if keep is None else sum(map(keep, *row.keys(), strict=True))
            self.kept += kept
            is_stale = kept < row.length
            is_full = row.is_block and (row.size >= _FULL_BYTES or row.length >= _FULL_RECORDS)
            is_loose = is_stale or not is_full
            if run is not None and not (is_loose and run.has_room_for(row)):
                await self._rewrite(run, keep)
                run = None
            if is_loose:
                run = run or _RowSpan(row)
                run.add(row, is_stale=is_stale)
        if run is None:
            return end
        await self._rewrite(run, keep)
        return run.first.first_offset

    async def split_expired(self, start: int, cutoff: int) -> None:
        """Give the records before a time a block of their own, if the first block also has newer ones."""
        async for row in self.rows(start, start + 1):
            if row.length > 1:
                run = _RowSpan(row)
                run.add(row)
                offsets, times, contents = await self._read(run)
                if at := next((index for index, time in enumerate(times) if time >= cutoff), 0):
                    parts = slice(at), slice(at, None)
                    await self._replace(run, [Unpacked(offsets[p], times[p], contents[p]) for p in parts])

    async def _rewrite(self, run: _RowSpan, keep: Keep | None) -> None:
        if run.gains:
            records = await self._read(run)
            if keep is not None:
                stays = [*map(keep, records.offsets, records.contents, strict=True)]
                records = Unpacked._make([*compress(column, stays)] for column in records)
            await self._replace(run, [records] if records.offsets else [])

    async def _read(self, run: _RowSpan) -> Unpacked:
        records = await read_stored(self._session, self._partition_id, run.first.first_offset, run.length)
        offsets = records.offsets
        if len(offsets) != run.length or (offsets[0], offsets[-1]) != (
            run.first.first_offset,
            run.last.offset,
        ):
            raise RecordsChanged
        return records

    async def _replace(self, run: _RowSpan, blocks: Sequence[Unpacked]) -> None:
        shift = run.first.id - run.first.offset
        packed = [
            pack(contents, is_compacted=self._is_compacted, offsets=offsets, times=times)
            for offsets, times, contents in blocks
        ]
        ((is_replaced,),) = await self._session.fetch(
            _REPLACE,
            *(self._epoch, self._partition_id),
            *(run.first.first_offset, run.first.first_id, run.last.id, run.length),
            [block.length for block in packed],
            [block.offsets[0] + shift for block in blocks],
            [block.offsets[-1] + shift for block in blocks],
            [max(block.times) for block in blocks],
            [block.size for block in packed],
            [block.block for block in packed],
            [block.outline for block in packed],
        )
        if not is_replaced:
            raise RecordsChanged
        self.replaced += run.rows
