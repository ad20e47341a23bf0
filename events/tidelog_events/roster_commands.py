"""The commands about the presence of workers and their declarations (docs/protocol/commands.md)."""

from collections.abc import Iterable
from typing import Annotated

from tidelog_events import bounds
from tidelog_events.commands import Command, QueueCommand, SlotsField
from tidelog_events.declarations import (
    MAX_ANNOUNCED_QUEUES,
    MAX_PART_BYTES,
    MAX_PARTS,
    LimitsByQueue,
    WorkerDeclaration,
)
from tidelog_events.fields import (
    QUEUE,
    SCHEDULE_ID,
    InvalidValue,
    TimeField,
    WorkerIdField,
    list_of,
    seconds,
    text,
    whole_number,
)
from tidelog_events.identity import Partition, QueueName, ScheduleId
from tidelog_events.instants import Micros
from tidelog_events.wire import encode


class Announce(Command):
    """Introduce a worker to a partition, or say that it `leaves`. Send it to every partition.

    `digest` names all that the worker's code declares, and is the `policies_id` of its claims. Send the
    `declaration` only if the reply asks for it. A large one takes several `parts`, each in a command of its
    own, and `part` counts them from 0. `queues` are those of this partition that the worker serves.

    The reply says how often the partition wants to hear from the worker. A worker that cannot keep that
    states its own `interval_seconds`.
    """

    TYPE = "announce"

    partition: Annotated[Partition, whole_number(0)]
    worker_id: WorkerIdField
    application: Annotated[
        str, text(1, bounds.MAX_ACTOR_CHARS).described("The `actor` of its declarations, such as `app shop`.")
    ]
    digest: Annotated[str, text(1, bounds.MAX_COMMAND_ID_CHARS)]
    queues: Annotated[tuple[QueueName, ...], list_of(QUEUE, max_items=MAX_ANNOUNCED_QUEUES)] = ()
    slots: SlotsField | None = None
    interval_seconds: Annotated[Micros, seconds()] = Micros(0)
    declaration: WorkerDeclaration | None = None
    part: Annotated[int, whole_number(0, MAX_PARTS - 1)] = 0
    parts: Annotated[int, whole_number(1, MAX_PARTS)] = 1
    leaves: bool = False

    def routing_keys(self) -> Iterable[QueueName]:
        return self.queues

    def validate(self) -> None:
        if self.part >= self.parts:
            raise InvalidValue("must be less than parts", ".part")
        if (size := len(encode(self.declaration))) > MAX_PART_BYTES:
            raise InvalidValue(f"has {size} bytes; send parts of at most {MAX_PART_BYTES}", ".declaration")


class PublishRoster(Command):
    """Write `roster_reset`, and then the events of all present workers, rests and job types.

    It is for a reader that has missed some of them. It applies only to the partition that it is written to.
    """

    TYPE = "publish_roster"

    def routing_keys(self) -> Iterable[QueueName]:
        return ()


class DescribeJobType(QueueCommand):
    """Ask what the applications declare about a wire name. The partition of any `queue` can tell."""

    TYPE = "describe_job_type"

    wire_name: Annotated[str, text(1, bounds.MAX_WIRE_NAME_CHARS)]


class ExpireWorker(Command):
    """End the parked claims of a worker whose process has died, and let its leases expire now.

    It applies only to the partition that it is written to.
    """

    TYPE = "expire_worker"

    worker_id: WorkerIdField

    def routing_keys(self) -> Iterable[QueueName]:
        return ()


class DeclareHandlers(Command):
    """Name the job types for which the workers with a `policies_id` have handlers.

    Their claims then leave other types to the live workers that may have a handler. It applies only to the
    partition that it is written to, and an engine forgets it together with the `policies`.
    """

    TYPE = "declare_handlers"

    policies_id: Annotated[str, text(1, bounds.MAX_COMMAND_ID_CHARS)]
    job_types: Annotated[tuple[str, ...], list_of(text())]

    def routing_keys(self) -> Iterable[QueueName]:
        return ()


class DeclareLimits(Command):
    """Name the limits that a worker declares for the queues that it serves. Repeat it every 10 s.

    `sent_at` is ignored.
    """

    TYPE = "declare_limits"
    ROWS = "queues"

    queues: LimitsByQueue
    sent_at: TimeField | None = None

    def routing_keys(self) -> Iterable[QueueName]:
        return self.queues


class DeclareSchedules(QueueCommand):
    """Name all schedules that a worker declares in the partition of `queue`. Those that none declares end."""

    TYPE = "declare_schedules"

    worker_id: WorkerIdField
    application: Annotated[
        str,
        text(1, bounds.MAX_ACTOR_CHARS).described("The `actor` with which the worker puts its schedules."),
    ]
    schedules: Annotated[tuple[ScheduleId, ...], list_of(SCHEDULE_ID)] = ()
    job_types: (
        Annotated[
            tuple[str, ...],
            list_of(text()).described(
                "If present, only schedules of these `<queue>/<wire name>` are affected."
            ),
        ]
        | None
    ) = None
    leaves: bool = False


class RetireApplication(QueueCommand):
    """End what an application has declared in the partition of `queue`, unless a live worker declares it."""

    TYPE = "retire_application"

    application: Annotated[
        str, text(1, bounds.MAX_ACTOR_CHARS).described("The `actor` of its declarations, such as `app shop`.")
    ]
