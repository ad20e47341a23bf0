"""Consumer groups in Postgres: a row for each member, which expires without heartbeats."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final
from uuid import uuid4

import msgspec

from tidelog.log.adapter import SignalledMember
from tidelog.log.port import (
    MAX_NOTE_BYTES,
    NO_NOTES,
    REPORT_SECONDS,
    Copies,
    Duties,
    LogError,
    LogUnavailable,
    TopicPartition,
)
from tidelog.log.postgres.session import SCHEMA, STATEMENT_SECONDS, Session, transaction
from tidelog.log.postgres.topics import Topic
from tidelog.log.standbys import share_out
from tidelog.util.clock import Reminder, cancel_and_wait, pause
from tidelog_events.bounds import cut_text

if TYPE_CHECKING:
    from asyncpg import Record

    from tidelog.log.postgres.session import Connection

logger = logging.getLogger(__name__)

MEMBER_SECONDS: Final = 10.0
"""A member without a heartbeat for so long is dead."""
HEARTBEAT_SECONDS: Final = 3.0
_GAP_SECONDS: Final = 1.5 * HEARTBEAT_SECONDS
"""After such a gap between its own heartbeats, a member allows for an outage that has hit the others too."""
_LEAVE_SECONDS: Final = 2.0

_GROUP: Final = """
INSERT INTO tidelog_log.groups (name, topic_id) VALUES ($1, $2)
ON CONFLICT (name, topic_id) DO UPDATE SET name = excluded.name RETURNING id
"""
_HEARTBEAT: Final = "SELECT * FROM tidelog_log.renew_member($1, $2, $3)"
_LIVING: Final = "SELECT * FROM tidelog_log.living_members($1)"
_HEARTBEAT_WITH_COPIES: Final = "SELECT * FROM tidelog_log.renew_copies($1, $2, $3, $4)"
_LIVING_WITH_COPIES: Final = "SELECT * FROM tidelog_log.living_copies($1)"
_KNOWS_COPIES: Final = "SELECT to_regproc('tidelog_log.renew_copies') IS NOT NULL"
_COMMITTED: Final = "SELECT next_offset FROM tidelog_log.committed_offsets($1) WHERE partition = $2"
_COMMIT: Final = "SELECT tidelog_log.commit_offsets($1, $2, $3, $4, $5)"
_REPORT: Final = """
INSERT INTO tidelog_log.reported_offsets (partition_id, group_name, next_offset)
SELECT p.id, g.name, r.next_offset
FROM unnest($2::text[], $3::integer[], $4::bigint[]) r (topic, partition, next_offset)
JOIN tidelog_log.topics t ON t.name = r.topic
JOIN tidelog_log.partitions p ON p.topic_id = t.id AND p.partition = r.partition
JOIN tidelog_log.groups g ON g.id = $1, set_config('synchronous_commit', 'off', true) ORDER BY p.id
ON CONFLICT (partition_id, group_name) DO UPDATE SET next_offset = excluded.next_offset
"""
_REMOVE: Final = "DELETE FROM tidelog_log.members WHERE starts_with(member, $1) RETURNING group_id"


def group_channel(group_id: int) -> str:
    """The NOTIFY channel for changes to a group's partition assignment."""
    return f"{SCHEMA}_group_{group_id}"


async def remove_members(session: Session, prefix: str) -> None:
    """Remove the members of a dead process from all groups, and wake the others to take their partitions."""
    session.notify(group_channel(group_id) for (group_id,) in await session.fetch(_REMOVE, prefix))


def copies_in(row: Record) -> Copies | None:
    """The copies that a member has announced."""
    text = row.get("copies")
    return None if text is None else msgspec.json.decode(text, type=Copies)


class _Roster:
    """The living members as their rows show them, and the assignment that they should have.

    A partition that no row names counts to its `former` owner.
    """

    def __init__(self, partitions: int, rows: Iterable[Record], former: Mapping[int, str]) -> None:
        found = {row["member"]: row for row in rows}
        self.shares: dict[str, list[int]] = {member: row["partitions"] for member, row in found.items()}
        self.announced: dict[str, str | None] = {member: row.get("copies") for member, row in found.items()}
        copies = {member: copies_in(row) for member, row in found.items()}
        self.has_duties = None not in copies.values()
        claims = sorted((one, member) for member, share in self.shares.items() for one in share)
        self.unclaimed = set(range(partitions)).difference(one for one, _ in claims)
        self.owners, self.duties = share_out(range(partitions), copies, {**former, **dict(claims)})
        self.needs_change = claims != sorted(self.owners.items())  # after a crash, a partition may have two

    def rebalance(self) -> None:
        """Give each member the share that it should have."""
        self.shares = {name: [p for p, owner in self.owners.items() if owner == name] for name in self.shares}


