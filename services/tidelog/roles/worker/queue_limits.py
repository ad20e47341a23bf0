"""Tells the engines at intervals which limits a worker declares for the queues that it serves.

The driver asks a queue with limits for no job until an engine has replied. A worker without limits declares
that too, since only this ends the declarations of an earlier version. It waits for no reply, so it also works
under an engine of 0.11.0, which refuses the command.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched, count
from typing import Final

from tidelog.log.port import LogError, NewRecord, Producer
from tidelog.roles.worker.driver_port import LimitsApply
from tidelog.util.clock import pause, wall_clock
from tidelog.util.formatting import first_few
from tidelog.util.shell import suggest
from tidelog_events.codec import encode_command
from tidelog_events.commands import DeclareLimits
from tidelog_events.identity import (
    ClientId,
    CommandId,
    Partition,
    QueueName,
    WorkerId,
    application_in,
    partition_of,
)
from tidelog_events.limits import UNLIMITED, Limits
from tidelog_events.replies import AnyReply, Hello, InvalidReply, LimitsReply

_logger: Final = logging.getLogger("tidelog.worker")

_INTERVAL: Final = 10.0
_QUIET_ROUNDS: Final = 6
"""Queues without declared limits are named this seldom. A canary may give them some."""
_START_SECONDS: Final = 1.0
"""How long all queues wait for those with limits, so that the first slots go to the most urgent ones."""
_MAX_QUEUES: Final = 1_000
"""So many queues with all their limits fit into a record."""
_PREFIX: Final = "limits-"


@dataclass(frozen=True, slots=True)
class DeclaredLimits:
    """What an application declares, and the `actor` of the events that follow from it."""

    actor: str
    queues: Mapping[QueueName, Limits]


@dataclass(slots=True)
class _Declaration:
    """The queues of one command.

    Attributes:
        held: those that wait for the reply.
        is_quiet: whether the last reply has shown that no worker declares limits for any of them.
    """

    partition: Partition
    queues: dict[QueueName, Limits]
    held: list[QueueName]
    is_quiet: bool = False


class LimitDeclarations:
    """The declarations of one worker. Its methods run on the pump's event loop.

    Args:
        declared: the limits of the application.
        served: the queues of the worker.
        partitions: how many the installation has.
        worker_id: the worker's id, which is also its client id for replies.
        tell_driver: takes an event for the driver.
    """

    def __init__(
        self,
        declared: DeclaredLimits,
        served: Iterable[QueueName],
        partitions: int,
        worker_id: WorkerId,
        tell_driver: Callable[[LimitsApply], None],
    ) -> None:
        self._actor = declared.actor
        self._worker_id = worker_id
        self._tell_driver = tell_driver
        self._declarations: dict[str, _Declaration] = {}
        by_partition: dict[Partition, list[QueueName]] = {}
        for queue in served:
            by_partition.setdefault(partition_of(queue, partitions), []).append(queue)
        for partition, queues in by_partition.items():
            for part in batched(queues, _MAX_QUEUES, strict=False):
                limits = {queue: declared.queues.get(queue, UNLIMITED) for queue in part}
                held = [queue for queue in part if limits[queue] != UNLIMITED]
                command_id = f"{_PREFIX}{len(self._declarations)}"
                self._declarations[command_id] = _Declaration(partition, limits, held)
        self._all_apply = asyncio.Event()
        self._repeat = asyncio.Event()
        self._has_logged_wait = False
        self._has_logged_refusal = False
        self._logged_stricter: set[str] = set()

    @property
    def held(self) -> list[QueueName]:
        """The queues whose limits no engine has confirmed yet."""
        return [queue for each in self._declarations.values() for queue in each.held]

    async def wait_briefly(self) -> None:
        """Wait until all limits apply, but not for an engine that is away."""
        if self.held:
            await pause(self._all_apply, _START_SECONDS)

    async def keep_declaring(self, producer: Producer, topic: str) -> None:
        """Run until it is cancelled."""
        for number in count():
            self._repeat.clear()
            records = [
                self._record(topic, command_id, declaration)
                for command_id, declaration in self._declarations.items()
                if not declaration.is_quiet or not number % _QUIET_ROUNDS
            ]
            if records:
                with suppress(LogError):  # the pump reports an outage, and the next round repeats them
                    await producer.append(records, timeout=_INTERVAL, is_durable=False)
            await pause(self._repeat, _INTERVAL)
            if not self._repeat.is_set():
                self._log_wait()

    def takes(self, reply: AnyReply) -> bool:
        """Act on a reply. Returns whether it is one to a declaration, which the driver must not get."""
        if isinstance(reply, Hello):
            if any(each.held and each.partition == reply.partition for each in self._declarations.values()):
                self._repeat.set()  # the engine before it may have refused the command
            return False
        declaration = self._declarations.get(reply.command_id or "")
        if declaration is None:
            return False
        if isinstance(reply, LimitsReply):
            declaration.is_quiet = not reply.limited
            self._release(declaration)
            self._log_stricter(reply.stricter)
        elif isinstance(reply, InvalidReply):
            declaration.is_quiet = all(each == UNLIMITED for each in declaration.queues.values())
            self._log_refusal(declaration, reply)
        return True

    def _release(self, declaration: _Declaration) -> None:
        if not declaration.held:
            return
        if self._has_logged_wait or self._has_logged_refusal:
            _logger.info("The limits of these queues now apply: %s", first_few(declaration.held))
        self._tell_driver(LimitsApply(tuple(declaration.held)))
        declaration.held = []
        if not self.held:
            self._all_apply.set()

    def _log_stricter(self, applications: Iterable[str]) -> None:
        for application in applications:
            if application not in self._logged_stricter:
                self._logged_stricter.add(application)
                _logger.info(
                    "Another application has declared stricter limits for a queue of this worker. If it no"
                    " longer serves that queue, end them with %s.",
                    suggest("retire", application_in(application) or ""),
                )

    def _log_wait(self) -> None:
        if self.held and not (self._has_logged_wait or self._has_logged_refusal):
            self._has_logged_wait = True
            _logger.warning(
                "The worker starts no job of these queues until an engine has confirmed their limits: %s. "
                "Check with `tidelog doctor` that an engine runs.",
                first_few(self.held),
            )

    def _log_refusal(self, declaration: _Declaration, reply: InvalidReply) -> None:
        if declaration.held and not self._has_logged_refusal:
            self._has_logged_refusal = True
            _logger.error(
                "The worker starts no job of these queues, because an engine has refused their limits: %s. "
                "Declared limits need engines of 0.12.0 or later, so upgrade them. The worker then continues "
                "by itself. The engine said: %s",
                first_few(self.held),
                "it does not know the command" if reply.field == "type" else reply.message,
            )

    def _record(self, topic: str, command_id: str, declaration: _Declaration) -> NewRecord:
        command = DeclareLimits(
            command_id=CommandId(command_id),
            reply_to=ClientId(self._worker_id),
            actor=self._actor,
            queues=declaration.queues,
            sent_at=wall_clock(),
        )
        key = next(iter(declaration.queues)).encode()
        return NewRecord(topic, declaration.partition, key, encode_command(command))
