"""The topics of an installation (docs/protocol/log.md): names, settings, and checks of existing topics."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from math import inf

from tidelog.log.port import (
    TOMBSTONE_SECONDS,
    Cleanup,
    Log,
    OffsetOutOfRange,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)

DEFAULT_PREFIX = "tidelog"
DEFAULT_PARTITIONS = 12
_HOUR = 3_600.0
_WEEK = 7 * 24 * _HOUR
DECIDED_SECONDS = _WEEK
"""How long `commands` and `links` keep the records that an engine has decided."""
INPUT_RETENTIONS = tuple(days * 24 * _HOUR for days in (89, 29, 13))
"""The retention of these topics on Kafka: the first that the cluster accepts. It is finite, so that they
stay bounded if no engine trims them. Each is a day below a usual limit of clusters, which also tells it from
the round numbers that operators choose."""
TRANSACTION_STATE = "__transaction_state"
KAFKA_TOPICS = (TRANSACTION_STATE, "__consumer_offsets")
"""The topics in which Kafka's coordinators keep their state."""
NEVER_FLUSH = 2**63 - 1
"""The default of `flush.messages`."""
_USUAL_HOURS = (1, 2, 3, 6, 12, *(24 * days for days in (1, 2, 3, 4, 5, 6, 7, 10, 14, 21, 30, 90)))
"""Retentions to offer to a cluster with a policy. Kafka has no request that returns a policy's bounds."""
_CHECK_SECONDS = 0.5
"""The interval between checks: a request after each read would slow every job down. A topic that is deleted,
created and filled beyond the reader's offset within this time is noticed at the next check."""
_IDLE_CHECK_SECONDS = 30.0
"""The interval for a reader without records since the last check, which can do no harm."""


@dataclass(frozen=True, slots=True)
class Topics:
    """The names of topics, consumer groups and transactional ids, all under one prefix."""

    prefix: str = DEFAULT_PREFIX

    @property
    def commands(self) -> str:
        """Commands of clients and workers. Key: the queue."""
        return f"{self.prefix}.commands"

    @property
    def transitions(self) -> str:
        """The events: everything that happened. Key: the job id or the queue."""
        return f"{self.prefix}.transitions"

    @property
    def state(self) -> str:
        """The engines' state, compacted. An engine restores a partition from it."""
        return f"{self.prefix}.state"

    @property
    def replies(self) -> str:
        """Replies to commands. Key: the client id."""
        return f"{self.prefix}.replies"

    @property
    def links(self) -> str:
        """Messages from one partition's engine to another's."""
        return f"{self.prefix}.links"

    @property
    def rejects(self) -> str:
        """Records in `commands` that were not valid commands, with their original bytes."""
        return f"{self.prefix}.rejects"

    @property
    def observer_dead_letters(self) -> str:
        """Events that an observer could not handle."""
        return f"{self.prefix}.observer-dead-letters"

    @property
    def partitioned(self) -> tuple[str, str, str, str]:
        """The topics in which a queue has its partition. They need the same partition count."""
        return self.commands, self.links, self.transitions, self.state

    @property
    def history(self) -> tuple[str, str]:
        """The topics whose retention the operator chooses. Without a choice they keep everything."""
        return self.transitions, self.observer_dead_letters

    @property
    def engine_group(self) -> str:
        """The consumer group of the engines."""
        return f"{self.prefix}-engine"

    @property
    def projector_group(self) -> str:
        """The consumer group of the projectors."""
        return f"{self.prefix}-projector"

    @property
    def observer_groups(self) -> str:
        """The prefix of the observers' consumer groups."""
        return f"{self.prefix}-observer-"

    @property
    def redrive_groups(self) -> str:
        """The prefix of the consumer groups that redrive dead letters."""
        return f"{self.prefix}-redrive-"

    def observer_group(self, observer_id: str) -> str:
        """The consumer group of an observer."""
        return f"{self.observer_groups}{observer_id}"

    def redrive_group(self, observer_id: str) -> str:
        """The group whose committed offset is the position of an observer's redrive."""
        return f"{self.redrive_groups}{observer_id}"

    def transactional_id(self, partition: int) -> str:
        """The transactional id of the engine that owns a partition."""
        return f"{self.prefix}-engine-{partition}"

    def clock_transactional_id(self, partition: int) -> str:
        """The transactional id with which the owner of a partition reads the server's clock."""
        return f"{self.transactional_id(partition)}-clock"

    def client_transactional_id(self, client_id: str) -> str:
        """The transactional id of a client, for atomic batches."""
        return f"{self.prefix}-{client_id}"

    def specs_beside(
        self, existing: Mapping[str, TopicDescription], partitions: int, reply_partitions: int | None = None
    ) -> list[TopicSpec]:
        """All topics. If no partition count for `replies` is given, the existing topic keeps its own."""
        replies = existing[self.replies].partitions if self.replies in existing else DEFAULT_PARTITIONS
        return self.specs(partitions, reply_partitions or replies)

    def specs(
        self, partitions: int = DEFAULT_PARTITIONS, reply_partitions: int = DEFAULT_PARTITIONS
    ) -> list[TopicSpec]:
        """All topics. `commands`, `links`, `transitions` and `state` have the same partition count."""
        return [
            replace(_expiring(self.commands, partitions, DECIDED_SECONDS), is_input=True),
            replace(_expiring(self.links, partitions, DECIDED_SECONDS), is_input=True),
            TopicSpec(self.transitions, partitions),
            TopicSpec(self.state, partitions, cleanup=Cleanup.COMPACT),
            _expiring(self.replies, reply_partitions, _HOUR),
            _expiring(self.rejects, 1, 4 * _WEEK),
            TopicSpec(self.observer_dead_letters, 1),
        ]