class PostgresMember(SignalledMember):
    """Sends heartbeats, and rebalances the group when members come or go. Create it with `join`."""

    def __init__(
        self, session: Session, prefix: str, topic: Topic, group_id: int, copies: Copies | None
    ) -> None:
        super().__init__()
        self._session = session
        self._partitions = len(topic.partition_ids)
        self._group_id = group_id
        self.id = prefix + uuid4().hex[:16]
        self._assigned: frozenset[int] = frozenset()
        self._wake = asyncio.Event()
        self._beating: asyncio.Task[None] | None = None
        self._reporting: asyncio.Task[None] | None = None
        self._is_closed = False
        self._has_declined = False
        self._copies = copies
        self._announces = False
        """Whether it has copies, and `tidelog init` has given the schema a place for them."""
        self._known = _Roster(self._partitions, [], {})
        self._beat_at, self._awaits_until = time.monotonic(), -inf
        self._session_end = -inf
        """It counts from the start of a heartbeat, because an outage may hold up the responses."""

    @classmethod
    async def join(
        cls, session: Session, prefix: str, group: str, topic: Topic, copies: Copies | None
    ) -> PostgresMember:
        """Become a member of a group, which is created if it does not exist. The id begins with `prefix`."""
        ((group_id,),) = await session.fetch(_GROUP, group, topic.id)
        member = cls(session, prefix, topic, group_id, copies)
        await member._beat()
        session.subscribe([group_channel(group_id)], member._hear)
        member._beating = asyncio.create_task(member._keep_beating(), name=f"tidelog group {group}")
        return member

    @property
    def is_in_contact(self) -> bool:
        return time.monotonic() < self._session_end

    async def committed(self, partition: int) -> int | None:
        self._check_open()
        rows = await self._session.fetch(_COMMITTED, self._group_id, partition)
        return rows[0]["next_offset"] if rows else None

    async def commit(
        self, offsets: Mapping[int, int], *, timeout: float, notes: Mapping[int, str] = NO_NOTES
    ) -> None:
        self._check_open()
        if offsets:
            said = [
                cut_text(notes[partition], MAX_NOTE_BYTES) if partition in notes else None
                for partition in offsets
            ]
            await self._session.fetch(
                _COMMIT, self._group_id, self.id, list(offsets), list(offsets.values()), said, timeout=timeout
            )

    def announce(self, copies: Copies) -> None:
        if copies != self._copies:
            self._copies = copies
            self._wake.set()

    def decline(self, partitions: frozenset[int]) -> None:
        """Give up all partitions while there are other members: the rows cannot name single ones."""
        if bool(partitions) != self._has_declined:
            self._has_declined = bool(partitions)
            self._wake.set()

    def report_offsets(self, offsets: Callable[[], Mapping[TopicPartition, int]]) -> None:
        self._reporting = asyncio.create_task(self._report(offsets), name="tidelog offsets")

    async def _report(self, offsets: Callable[[], Mapping[TopicPartition, int]]) -> None:
        reported: Mapping[TopicPartition, int] = {}
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            current = offsets()
            moved = [(*tp, offset) for tp, offset in current.items() if reported.get(tp) != offset]
            try:
                if moved:
                    await self._session.fetch(_REPORT, self._group_id, *map(list, zip(*moved, strict=True)))
                reported = current
            except LogError as error:
                # The role reports an outage, and `doctor` a retention that is held back.
                logger.debug("The offsets of a group were not reported: %s", error)

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._session.unsubscribe([group_channel(self._group_id)], self._hear)
        await cancel_and_wait(self._beating, self._reporting)
        try:
            await self._session.run(self._assign, timeout=_LEAVE_SECONDS)
        except LogError as error:
            logger.warning("A member could not leave its group, and will expire: %s", error)

    def _hear(self, _: str) -> None:
        self._wake.set()

    async def _keep_beating(self) -> None:
        reminder, due = Reminder(), self._beat_at + HEARTBEAT_SECONDS
        while True:
            await pause(self._wake, due - time.monotonic())
            self._wake.clear()
            due = time.monotonic() + HEARTBEAT_SECONDS
            try:
                await self._beat()
            except LogError as error:
                logger.log(reminder.log_level, "A heartbeat for the group failed; retrying: %s", error)

    async def _beat(self) -> None:
        """Send a heartbeat. If the assignment does not fit the living members, change it."""
        began = time.monotonic()
        if self._copies is not None and not self._announces:
            ((self._announces,),) = await self._session.fetch(_KNOWS_COPIES)
        may_wait = self._has_declined or (self._copies is not None and self._copies.is_warming)
        rows = await self._session.fetch(self._living, self._group_id) if may_wait else []
        group = self._roster(rows)
        # A warming member stays out of a group without duties, which would give it partitions at once.
        if not rows or self.id in group.shares or (group.has_duties and not self._has_declined):
            group = self._roster(await self._renew())
        # If mere lateness prolonged a wait, a member that is always late would never replace another.
        gap = _GAP_SECONDS if self._beat_at > self._awaits_until else MEMBER_SECONDS
        if time.monotonic() - self._beat_at > gap or self._assigned & group.unclaimed:
            self._await_owners()
        if self._must_leave(group.shares) or group.needs_change:
            group = await self._session.run(partial(self._assign, seen=group), timeout=STATEMENT_SECONDS)
            if began > self._awaits_until and time.monotonic() - began > _GAP_SECONDS:
                self._await_owners()  # an outage may have held up the commit
        self._known, self._beat_at, self._session_end = group, time.monotonic(), began + MEMBER_SECONDS
        self._assigned = frozenset(group.shares.get(self.id, ()))
        has_duties = group.has_duties and self._announces
        self._next_duties = group.duties.get(self.id, Duties()) if has_duties else None
        self._refresh()
        self._signal.set()

    def _await_owners(self) -> None:
        if self._announces:
            self._awaits_until = time.monotonic() + MEMBER_SECONDS

    @property
    def _living(self) -> str:
        return _LIVING_WITH_COPIES if self._announces else _LIVING

    def _roster(self, rows: Iterable[Record]) -> _Roster:
        return _Roster(self._partitions, rows, self._known.owners)

    async def _renew(self) -> list[Record]:
        arguments = self._group_id, self.id, MEMBER_SECONDS
        if not self._announces:
            return await self._session.fetch(_HEARTBEAT, *arguments)
        announced = msgspec.json.encode(self._copies, order="deterministic").decode()
        return await self._session.fetch(_HEARTBEAT_WITH_COPIES, *arguments, announced)

    async def _assign(self, connection: Connection, seen: _Roster | None = None) -> _Roster:
        """Assign the partitions to the living members, without this one if it has to leave.

        If owners have vanished since the heartbeat has `seen` them, an outage has come in between.
        """
        async with transaction(connection):
            await connection.execute(
                "SELECT FROM tidelog_log.groups WHERE id = $1 FOR UPDATE", self._group_id
            )
            rows = await connection.fetch(self._living, self._group_id)
            if seen is not None and self._roster(rows).unclaimed - seen.unclaimed:
                self._await_owners()
            rows = await self._with_awaited(connection, rows)
            if self._is_closed or self._must_leave([row["member"] for row in rows]):
                await connection.execute(
                    "DELETE FROM tidelog_log.members WHERE group_id = $1 AND member = $2",
                    self._group_id,
                    self.id,
                )
                rows = [row for row in rows if row["member"] != self.id]
            group = self._roster(rows)
            if group.needs_change:
                group.rebalance()
                await connection.executemany(
                    "UPDATE tidelog_log.members SET partitions = $3 WHERE group_id = $1 AND member = $2",
                    [(self._group_id, member, share) for member, share in group.shares.items()],
                )
        self._session.notify([group_channel(self._group_id)])
        return group

    async def _with_awaited(self, connection: Connection, rows: list[Record]) -> list[Record]:
        """After an outage, enter the missing owners into the group again, to give them time to return.

        Their rows have expired, or were lost in a crash or a failover, since the tables are unlogged. Members
        of every release respect the new rows.
        """
        if (seconds := self._awaits_until - time.monotonic()) > 0:
            group, known = self._roster(rows), self._known
            owners = {owner for one, owner in known.owners.items() if one in group.unclaimed}
            for owner in sorted(owners - group.shares.keys()):
                arguments = self._group_id, owner, seconds, known.announced[owner]
                rows = await connection.fetch(_HEARTBEAT_WITH_COPIES, *arguments)
        return rows

    def _must_leave(self, members: Collection[str]) -> bool:
        return self._has_declined and self.id in members and len(members) > 1

    def _share(self) -> frozenset[int]:
        self._check_open()
        return self._assigned

    def _check_open(self) -> None:
        if self._is_closed:
            raise LogUnavailable("This member has left its group. Join again.")
