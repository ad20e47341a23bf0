"""Imports the SQLite file in which release 0.1.0 kept the log.

A reader can skip this module, because nothing else in the log depends on it.

Each record keeps its offset, because the engines' state, the tables and the observers name offsets. The
import is one transaction, so it may be killed and repeated. The file is only read.
"""

import logging
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tidelog.log.port import LogError
from tidelog.log.postgres.blocks import unpack
from tidelog.log.postgres.session import SCHEMA, Session
from tidelog_postgres.paths import is_missing
from tidelog_postgres.silence import VOUCHED_LOCK

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Connection

_logger: Final = logging.getLogger("tidelog.log.postgres.sqlite_import")

_APPLICATION_ID: Final = 0x5449_4445
_VERSION: Final = 2
_OFFSET_BITS: Final = 40
"""The key of a record in the file is the id of its partition, followed by so many bits for its offset."""
_IMPORT_SECONDS: Final = 86_400.0
_ROWS_PER_REPORT: Final = 100

_COUNT_RECORDS: Final = f"""
SELECT count(*) FROM topics t JOIN partitions p ON p.topic_id = t.id JOIN records r
ON r.position >= (p.id << {_OFFSET_BITS}) + p.start_offset
AND r.position < (p.id << {_OFFSET_BITS}) + p.next_offset
WHERE t.name = ?
"""  # noqa: S608  a constant
_CREATE_IMPORTS: Final = """
CREATE TABLE IF NOT EXISTS tidelog_log.imports (topics text[] PRIMARY KEY, file text, appended bigint)
"""
_ENQUEUE: Final = b'"type":"enqueue'
_MAY_HAVE_JOBS: Final = """
SELECT r.block FROM tidelog_log.topics t JOIN tidelog_log.partitions p ON p.topic_id = t.id
JOIN tidelog_log.stored r ON r.partition_id = p.id
WHERE t.name = ANY($1) AND (r.block IS NOT NULL OR position($2 IN r.value) > 0)
"""
_HAS_MEMBERS: Final = """
SELECT EXISTS (
    SELECT FROM tidelog_log.topics t JOIN tidelog_log.groups g ON g.topic_id = t.id,
    LATERAL tidelog_log.living_members(g.id) WHERE t.name = ANY($1)
)
"""
# Release 0.2.0 created topics beside the file. They have no jobs, and are put aside.
_PUT_ASIDE: Final = """
WITH renamed AS (UPDATE tidelog_log.topics SET name = name || ' (replaced)' WHERE name = ANY($1) RETURNING id)
DELETE FROM tidelog_log.groups WHERE topic_id IN (SELECT id FROM renamed)
"""
_PARTITION_IDS: Final = """
SELECT p.id FROM tidelog_log.partitions p JOIN tidelog_log.topics t ON t.id = p.topic_id
WHERE t.name = $1 ORDER BY p.partition
"""
# The id of a record is its offset plus one, so one span covers the partition.
_ADD_SPAN: Final = "INSERT INTO tidelog_log.spans VALUES ($1, 0, $2, 1, $2::bigint + 1, '{}', '{}', '0')"
_ADD_GROUP: Final = """
INSERT INTO tidelog_log.groups (name, topic_id)
SELECT $1, id FROM tidelog_log.topics WHERE name = $2 RETURNING id
"""
_ADD_OFFSET: Final = """
INSERT INTO tidelog_log.group_offsets (group_id, partition, next_offset, note) VALUES ($1, $2, $3, $4)
"""


class NotImported(LogError):
    """The file cannot be imported. Nothing was changed."""


