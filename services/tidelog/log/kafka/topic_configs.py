"""Kafka's topic settings: which ones new topics get, and how to read them from existing topics."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypedDict

from tidelog.log.port import TOMBSTONE_SECONDS, Cleanup, ReplicaState, TopicDescription, TopicSpec
from tidelog.log.topics import DECIDED_SECONDS, INPUT_RETENTIONS, milliseconds

MAX_MESSAGE_BYTES: Final = 1_048_588
"""The largest batch that Tidelog's topics accept: Kafka's default, enough for `MAX_RECORD_BYTES`."""
_COMPACT_SEGMENT_BYTES: Final = 64 * 1024 * 1024
_SHORTEST_SEGMENT_MS: Final = 60_000
_LONGEST_SEGMENT_MS: Final = 7 * 86_400_000

CLEANUP: Final = "cleanup.policy"
RETENTION: Final = "retention.ms"
MIN_INSYNC: Final = "min.insync.replicas"
FLUSH: Final = "flush.messages"
_MAX_BYTES: Final = "max.message.bytes"
_RETENTION_BYTES: Final = "retention.bytes"
_SEGMENT: Final = "segment.ms"
_TOMBSTONES: Final = "delete.retention.ms"
_UNCLEAN: Final = "unclean.leader.election.enable"
_TIMES: Final = "message.timestamp.type"
DESCRIBED: Final = (
    CLEANUP,
    RETENTION,
    MIN_INSYNC,
    FLUSH,
    _MAX_BYTES,
    _RETENTION_BYTES,
    _TOMBSTONES,
    _UNCLEAN,
    _TIMES,
)
"""The settings that `describe_topic` reads."""


class PartitionMetadata(TypedDict):
    """A partition in a metadata response. The leader is negative if there is none."""

    error_code: int
    partition: int
    leader: int
    replicas: Sequence[int]
    isr: Sequence[int]


def on_kafka(spec: TopicSpec) -> TopicSpec:
    """A spec with the retention that Kafka gets. Its brokers delete the unread records of an input too."""
    if not spec.is_input:
        return spec
    longest, *shorter = INPUT_RETENTIONS
    fallbacks = (*shorter, spec.retention_seconds, *spec.fallback_retentions)
    return replace(spec, retention_seconds=longest, fallback_retentions=fallbacks)


def topic_configs(spec: TopicSpec, factor: int, min_insync: int) -> dict[str, str]:
    """The settings of a new topic. Whatever could lose records is set, since clusters differ in defaults."""
    configs = {
        CLEANUP: spec.cleanup.value,
        MIN_INSYNC: str(min_insync),
        _UNCLEAN: "false",
        _MAX_BYTES: str(MAX_MESSAGE_BYTES),
    }
    if factor == 1:  # no other broker has the record, so only the disk keeps it in a power failure
        configs[FLUSH] = "1"
    if spec.cleanup is Cleanup.COMPACT:
        configs[_TOMBSTONES] = str(round(TOMBSTONE_SECONDS * 1_000))
        # The active segment is never compacted, and a takeover reads all of it. The default is 1 GiB.
        configs["segment.bytes"] = str(_COMPACT_SEGMENT_BYTES)
        return configs
    configs |= {_RETENTION_BYTES: "-1"} | retention_configs(spec.retention_seconds)
    if spec.is_input and spec.retention_seconds in INPUT_RETENTIONS:  # trimming frees only whole segments too
        configs[_SEGMENT] = retention_configs(DECIDED_SECONDS)[_SEGMENT]
    return configs


def retention_configs(seconds: float | None) -> dict[str, str]:
    """The settings with which a topic keeps its records for so long. None: forever."""
    retention_ms = milliseconds(seconds)
    configs = {RETENTION: str(retention_ms)}
    if retention_ms > 0:
        # Retention deletes whole segments, once their newest record is old enough.
        configs[_SEGMENT] = str(min(max(retention_ms // 4, _SHORTEST_SEGMENT_MS), _LONGEST_SEGMENT_MS))
    return configs


def describe_topic(
    name: str, partitions: Sequence[PartitionMetadata], configs: Mapping[str, str]
) -> TopicDescription:
    """Describe a topic. Brokers other than Apache Kafka lack some settings, which then restrict nothing."""

    def number(key: str) -> int | None:
        value = int(configs.get(key, -1))
        return None if value < 0 else value

    def seconds(key: str) -> float | None:
        value = number(key)
        return None if value is None else value / 1_000

    def select(condition: Callable[[PartitionMetadata], bool]) -> tuple[int, ...]:
        return tuple(sorted(part["partition"] for part in partitions if condition(part)))

    min_insync = number(MIN_INSYNC)
    return TopicDescription(
        name,
        len(partitions),
        configs[CLEANUP],
        seconds(RETENTION),
        ReplicaState(
            factor=min((len(part["replicas"]) for part in partitions), default=0),
            min_insync=min_insync,
            leaderless=select(lambda part: part["leader"] < 0),
            below_min_insync=select(lambda part: len(part["isr"]) < (min_insync or 0)),
            missing_copies=select(lambda part: len(part["isr"]) < len(part["replicas"])),
            takes_largest=(number(_MAX_BYTES) or MAX_MESSAGE_BYTES) >= MAX_MESSAGE_BYTES,
            allows_unclean_election=configs.get(_UNCLEAN, "").lower() == "true",
            flush_messages=number(FLUSH),
        ),
        retention_bytes=number(_RETENTION_BYTES),
        tombstone_seconds=seconds(_TOMBSTONES),
        replaces_times=configs.get(_TIMES) == "LogAppendTime",
    )
