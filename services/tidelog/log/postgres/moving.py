"""What `tidelog move-log` does in the log that it moves.

Until `leave` has committed, this log is the valid one: if the command dies before, engines continue here.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import asyncpg

from tidelog.log.adapter import log_moved
from tidelog.log.port import LogError, LogUnavailable
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.reader import PUBLISHED_AT_ONCE
from tidelog.log.postgres.session import MOVED, STATEMENT_SECONDS, channel_of
from tidelog_postgres.exclusive import long_transaction

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Connection

_LOCK: Final = "SET LOCAL lock_timeout = '3s'; LOCK TABLE tidelog_log.records IN SHARE ROW EXCLUSIVE MODE"
"""Whoever writes blocks locks this table first. Postgres cancels an autovacuum that is in the way, but only
after a second (`deadlock_timeout`)."""
_LOCK_SECONDS: Final = 30.0
_LOCK_PAUSE_SECONDS: Final = 0.5
_SNAPSHOT_TRIES: Final = 10

_MOVED_TO: Final = "SELECT moved_to FROM tidelog_log.topics WHERE name = $1"
# After the move, the pause has no end. Nothing may shorten it, or engines would run on both logs.
_PAUSE: Final = """
INSERT INTO tidelog_log.paused_writers AS p
SELECT id, clock_timestamp() + $2 * interval '1 second' FROM unnest($1::text[]) id ORDER BY id
ON CONFLICT (transactional_id) DO UPDATE SET until = excluded.until WHERE p.until < 'infinity'
RETURNING transactional_id
"""
_FENCE: Final = "SELECT tidelog_log.open_writer(id) FROM unnest($1::text[]) id"
_EXTEND: Final = """
UPDATE tidelog_log.paused_writers
SET until = greatest(until, clock_timestamp() + $2::float8 * interval '1 second')
WHERE transactional_id = ANY($1) AND until > clock_timestamp() RETURNING transactional_id
"""
_RESUME: Final = """
DELETE FROM tidelog_log.paused_writers WHERE transactional_id = ANY($1) AND until < 'infinity'
"""
_PAUSE_FOREVER: Final = """
UPDATE tidelog_log.paused_writers SET until = 'infinity'
WHERE transactional_id = ANY($1) AND until > clock_timestamp() RETURNING transactional_id
"""
_MARK: Final = "UPDATE tidelog_log.topics SET moved_to = $2 WHERE name = ANY($1)"
_FREE_NAME: Final = """
UPDATE tidelog_log.topics SET name = name || ' (moved)' WHERE name = $1 AND moved_to IS NOT NULL
"""
_PUBLISH: Final = "SELECT partition_id, end_offset FROM tidelog_log.publish($1, $2)"
_FORWARDED: Final = "SELECT partition_id, next_offset, target_offset FROM tidelog_log.forwarded"
_SAVE_FORWARDED: Final = """
INSERT INTO tidelog_log.forwarded
SELECT partition_id, next_offset, target_offset, clock_timestamp() + $4 * interval '1 second'
FROM unnest($1::integer[], $2::bigint[], $3::bigint[]) AS f (partition_id, next_offset, target_offset)
ON CONFLICT (partition_id) DO UPDATE
SET next_offset = excluded.next_offset, target_offset = excluded.target_offset,
    accepts_until = excluded.accepts_until
