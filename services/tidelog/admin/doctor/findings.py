"""The context that a check gets, and the findings that it returns."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from tidelog.log.kafka.options import KafkaReplication
from tidelog.log.port import Log, TopicPartition
from tidelog.log.topics import Topics
from tidelog.util.clock import Clock, wall_clock
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import Instant
from tidelog_projections.read.inspection import Inspection

if TYPE_CHECKING:
    from tidelog.log.postgres.outbox import OutboxStatus
    from tidelog.settings import Settings


TOPICS_RUNBOOK: Final = "docs/runbooks/observer-is-stuck.md#a-source-or-a-sink-is-stuck"


class Health(StrEnum):
    """How serious a finding is, in ascending order."""

    OK = "ok"
    WARNING = "warning"
    """It works, but needs attention."""
    ERROR = "error"
    """It does not work, or will soon stop working."""


class Remedy(StrEnum):
    """What a user can do about a finding with one command. The dashboard has a form or a link for each."""

    RAISE_LIMIT = "raise_limit"
    RAISE_RATE = "raise_rate"
    RESUME = "resume"
    TAKE_TURNS = "take_turns"
    REQUEUE_OR_SKIP = "requeue_or_skip"
    SKIP = "skip"
    CLOSE_BATCH = "close_batch"
    REDRIVE = "redrive"
    SEE_CANCELLED = "see_cancelled"
    SEE_SCHEDULES = "see_schedules"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report.

    Attributes:
        check: the name of the check, as in `--only`.
        message: what is wrong, and with what.
        advice: what to do; None if there is nothing to do.
        unreachable: whether a service did not answer.
        queue, failure_group: the queue or the failures that it is about, if it is about one.
        error: the application's error with which the message ends, if it quotes one.
        title: the message in a few words, if it is long. It never quotes an error.
        remedy: what the advice recommends for the queue, the job `job_id` or the `observer`.
        runbook: the page of the manual that helps, if it is not that of the check.
        name: tells warnings of one check apart: `memory`, `disk`, `standbys` or `emits`. Otherwise None.
        lost_at: if it reports a loss of data, its time. Such a finding stays until it is acknowledged.
    """

    check: str
    health: Health
    message: str
    advice: str | None = None
    unreachable: bool = False
    queue: QueueName | None = None
    failure_group: str | None = None
    error: str | None = None
    title: str | None = None
    remedy: Remedy | None = None
    job_id: JobId | None = None
    observer: str | None = None
    runbook: str | None = None
    name: str | None = None
    lost_at: Instant | None = None


def worst(findings: Collection[Finding]) -> Health:
    """The health of the whole installation."""
    order = tuple(Health)
    return max((finding.health for finding in findings), key=order.index, default=Health.OK)


async def no_outboxes() -> Sequence[OutboxStatus]:
    """A log in Postgres has no outboxes, because jobs are enqueued there directly."""
    return ()


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What the checks look at.

    Attributes:
        log: the open log.
        topics: the topics' names.
        partitions, replication: what the settings demand. `replication` is None unless the log is Kafka.
        outboxes: reads what waits in the databases whose jobs are forwarded to the log.
        postgres: None if Postgres cannot be used or is not needed.
        clock: this host's clock.
        large_values: the settings, if a value may be written to the store that they name.
    """

    log: Log
    topics: Topics
    partitions: int
    replication: KafkaReplication | None = None
    postgres: Inspection | None = None
    outboxes: Callable[[], Awaitable[Sequence[OutboxStatus]]] = no_outboxes
    clock: Clock = wall_clock
    large_values: Settings | None = None

    async def partitions_of(self, topic: str) -> list[TopicPartition]:
        """Every partition of a topic. Raises `UnknownTopic`."""
        return [TopicPartition(topic, partition) for partition in range(await self.log.partitions(topic))]
