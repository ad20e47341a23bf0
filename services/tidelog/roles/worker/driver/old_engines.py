"""What a worker sends in place of `announce` to an engine of 0.12.0, which refuses that command."""

from itertools import batched
from typing import Final

from msgspec.structs import replace

from tidelog.roles.worker.announcement import Announcement
from tidelog.roles.worker.driver_port import WorkerCommand
from tidelog_events.commands import Claim
from tidelog_events.identity import QueueName, actor_of, partition_of, queue_of
from tidelog_events.limits import UNLIMITED
from tidelog_events.retry import DEFAULT_RETRY
from tidelog_events.roster_commands import Announce, DeclareHandlers, DeclareLimits, DeclareSchedules

_ROUND_SECONDS: Final = 10.0
_QUIET_SECONDS: Final = 60.0
"""Between the rounds that only end what other code has declared."""
_MAX_QUEUES: Final = 1_000
_MAX_HANDLERS: Final = 1_500
"""More might not fit into a record. A worker with more handlers gets jobs of any type."""


class OldEngine:
    """The commands for one partition. `announce` is the one that it has refused, and `key` one of its queues.

    Attributes:
        interval: the seconds between two rounds of `declarations`.
    """

    def __init__(
        self, announcement: Announcement, announce: Announce, key: QueueName, partitions: int
    ) -> None:
        def is_here(queue: QueueName) -> bool:
            return partition_of(queue, partitions) == announce.partition

        self._announce = announce
        self._declaration = declaration = announcement.declaration
        types = [
            f"{each.queue}/{name}" for name, each in declaration.job_types.items() if is_here(each.queue)
        ]
        self._schedules = DeclareSchedules(
            queue=key,
            worker_id=announce.worker_id,
            application=announce.application,
            schedules=tuple(each for each in declaration.schedules if is_here(queue_of(each))),
            job_types=tuple(types) if announce.application == actor_of(None) else None,
        )
        has_limits = not declaration.limits.keys().isdisjoint(announce.queues)
        self.interval = _ROUND_SECONDS if has_limits or self._schedules.schedules else _QUIET_SECONDS

    def introduction(self) -> list[WorkerCommand]:
        """All that the engine must know before the first claim. A watch carries the retry policies."""
        announce, job_types = self._announce, self._declaration.job_types
        commands: list[WorkerCommand] = []
        if announce.queues:
            if len(handlers := (*job_types, *self._declaration.other_handlers)) <= _MAX_HANDLERS:
                commands.append(DeclareHandlers(policies_id=announce.digest, job_types=handlers))
            commands.append(
                Claim(
                    worker_id=announce.worker_id,
                    queue=announce.queues[0],
                    slots=announce.slots,
                    watch=True,
                    policies={
                        name: each.retry for name, each in job_types.items() if each.retry != DEFAULT_RETRY
                    },
                    policies_id=announce.digest,
                )
            )
        return commands + self.declarations()

    def declarations(self) -> list[WorkerCommand]:
        """The schedules and the limits, which that engine ends unless they are repeated."""
        commands: list[WorkerCommand] = [self._schedules]
        for queues in batched(self._announce.queues, _MAX_QUEUES, strict=False):
            limits = {queue: self._declaration.limits.get(queue, UNLIMITED) for queue in queues}
            commands.append(DeclareLimits(actor=self._announce.application, queues=limits))
        return commands

    def farewell(self) -> list[WorkerCommand]:
        """Spares the engine the wait for the worker's silence."""
        return [replace(self._schedules, leaves=True)]