"""
_NOTIFY: Final = "SELECT pg_notify(channel, $2) FROM unnest($1::text[]) AS channel"


class EnginesResumed(LogError):
    """Engines may have written to the old log while it was copied. Move it again."""


class Forwarded(NamedTuple):
    """How far the commands of a partition are forwarded.

    Attributes:
        next_offset: the first one that may be missing in the new log.
        target_offset: where to look for it there.
    """

    next_offset: int
    target_offset: int


class MovingLog(PostgresLog):
    """The log in Postgres that `tidelog move-log` moves. It can be read after the move, too."""

    _finds_moved_topics = True

    async def moved_to(self, topic: str) -> str | None:
        """The address of the log that a topic has moved to, if any."""
        rows = await self._session.fetch(_MOVED_TO, topic)
        return rows[0]["moved_to"] if rows else None

    async def pause(self, writers: Sequence[str], *, seconds: float) -> None:
        """Fence these writers, and let no others open for some time. Waits for their transactions."""
        if len(await self._session.fetch(_PAUSE, writers, seconds)) < len(writers):
            raise LogError(f"Another `tidelog move-log` has moved this log, {self.address}, in the meantime.")
        await self._session.fetch(_FENCE, writers)

    async def stay_paused(self, writers: Sequence[str], *, seconds: float) -> None:
        """Extend the pause. Raises `EnginesResumed` if it is over."""
        _check_paused(await self._session.fetch(_EXTEND, writers, seconds), writers)

    async def resume(self, writers: Sequence[str]) -> None:
        """End the pause, unless the log has moved."""
        await self._session.fetch(_RESUME, writers)

    async def leave(
        self,
        address: str,
        topics: Sequence[str],
        writers: Sequence[str],
        commands: str,
        forwarded: Mapping[int, Forwarded],
        *,
        seconds: float,
        check: Callable[[], Awaitable[None]],
    ) -> None:
        """Declare, in one transaction, that the log has moved.

        From then on, its topics cannot be opened here, and its engines cannot write. Clients that are
        connected can append commands while `save_forwarded` is called at least every few `seconds`.

        Args:
            address: the address of the new log.
            topics: all topics of the installation.
            writers: the transactional ids of the engines, which must be paused.
            commands: the topic of the commands.
            forwarded: how far they are forwarded, by partition.
            seconds: how long commands are accepted until the next `save_forwarded`.
            check: raises if another move has taken over, whose pause this may be. Called before the commit.

        Raises:
            EnginesResumed: the pause is over. Nothing has changed.
            LogUnavailable: a long transaction is writing to the log. Nothing has changed.
        """
        topic = await self._topics.find(commands)
        message = str(log_moved(self.address, address)).replace("'", "''")
        ids = ", ".join(map(str, topic.partition_ids))

        async def work(connection: Connection) -> None:
            _check_paused(await connection.fetch(_PAUSE_FOREVER, writers), writers)
            await connection.execute(_MARK, topics, address)
            for table in ("records", "blocks"):
                await connection.execute(
                    f"CREATE OR REPLACE TRIGGER moved_{topic.id} BEFORE INSERT ON tidelog_log.{table}"
                    f" FOR EACH ROW WHEN (NEW.partition_id IN ({ids}))"
                    f" EXECUTE FUNCTION tidelog_log.refuse_unless_forwarded('{message}')"
                )
            await connection.execute(_SAVE_FORWARDED, *_columns(topic.partition_ids, forwarded), seconds)
            await check()

        await self._with_lock(work)

    async def forwarded(self, commands: str) -> dict[int, Forwarded]:
        """How far the commands are forwarded, by partition."""
        partitions = {
            id_: number for number, id_ in enumerate((await self._topics.find(commands)).partition_ids)
        }
        return {
            partitions[partition_id]: Forwarded(next_offset, target_offset)
            for partition_id, next_offset, target_offset in await self._session.fetch(_FORWARDED)
            if partition_id in partitions
        }

    async def save_forwarded(
        self, commands: str, forwarded: Mapping[int, Forwarded], *, seconds: float
    ) -> None:
        """Save how far the commands are forwarded, and accept more for some time."""
        ids = (await self._topics.find(commands)).partition_ids
        await self._session.fetch(_SAVE_FORWARDED, *_columns(ids, forwarded), seconds)

    async def refuse_commands(self, commands: str, forwarded: Mapping[int, Forwarded]) -> None:
        """Refuse commands from now on. When this returns, no earlier append is in progress."""
        await self.save_forwarded(commands, forwarded, seconds=-1.0)

        async def wait_only(_connection: Connection) -> None:
            return

        await self._with_lock(wait_only)

    async def close_commands(self, commands: str) -> None:
        """Free the name of the topic, once all commands are forwarded: an outbox may be created with it."""
        await self._session.fetch(_FREE_NAME, commands)

    async def ends(self, topic: str) -> dict[int, int]:
        """The end offsets of all partitions at one instant.

        So if a record is before these ends, so is everything that was committed before it.
        """
        ids = (await self._topics.find(topic)).partition_ids

        async def work(connection: Connection) -> list[asyncpg.Record] | None:
            try:
                async with connection.transaction(isolation="repeatable_read"):
                    # Before the snapshot. The cleaner must not join spans that this one does not see.
                    await connection.execute("LOCK TABLE tidelog_log.blocks IN SHARE MODE")
                    return await connection.fetch(_PUBLISH, ids, PUBLISHED_AT_ONCE)
            except asyncpg.SerializationError, asyncpg.UniqueViolationError:
                return None  # a reader gave out offsets at the same time

        for _ in range(_SNAPSHOT_TRIES):
            rows = await self._session.run(work, timeout=STATEMENT_SECONDS)
            if rows is not None:
                return {ids.index(partition_id): end for partition_id, end in rows}
        raise LogUnavailable(f"Other processes are still reading {topic} at {self.address}. Try again.")

    async def warn_readers(self, topics: Sequence[str], address: str) -> None:
        """Let all processes that read these topics log where the log is now."""
        ids = [id_ for name in topics for id_ in (await self._topics.find(name)).partition_ids]
        self._session.knows_of_move = True  # this process need not hear it
        await self._session.fetch(_NOTIFY, [channel_of(id_) for id_ in ids], f"{MOVED}{address}")

    async def _with_lock(self, work: Any) -> None:
        """Do work in a transaction while nothing else is writing to the log.

        Appends wait for the lock as well, so it gives up after three seconds, and tries again.
        """

        async def attempt(connection: Connection) -> bool:
            try:
                async with long_transaction(connection):
                    await connection.execute(_LOCK)
                    await work(connection)
            except asyncpg.LockNotAvailableError:
                return False
            return True

        deadline = time.monotonic() + _LOCK_SECONDS
        while not await self._session.run(attempt, timeout=STATEMENT_SECONDS):
            if time.monotonic() > deadline:
                raise LogUnavailable(
                    f"A transaction has been writing to the log at {self.address} for {_LOCK_SECONDS:g} s."
                    " Find it in pg_stat_activity, wait for its end, and try again."
                )
            await asyncio.sleep(_LOCK_PAUSE_SECONDS)


def _check_paused(found: Sequence[object], writers: Sequence[str]) -> None:
    if len(found) != len(writers):
        raise EnginesResumed(
            "The engines continued, because this process was suspended for too long. Nothing has changed. Try"
            " again."
        )


def _columns(
    ids: Sequence[int], forwarded: Mapping[int, Forwarded]
) -> tuple[list[int], list[int], list[int]]:
    return (
        [ids[partition] for partition in forwarded],
        [at.next_offset for at in forwarded.values()],
        [at.target_offset for at in forwarded.values()],
    )
