"""Announces a worker to every partition (docs/how-to/workers.md#the-roster).

The worker asks a partition for no job until its engine has confirmed the announcement, so no job starts
without its limits. Its schedules wait too, so that the engine knows it as their newest worker. Afterwards its
claims show that it is alive, and it rarely has to repeat the announcement.

```text
                   needs the declaration: send that
                        ┌───────┐
                        ▼       │       Ok
    start ────────▶ UNCONFIRMED ┴──────────────────▶ CONFIRMED
                        ▲                                │
                        └────────────────────────────────┘
                           a claim needs its policies
```
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from math import inf
from typing import Final, TypeAlias

from msgspec.structs import replace

from tidelog.roles.worker.announcement import Announcement
from tidelog.roles.worker.driver.old_engines import OldEngine
from tidelog.roles.worker.driver_port import Outgoing, WorkerCommand
from tidelog.roles.worker.outcomes import logger
from tidelog.util.reply_timeouts import DOUBT_SECONDS, TIMEOUT_SECONDS
from tidelog.util.shell import suggest
from tidelog_events.declarations import USUAL_INTERVAL
from tidelog_events.identity import (
    ClientId,
    CommandId,
    Partition,
    QueueName,
    ScheduleId,
    WorkerId,
    application_in,
    partition_of,
    queue_in,
    queue_of,
)
from tidelog_events.instants import SECOND
from tidelog_events.replies import AnnouncementReply, DeclarationReply, InvalidReply, LimitsReply, Reply
from tidelog_events.roster_commands import Announce

PutSchedules: TypeAlias = Callable[[tuple[ScheduleId, ...]], None]

_PREFIX: Final = "announce-"
_ROUNDS_OF_CLAIMS: Final = 20
"""Where claims show that the worker is alive, it announces itself only after so many intervals."""
_START_SECONDS: Final = 1.0
"""How long all queues wait for the slowest partition, so that the first slots go to the most urgent ones."""


@dataclass(slots=True)
class _Addressee:
    """One partition.

    Attributes:
        command: the announcement without an id and a declaration.
        key: a queue of the partition, which need not exist.
        schedules: those that the worker puts once the announcement is first confirmed.
        due_at: when to send the next announcement.
        answers_from: the replies to commands with a lower number are out of date.
        old_engine: set while its engine knows no `announce`.
    """

    command: Announce
    key: QueueName
    schedules: tuple[ScheduleId, ...] = ()
    is_confirmed: bool = False
    due_at: float = -inf
    answers_from: int = 0
    interval: float = USUAL_INTERVAL / SECOND
    old_engine: OldEngine | None = None


class Announcer:
    """The announcements of one worker.

    Args:
        put_schedules: is called with the declared schedules that the worker must put.
    """

    def __init__(
        self,
        announcement: Announcement,
        worker_id: WorkerId,
        queues: Iterable[QueueName],
        slots: int,
        partitions: int,
        put_schedules: PutSchedules,
    ) -> None:
        self.digest = announcement.digest
        self._announcement = announcement
        self._put_schedules = put_schedules
        self._partitions = partitions
        served: list[list[QueueName]] = [[] for _ in range(partitions)]
        for queue in queues:
            served[partition_of(queue, partitions)].append(queue)
        self._addressees: list[_Addressee] = []
        for number, own in enumerate(served):
            command = announcement.command(worker_id, Partition(number), own)
            command.reply_to, command.slots = ClientId(worker_id), slots
            self._addressees.append(_Addressee(command, own[0] if own else queue_in(number, partitions)))
        for schedule_id in announcement.declaration.schedules:
            self._addressees[partition_of(queue_of(schedule_id), partitions)].schedules += (schedule_id,)
        self._served = [each for each in self._addressees if each.command.queues]
        self._outgoing: list[Outgoing] = []
        self._number = 0
        self._starts_by: float | None = None
        self._is_starting = True
        self._has_left = False
        self._logged: set[str] = set()
        self.wake_at = -inf
        """When `take` has work even if no reply comes."""

    @property
    def held(self) -> set[Partition]:
        """The partitions that the worker must not ask for jobs."""
        waiting = [each for each in self._served if self._is_starting or not each.is_confirmed]
        return {each.command.partition for each in waiting}

    @property
    def interval(self) -> float:
        """The longest time for which the worker may leave a queue without a command."""
        return min(each.interval for each in self._served)

    def take(self, now: float) -> list[Outgoing]:
        """The commands to send now. Afterwards, `held` and `interval` may have changed."""
        if self._starts_by is None:
            self._starts_by = now + _START_SECONDS
        if now >= self._starts_by or all(each.is_confirmed for each in self._served):
            self._is_starting = False
        for each in self._addressees:
            if each.due_at <= now:
                self._repeat(each, now)
        self.wake_at = min(each.due_at for each in self._addressees)
        if self._is_starting:
            self.wake_at = min(self.wake_at, self._starts_by)
        outgoing, self._outgoing = self._outgoing, []
        return outgoing

    def leave(self) -> list[Outgoing]:
        """The last commands of a worker that takes no more jobs. If they are lost, its silence says so."""
        if self._has_left:
            return []
        self._has_left, self.wake_at, self._outgoing = True, inf, []
        for each in self._addressees:
            last = replace(each.command, queues=(), leaves=True)
            self._send(each, [last] if each.old_engine is None else each.old_engine.farewell())
        return self._outgoing

    def announce_again(self, partition: Partition, *, is_unknown: bool) -> None:
        """Another engine has taken over a partition, or one has replied to a claim that it `is_unknown`."""
        addressee = self._addressees[partition]
        if is_unknown and not addressee.is_confirmed:
            return
        addressee.is_confirmed &= not is_unknown
        addressee.old_engine = None
        self._hurry(addressee, -inf)

    def doubt(self, command_ids: Collection[CommandId], now: float) -> None:
        """These commands may be lost."""
        for command_id in command_ids:
            if command_id.startswith(_PREFIX):
                self._hurry(self._addressees[int(command_id.split("-")[1])], now + DOUBT_SECONDS)

    def takes(self, reply: Reply, now: float) -> bool:
        """Act on a reply if it is for the announcer. Returns whether it is."""
        if reply.command_id is None:
            if type(reply) is AnnouncementReply and not self._has_left:
                self._note_requests(reply)
            return type(reply) is AnnouncementReply
        if not reply.command_id.startswith(_PREFIX):
            return False
        if self._has_left:
            return True
        self._note_requests(reply)
        _, partition, number = reply.command_id.split("-")
        addressee = self._addressees[int(partition)]
        if isinstance(reply, InvalidReply) and reply.field != "type":
            self._log_refusal(reply)
        elif int(number) >= addressee.answers_from:
            self._take_answer(addressee, reply, now, is_repeat=int(number) == addressee.answers_from)
            self.wake_at = -inf
        return True

    def _take_answer(self, addressee: _Addressee, reply: Reply, now: float, *, is_repeat: bool) -> None:
        """`is_repeat` says that the engine has just got more than the digest. Sending that again can wait."""
        if isinstance(reply, InvalidReply):
            if not is_repeat:
                old = OldEngine(self._announcement, addressee.command, addressee.key, self._partitions)
                addressee.old_engine, addressee.due_at = old, now + old.interval
                self._send_instead(addressee, old.introduction())
        elif isinstance(reply, AnnouncementReply) and reply.needs_declaration:
            if not is_repeat:
                self._send_instead(addressee, self._announcement.with_content(addressee.command))
        else:
            addressee.is_confirmed = True
            if addressee.schedules:
                self._put_schedules(addressee.schedules)
                addressee.schedules = ()
            if isinstance(reply, AnnouncementReply) and reply.interval_seconds is not None:
                addressee.interval = reply.interval_seconds / SECOND
                rounds = _ROUNDS_OF_CLAIMS if addressee.command.queues else 1
                addressee.due_at = now + rounds * addressee.interval

    def _note_requests(self, reply: Reply) -> None:
        if isinstance(reply, AnnouncementReply | DeclarationReply) and reply.missing:
            self._put_schedules(reply.missing)
        if isinstance(reply, AnnouncementReply | LimitsReply):
            for application in filter(self._is_news, reply.stricter):
                logger.info(
                    "Another application has declared stricter limits for a queue of this worker. If it no"
                    " longer serves that queue, end them with %s.",
                    suggest("retire", application_in(application) or ""),
                )

    def _log_refusal(self, reply: InvalidReply) -> None:
        if self._is_news(reply.message):
            logger.error(
                "An engine has refused what this worker declares, so the worker starts no job. If their"
                " releases differ, upgrade the older one. The engine said: %s",
                reply.message,
            )

    def _is_news(self, text: str) -> bool:
        is_new = text not in self._logged
        self._logged.add(text)
        return is_new

    def _hurry(self, addressee: _Addressee, due_at: float) -> None:
        if not self._has_left:
            addressee.due_at = min(addressee.due_at, due_at)
            self.wake_at = min(self.wake_at, due_at)

    def _repeat(self, addressee: _Addressee, now: float) -> None:
        if (old := addressee.old_engine) is not None and addressee.is_confirmed:
            addressee.due_at = now + old.interval
            self._send(addressee, old.declarations())
        else:
            addressee.due_at = now + min(addressee.interval, TIMEOUT_SECONDS)
            addressee.old_engine = None
            self._send(addressee, [addressee.command])

    def _send_instead(self, addressee: _Addressee, commands: Iterable[WorkerCommand]) -> None:
        """Send what an engine needs in place of the digest. Only the reply to the last command counts."""
        self._send(addressee, commands)
        addressee.answers_from = self._number

    def _send(self, addressee: _Addressee, commands: Iterable[WorkerCommand]) -> None:
        for command in commands:
            self._number += 1
            command_id = CommandId(f"{_PREFIX}{addressee.command.partition}-{self._number}")
            command = replace(command, command_id=command_id, reply_to=addressee.command.reply_to)
            self._outgoing.append(Outgoing(addressee.key, command_id, command))