def _expiring(name: str, partitions: int, seconds: float) -> TopicSpec:
    """A topic without history. Its retention is shortened only if the cluster accepts no longer one."""
    usual = [hours * _HOUR for hours in _USUAL_HOURS]
    usual.sort(key=lambda other: (other < seconds, abs(other - seconds)))
    return TopicSpec(name, partitions, retention_seconds=seconds, fallback_retentions=tuple(usual))


def topic_retention(log_retention: float) -> int | None:
    """Convert the setting `log_retention` to the `retention_seconds` of a topic."""
    return None if log_retention == inf else round(log_retention)


class TopicSetting(Enum):
    """The settings that are compared, by their names in Kafka."""

    PARTITIONS = "partitions"
    CLEANUP = "cleanup.policy"
    RETENTION = "retention.ms"
    RETENTION_BYTES = "retention.bytes"
    TOMBSTONES = "delete.retention.ms"
    UNCLEAN_ELECTION = "unclean.leader.election.enable"
    REPLICATION = "replication factor"
    MIN_INSYNC = "min.insync.replicas"
    FLUSH = "flush.messages"


FIXED_SETTINGS = frozenset({TopicSetting.PARTITIONS, TopicSetting.CLEANUP})
"""With other values for these, Tidelog would lose or misplace records."""

PARTITIONS_ADVICE = (
    "TIDELOG_PARTITIONS must stay the number that the installation was created with. If partitions were added"
    " to commands, links, transitions or state, copy the installation to new topics with `tidelog restore`"
    " (docs/runbooks/kafka-was-lost.md). If they were added to another topic, see the same page."
)


@dataclass(frozen=True, slots=True)
class TopicDifference:
    """A setting of an existing topic that differs from what Tidelog needs."""

    topic: str
    setting: TopicSetting
    found: str
    wanted: str

    def __str__(self) -> str:
        return f"{self.topic}: {self.setting.value} is {self.found}, not {self.wanted}"