async def import_file(
    session: Session,
    file: Path,
    topics: Collection[str],
    *,
    is_named: bool,
    progress: Callable[[int, int], None],
) -> int | None:
    """Import these topics with their consumer groups. Returns the number of records; None if none was needed.

    Args:
        session: the log in Postgres.
        file: the log of 0.1.0. It need not exist.
        topics: the names of the installation's topics.
        is_named: whether the settings name the file. If it was only found, it may be left over from a trial.
            So it is imported only once, and only into the database that has its tables, or into the embedded
            one.
        progress: called with the number of copied records and the total.

    Raises:
        NotImported: the file is damaged or in use, or Postgres has a log with jobs.
        LogUnavailable: Postgres does not respond.
    """
    receipt = file.with_name(f"{file.name}.imported")
    if is_missing(file):
        return None

    async def work(connection: Connection) -> int | None:
        with closing(sqlite3.connect(f"{file.as_uri()}?mode=rw", uri=True, isolation_level=None)) as source:
            source.execute("BEGIN")  # one snapshot
            async with connection.transaction():
                # A long COPY must not count as silence.
                await connection.execute(f"SELECT pg_advisory_xact_lock_shared({VOUCHED_LOCK}, 0)")
                # Other processes that start now wait, and then find the import.
                await connection.execute("LOCK TABLE tidelog_log.topics IN SHARE ROW EXCLUSIVE MODE")
                job = _Import(source, connection, file, sorted(topics), progress)
                if await job.is_done() or (receipt.exists() and not is_named):
                    return None
                if not is_named and not session.is_embedded and not await job.has_tables():
                    _logger.warning(
                        "%s is a log of Tidelog 0.1.0, but Postgres at %s does not have its tables, so it is"
                        " not imported. To import it, set TIDELOG_LOG=sqlite:%s. Otherwise rename it.",
                        *(file, session.address, file),
                    )
                    return None
                return await job.run(is_named=is_named)

    try:
        count = await session.run(work, timeout=_IMPORT_SECONDS)
    except sqlite3.Error as error:
        if receipt.exists():
            return None
        raise NotImported(
            f"{file}, the log of Tidelog 0.1.0, cannot be read ({error}). Nothing was imported. Restore it"
            " from a backup, or rename it to start without its jobs."
        ) from error
    if count is not None:
        with suppress(OSError):  # the table `imports` is what counts
            receipt.write_text(f"Tidelog has imported {file.name} into Postgres at {session.address}.\n")
    return count


