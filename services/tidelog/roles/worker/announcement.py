"""`Announcement`: all that the code of a worker declares, and its digest."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Self

from msgspec.structs import replace

from tidelog_events.declarations import (
    MAX_ANNOUNCED_QUEUES,
    MAX_PART_BYTES,
    JobTypeDeclaration,
    WorkerDeclaration,
)
from tidelog_events.identity import Partition, QueueName, ScheduleId, WorkerId, actor_of
from tidelog_events.limits import UNLIMITED, Limits
from tidelog_events.roster_commands import Announce
from tidelog_events.wire import encode
from tidelog_events.workflow_record import JOIN_WIRE_NAME


@dataclass(frozen=True, slots=True)
class Announcement:
    """What a worker tells every partition. Equal code has the same digest in every process.

    Attributes:
        application: the `actor` of its declarations.
    """

    application: str
    digest: str
    declaration: WorkerDeclaration

    @classmethod
    def of(
        cls,
        name: str | None,
        job_types: Mapping[str, JobTypeDeclaration],
        limits: Mapping[QueueName, Limits],
        schedules: Iterable[ScheduleId] = (),
    ) -> Self:
        """The announcement of the application with a name."""
        application = actor_of(name)
        declaration = WorkerDeclaration(
            job_types={each: job_types[each] for each in sorted(job_types)},
            other_handlers=(JOIN_WIRE_NAME,),
            limits={each: limits[each] for each in sorted(limits) if limits[each] != UNLIMITED},
            schedules=tuple(sorted(schedules)),
        )
        digest = blake2b(encode((application, declaration)), digest_size=12).hexdigest()
        return cls(application, digest, declaration)

    def command(self, worker_id: WorkerId, partition: Partition, queues: Iterable[QueueName]) -> Announce:
        """The command with only the digest. If it cannot name all queues, it keeps those with limits."""
        limited_first = sorted(queues, key=lambda queue: queue not in self.declaration.limits)
        return Announce(
            partition=partition,
            worker_id=worker_id,
            application=self.application,
            digest=self.digest,
            queues=tuple(sorted(limited_first[:MAX_ANNOUNCED_QUEUES])),
        )

    def with_content(self, command: Announce) -> Iterator[Announce]:
        """A copy of a command for each part of the declaration."""
        parts = _split(self.declaration)
        for number, part in enumerate(parts):
            yield replace(command, declaration=part, part=number, parts=len(parts))


def _split(whole: WorkerDeclaration) -> list[WorkerDeclaration]:
    """Halve a declaration until each part is small enough. An engine refuses a single item that is not."""
    job_types, limits, schedules = list(whole.job_types.items()), list(whole.limits.items()), whole.schedules
    if len(encode(whole)) <= MAX_PART_BYTES or max(len(job_types), len(limits), len(schedules)) < 2:
        return [whole]
    halves = [
        WorkerDeclaration(
            dict(job_types[first::2]), whole.other_handlers, dict(limits[first::2]), schedules[first::2]
        )
        for first in (0, 1)
    ]
    return [part for half in halves for part in _split(half)]