def compare_topic(
    spec: TopicSpec, found: TopicDescription, replication: tuple[int, int] | None
) -> Iterator[TopicDifference]:
    """Compare a topic with its spec. Longer retention and more replicas are fine.

    Args:
        spec: what Tidelog needs.
        found: the existing topic.
        replication: the least replication factor and `min.insync.replicas`; None accepts any.
    """

    def difference(setting: TopicSetting, actual: object, wanted: object) -> TopicDifference:
        return TopicDifference(spec.name, setting, str(actual), str(wanted))

    if found.partitions != spec.partitions:
        yield difference(TopicSetting.PARTITIONS, found.partitions, spec.partitions)
    if found.cleanup != spec.cleanup.value:
        yield difference(TopicSetting.CLEANUP, found.cleanup, spec.cleanup.value)
    elif spec.is_input and found.replicas is not None:  # Kafka deletes unread records too
        if found.retention_seconds is not None and found.retention_seconds <= DECIDED_SECONDS:
            kept, wanted = milliseconds(found.retention_seconds), milliseconds(INPUT_RETENTIONS[0])
            yield difference(TopicSetting.RETENTION, kept, wanted)
    elif _is_shorter(found.retention_seconds, spec):
        yield difference(
            TopicSetting.RETENTION,
            milliseconds(found.retention_seconds),
            milliseconds(spec.retention_seconds),
        )
    if spec.cleanup is Cleanup.DELETE and found.retention_bytes is not None:
        yield difference(TopicSetting.RETENTION_BYTES, found.retention_bytes, -1)
    tombstones = found.tombstone_seconds
    if spec.cleanup is Cleanup.COMPACT and tombstones is not None and tombstones < TOMBSTONE_SECONDS:
        yield difference(TopicSetting.TOMBSTONES, milliseconds(tombstones), milliseconds(TOMBSTONE_SECONDS))
    if found.replicas is not None and found.replicas.allows_unclean_election:
        yield difference(TopicSetting.UNCLEAN_ELECTION, "true", "false")
    if found.replicas is not None and found.is_unflushed:
        flush = found.replicas.flush_messages
        yield difference(TopicSetting.FLUSH, "unlimited" if flush == NEVER_FLUSH else flush, 1)
    if found.replicas is not None and replication is not None:
        factor, min_insync = replication
        if found.replicas.factor < factor:
            yield difference(TopicSetting.REPLICATION, found.replicas.factor, factor)
        if found.replicas.min_insync is not None and found.replicas.min_insync < min_insync:
            yield difference(TopicSetting.MIN_INSYNC, found.replicas.min_insync, min_insync)


def _is_shorter(retention_seconds: float | None, spec: TopicSpec) -> bool:
    # Topics without a retention in the spec are history. Users choose how long they keep it.
    if spec.cleanup is not Cleanup.DELETE or retention_seconds is None or spec.retention_seconds is None:
        return False
    return retention_seconds < spec.retention_seconds


def milliseconds(seconds: float | None) -> int:
    """A duration as in Kafka's settings. None means forever."""
    return -1 if seconds is None else round(seconds * 1_000)


class TopicReplaced(OffsetOutOfRange):
    """The topic with this name is not the one that the offsets belong to."""


SLOTS_BUSY = ("slots-busy", b"1")
"""A header of a worker's commands: all its slots run jobs, so its watches show no free slot.

Only `doctor` and `why` of 0.12.0 read it.
"""


class TopicWatch:
    """Compares the ids of topics with those that a reader's offsets belong to.

    Kafka's clients fetch by name. So if a topic is deleted and created again, a reader continues at its old
    offset as soon as the new topic is that long.

    Args:
        log: the log.
        ids: by topic, as `Log.topic_ids` returned them. Without any, nothing is checked.
    """

    def __init__(self, log: Log, ids: Mapping[str, str]) -> None:
        self._log = log
        self._ids = ids
        self._checked_at = -inf
        self._interval = _IDLE_CHECK_SECONDS

    async def check(self, *, is_idle: bool = False) -> None:
        """Check the ids before the records of a read are used. Raises `TopicReplaced`, `LogUnavailable`."""
        if not is_idle:
            self._interval = _CHECK_SECONDS
        if time.monotonic() - self._checked_at >= self._interval:
            await self.check_now()

    async def check_now(self) -> None:
        """The same, however recent the last check is."""
        if not any(self._ids.values()):
            return
        now = time.monotonic()
        # A missing topic does not count: a broker that has just started reports none.
        for topic, found in (await self._log.topic_ids(list(self._ids))).items():
            if is_another(self._ids[topic], found):
                raise TopicReplaced(f"The topic {topic} was deleted and created again.")
        self._checked_at, self._interval = now, _IDLE_CHECK_SECONDS


def is_another(known: str | None, found: str | None) -> bool:
    """Whether two ids are of different topics. False if one of them is unknown."""
    return bool(known and found and known != found)


def letters_partition(topics: Topics) -> TopicPartition:
    """The partition that has the letters and requests of all observers."""
    return TopicPartition(topics.observer_dead_letters, 0)
