"""Outboxes: databases in which applications enqueue jobs, while the log is elsewhere.

`schema/functions.sql` describes the function that applications call. Projectors forward what is committed.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, Self

from tidelog.log.port import LogError, LogMoved, LogNotFound, TopicSpec
from tidelog.log.postgres.blocks import Headers, decode_headers
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.session import AS_OUTBOX, STATEMENT_SECONDS, channel_of
from tidelog.log.postgres.topics import Topic
from tidelog.util.clock import pause
from tidelog_events.errors import TidelogError
from tidelog_events.instants import Instant
from tidelog_postgres.address import shown
from tidelog_postgres.silence import OUTBOX_LOCK, end_silent

if TYPE_CHECKING:
    from tidelog.log.postgres.session import Connection, Rows, Session

_FORWARD_SECONDS: Final = 20.0
"""The timeout of one batch. The server ends the transaction after 25 s without a statement."""
_CHECK_SECONDS: Final = 4.0
"""How often to look for a silent process that keeps the others from forwarding."""
_BATCH_RECORDS: Final = 1_000
_BATCH_BYTES: Final = 4 * 1024 * 1024

_RETENTION: Final = "SELECT retention_ms FROM tidelog_log.topics WHERE id = $1"
_READ: Final = "SELECT * FROM tidelog_log.read_outbox($1, $2, $3)"
_HEADERS: Final = """
SELECT r.partition_id, r."offset", r.headers
FROM unnest($1::integer[], $2::bigint[], $3::integer[]) AS batch(partition_id, first, records),
    tidelog_log.read(ARRAY[batch.partition_id], ARRAY[batch.first], batch.records, 2147483647) r