class _Import:
    def __init__(
        self,
        source: sqlite3.Connection,
        target: Connection,
        file: Path,
        topics: list[str],
        progress: Callable[[int, int], None],
    ) -> None:
        self._source = source
        self._target = target
        self._file = file
        self._topics = topics
        self._progress = progress
        self._copied = self._total = 0
        found = (self._value("PRAGMA application_id"), self._value("PRAGMA user_version"))
        if found != (_APPLICATION_ID, _VERSION):
            raise sqlite3.DatabaseError("it is not in that release's format")
        self._appended = sum(
            self._value(
                "SELECT total(next_offset) FROM partitions JOIN topics t ON t.id = topic_id WHERE name = ?",
                name,
            )
            for name in topics
        )

    async def is_done(self) -> bool:
        await self._target.execute(_CREATE_IMPORTS)
        query = "SELECT appended FROM tidelog_log.imports WHERE topics && $1"
        appended = await self._target.fetchval(query, self._topics)
        if appended is not None and appended < self._appended:
            _logger.warning(
                "A process of Tidelog 0.1.0 has written %d records to %s after it was imported. They are not"
                " in the log. Upgrade that process, enqueue its jobs again, and rename the file.",
                *(self._appended - appended, self._file),
            )
        return appended is not None

    async def has_tables(self) -> bool:
        return await self._target.fetchval(
            "SELECT to_regclass('tidelog.projection_position') IS NOT NULL"
        ) and bool(await self._target.fetchval("SELECT max(next_offset) FROM tidelog.projection_position"))

    async def run(self, *, is_named: bool) -> int | None:
        if await self._has_jobs():
            message = (
                f"{self._file}, the log of Tidelog 0.1.0, is not imported, because the log in Postgres"
                " already has jobs, and two logs cannot be merged. To run the jobs of the file, set"
                f" TIDELOG_POSTGRES to an empty database and TIDELOG_LOG=sqlite:{self._file}. To do without"
                " them, rename the file."
            )
            if is_named:
                raise NotImported(message)
            _logger.warning("%s", message)
            return None
        in_use = self._value("SELECT count(*) FROM members WHERE expires_at > ?", time.time_ns() // 1_000_000)
        if in_use or await self._target.fetchval(_HAS_MEMBERS, self._topics):
            raise NotImported(
                f"{self._file}, the log of Tidelog 0.1.0, cannot be imported while other processes of Tidelog"
                " run. Stop them all, wait ten seconds, and try again."
            )
        await self._target.execute(_PUT_ASIDE, self._topics)
        self._total = sum(self._value(_COUNT_RECORDS, name) for name in self._topics)
        for topic_id, name, cleanup, retention_ms in self._rows("SELECT * FROM topics ORDER BY id"):
            if name in self._topics:
                await self._copy_topic(topic_id, name, cleanup, retention_ms)
                await self._copy_groups(topic_id, name)
        await self._target.execute("SELECT tidelog_log.repair_sequences()")
        await self._target.execute(
            "INSERT INTO tidelog_log.imports VALUES ($1, $2, $3)",
            self._topics,
            str(self._file),
            self._appended,
        )
        return self._copied

    async def _has_jobs(self) -> bool:
        async for (block,) in self._target.cursor(_MAY_HAVE_JOBS, self._topics, _ENQUEUE):
            if block is None or any(_ENQUEUE in (value or b"") for _, value, _ in unpack(block, 0).contents):
                return True
        return False

    async def _copy_topic(self, topic_id: int, name: str, cleanup: str, retention_ms: int | None) -> None:
        old = self._rows(
            "SELECT id, start_offset, next_offset FROM partitions WHERE topic_id = ? ORDER BY partition",
            topic_id,
        )
        await self._target.execute(
            "SELECT tidelog_log.create_topic($1, $2, $3, $4)", name, len(old), cleanup, retention_ms
        )
        for (old_id, start, end), (new_id,) in zip(
            old, await self._target.fetch(_PARTITION_IDS, name), strict=True
        ):
            base = old_id << _OFFSET_BITS
            records = self._source.execute(
                "SELECT * FROM records WHERE position >= ? AND position < ?", (base + start, base + end)
            )
            await self._target.copy_records_to_table(
                "records",
                schema_name=SCHEMA,
                records=(
                    (new_id, position - base + 1, at, cleanup == "compact", key, value, headers)
                    for position, at, key, value, headers in self._counted(records)
                ),
            )
            if end:
                await self._target.execute(_ADD_SPAN, new_id, end)
            await self._target.execute(
                "UPDATE tidelog_log.progress SET start_offset = $2 WHERE partition_id = $1", new_id, start
            )

    def _counted(self, records: sqlite3.Cursor) -> Iterator[Any]:
        while rows := records.fetchmany(_ROWS_PER_REPORT):
            yield from rows
            self._copied += len(rows)
            self._progress(self._copied, self._total)

    async def _copy_groups(self, topic_id: int, topic: str) -> None:
        for old_id, name in self._rows("SELECT id, name FROM groups WHERE topic_id = ?", topic_id):
            new_id = await self._target.fetchval(_ADD_GROUP, name, topic)
            offsets = "SELECT ?, partition, next_offset, note FROM group_offsets WHERE group_id = ?"
            await self._target.executemany(_ADD_OFFSET, self._rows(offsets, new_id, old_id))

    def _rows(self, query: str, *arguments: object) -> list[Any]:
        return self._source.execute(query, arguments).fetchall()

    def _value(self, query: str, *arguments: object) -> int:
        return int(self._rows(query, *arguments)[0][0])