WHERE r.headers IS NOT NULL
"""
"""`read_outbox` returns no headers, and the outbox may still have the schema of the last release."""
_DELETE: Final = "SELECT tidelog_log.delete_forwarded($1, $2)"
_WAITING: Final = """
SELECT count(*) AS jobs, min(appended_at) AS oldest FROM tidelog_log.records WHERE partition_id = ANY($1)
"""
_NEWEST_ID: Final = "SELECT max(id) FROM tidelog_log.records WHERE partition_id = ANY($1) AND id <= $2"
_OTHERS: Final = """
SELECT left(t.name, -length('.commands')), count(*), min(r.appended_at) * 1000
FROM tidelog_log.topics t JOIN tidelog_log.partitions p ON p.topic_id = t.id
JOIN tidelog_log.records r ON r.partition_id = p.id
WHERE t.name LIKE '%.commands' AND t.retention_ms IS NULL AND t.id <> $1 GROUP BY t.name ORDER BY t.name
"""

Send = Callable[[Sequence[tuple[bytes, bytes, Headers]]], Awaitable[None]]
"""Appends commands to the log, each with its queue and its headers. Returns once the log has them."""


class HoldsLog(LogError):
    """The database has a log, whose engines read what is enqueued there."""


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """What waits in a database.

    Attributes:
        address: the database, without a password.
        jobs: how many jobs are committed and not forwarded yet; None if it cannot be read.
        oldest: when the first of them was enqueued.
        error: why it cannot be read.
        others: for each other prefix under which jobs wait: the prefix, their number, and the oldest time.
    """

    address: str
    jobs: int | None
    oldest: Instant | None = None
    error: str | None = None
    others: tuple[tuple[str, int, Instant], ...] = ()


class Outbox:
    """A connection to an outbox. Use `open`."""

    def __init__(self, log: PostgresLog, session: Session, topic: Topic) -> None:
        self._log = log
        self._session = session
        self._topic = topic
        self._signal = asyncio.Event()
        self._looked_at = self._checked_at = -inf
        session.subscribe(map(channel_of, topic.partition_ids), lambda _: self._signal.set())

    @classmethod
    async def open(cls, address: str, commands: str, *, create: bool = False) -> Self:
        """Connect.

        Args:
            address: `postgresql://…` or `embedded:FOLDER`.
            commands: the topic of the commands.
            create: whether to create the outbox, or to upgrade an older one.

        Raises:
            LogNotFound: there is no outbox, and `create` is False.
            HoldsLog: there is a log, not an outbox.
            LogMoved: there was a log, and `tidelog move-log` has not closed it yet.
            LogUnavailable: Postgres does not respond.
            LogError: Postgres refuses.
        """
        try:
            log = await PostgresLog.open(address, create=create, purpose=AS_OUTBOX)
        except LogNotFound as error:
            raise _missing(shown(address), commands) from error
        try:
            return cls(log, log.session, await _find_topic(log, commands, create=create))
        except BaseException:
            await log.close()
            raise

    @property
    def session(self) -> Session:
        """The connections to its database."""
        return self._session

    @property
    def address(self) -> str:
        """The address, without a password."""
        return self._log.address

    async def changed(self, *, timeout: float) -> bool:
        """Wait until there may be jobs to forward (True), or for `timeout` seconds (False)."""
        is_due = time.monotonic() - self._looked_at >= self._session.poll_seconds
        return is_due or await pause(self._signal, timeout)

    async def forward(self, send: Send) -> int:
        """Pass the oldest jobs to `send`, then delete them. Returns how many there were.

        The jobs of a queue keep the order in which they were committed. Returns 0 if another process is
        forwarding. If anything fails, or this process dies, the same jobs are passed again.

        Raises:
            LogUnavailable, LogError, OutcomeUnknown: Postgres failed.
            TidelogError: what `send` raises.
        """
        self._signal.clear()  # before reading: jobs that come after it set the signal again
        self._looked_at = time.monotonic()

        limit = self._session.traffic.reads

        async def work(connection: Connection) -> Rows:
            if self._looked_at - self._checked_at >= _CHECK_SECONDS:
                self._checked_at = self._looked_at
                await end_silent(connection, OUTBOX_LOCK)
            async with connection.transaction(isolation="read_committed"):
                rows = await connection.fetch(
                    _READ, self._topic.name, _BATCH_RECORDS, min(limit.size, _BATCH_BYTES)
                )
                if rows:
                    await send(await _with_headers(connection, rows))
                    ends = {row["partition_id"]: row["offset"] + 1 for row in rows}
                    await connection.execute(_DELETE, list(ends), list(ends.values()))
                return rows

        forwarding = self._session.run(work, timeout=_FORWARD_SECONDS)
        return len(await limit.measure(forwarding, lambda rows: sum(len(row["value"]) for row in rows)))

    async def status(self) -> OutboxStatus:
        """Count the jobs that wait to be forwarded."""
        ((jobs, oldest),) = await self._session.scan(_WAITING, self._topic.partition_ids)
        others = tuple((p, n, at) for p, n, at in await self._session.scan(_OTHERS, self._topic.id))
        since = None if oldest is None else Instant(oldest * 1_000)
        return OutboxStatus(self.address, jobs, since, others=others)

    async def newest_id(self, up_to: int = 2**63 - 1) -> int | None:
        """The highest id of a record that waits to be forwarded. None if none does."""
        ((found,),) = await self._session.scan(_NEWEST_ID, self._topic.partition_ids, up_to)
        return None if found is None else int(found)

    async def close(self) -> None:
        """Close the connections."""
        await self._log.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _with_headers(connection: Connection, rows: Rows) -> list[tuple[bytes, bytes, Headers]]:
    counts = Counter(row["partition_id"] for row in rows)
    firsts = {row["partition_id"]: row["offset"] for row in reversed(rows)}
    found = await connection.fetch(_HEADERS, [*counts], [firsts[each] for each in counts], [*counts.values()])
    headers = {(partition, offset): decode_headers(stored) for partition, offset, stored in found}
    return [(row["key"], row["value"], headers.get((row["partition_id"], row["offset"]), ())) for row in rows]


async def _find_topic(log: PostgresLog, commands: str, *, create: bool) -> Topic:
    if not await log.describe_topics([commands]):
        if not create:
            raise _missing(log.address, commands)
        # One partition keeps the order of all queues. The relay finds the log's partition.
        await log.create_topics([TopicSpec(commands, 1)])
    try:
        topic = await log.find_topic(commands)
    except LogMoved:
        raise LogMoved(
            f"Postgres at {log.address} gets its outbox when `tidelog move-log` ends. Until then, that"
            " command forwards the jobs that are enqueued there. If it is not running, run it again."
        ) from None
    ((retention,),) = await log.session.fetch(_RETENTION, topic.id)
    if retention is not None:
        raise HoldsLog(
            f"Postgres at {log.address} has a log of its own with the topic {commands}. Jobs that are"
            " enqueued there in SQL go to that log. If it is the one of this installation, for example"
            " behind a pooler, that does no harm."
        )
    return topic


def _missing(address: str, commands: str) -> LogNotFound:
    return LogNotFound(
        f"There is no outbox for the topic {commands} in Postgres at {address}. Create it:"
        " `tidelog outbox init DSN`."
    )


async def outbox_status(address: str, commands: str) -> OutboxStatus:
    """What waits in a database, or why it cannot be read."""
    try:
        async with asyncio.timeout(STATEMENT_SECONDS), await Outbox.open(address, commands) as outbox:
            return await outbox.status()
    except (TidelogError, TimeoutError) as error:
        return OutboxStatus(shown(address), None, error=str(error) or "Postgres does not answer")
