"""Requests of Kafka's protocol that aiokafka lacks, and the records of a transaction coordinator."""

# mypy: disable-error-code="misc, no-any-unimported"
# aiokafka has no types, so these classes derive from `Any`.

import struct
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aiokafka.admin.config_resource import ConfigResourceType
from aiokafka.protocol.admin import AlterConfigsResponse_v0
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import (
    Array,
    Boolean,
    CompactArray,
    CompactString,
    Int8,
    Int16,
    Int32,
    Int64,
    Schema,
    String,
)

_TEXT: Final = String("utf-8")
_COMPACT_TEXT: Final = CompactString("utf-8")
_UUID: Final = Schema(("high", Int64), ("low", Int64))
_SET: Final = 0


def _flexible(**fields: object) -> Schema:
    """A structure that ends with optional fields (KIP-482). Tidelog sends none, and skips those it gets."""
    return Schema(*fields.items(), tagged_fields=())


def _structs(**fields: object) -> CompactArray:
    return CompactArray(_flexible(**fields))


class _AlterResponse(Response):
    API_KEY = 44
    API_VERSION = 0
    SCHEMA = AlterConfigsResponse_v0.SCHEMA


class _AlterStruct(RequestStruct):
    API_KEY = 44
    API_VERSION = 0
    RESPONSE_TYPE = _AlterResponse
    SCHEMA = Schema(
        (
            "resources",
            Array(
                ("type", Int8),
                ("name", _TEXT),
                ("configs", Array(("name", _TEXT), ("operation", Int8), ("value", _TEXT))),
            ),
        ),
        ("validate_only", Boolean),
    )


class IncrementalAlterConfigsRequest(Request[_AlterStruct]):
    """Changes some settings of a topic. aiokafka's `AlterConfigsRequest` would reset all others."""

    API_KEY = 44

    def __init__(self, topic: str, configs: Mapping[str, str]) -> None:
        changes = [(name, _SET, value) for name, value in configs.items()]
        self._resources = [(ConfigResourceType.TOPIC, topic, changes)]

    def build(self, request_struct_class: type[_AlterStruct]) -> _AlterStruct:
        """The request in a version that the broker has."""
        return request_struct_class(self._resources, False)


class _LogDirsResponse(Response):
    API_KEY = 35
    API_VERSION = 1
    _PARTITIONS = Array(("partition", Int32), ("size", Int64), ("offset_lag", Int64), ("is_future", Boolean))
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        (
            "folders",
            Array(
                ("error_code", Int16),
                ("path", _TEXT),
                ("topics", Array(("name", _TEXT), ("partitions", _PARTITIONS))),
            ),
        ),
    )


class _LogDirsStruct(RequestStruct):
    API_KEY = 35
    API_VERSION = 1
    RESPONSE_TYPE = _LogDirsResponse
    SCHEMA = Schema(("topics", Array(("name", _TEXT), ("partitions", Array(Int32)))))


class DescribeLogDirsRequest(Request[_LogDirsStruct]):
    """Asks a broker for the sizes of its replicas. Without `Describe` on the cluster, it names none."""

    API_KEY = 35

    def __init__(self, topic: str, partitions: Sequence[int]) -> None:
        self._topics = [(topic, partitions)]

    def build(self, request_struct_class: type[_LogDirsStruct]) -> _LogDirsStruct:
        """The request in a version that the broker has."""
        return request_struct_class(self._topics)


class _EpochEndResponse(Response):
    API_KEY = 23
    API_VERSION = 2
    _PARTITIONS = Array(("error_code", Int16), ("partition", Int32), ("epoch", Int32), ("end_offset", Int64))
    SCHEMA = Schema(
        ("throttle_time_ms", Int32), ("topics", Array(("name", _TEXT), ("partitions", _PARTITIONS)))
    )


class _EpochEndStruct(RequestStruct):
    API_KEY = 23
    API_VERSION = 2
    RESPONSE_TYPE = _EpochEndResponse
    _PARTITIONS = Array(("partition", Int32), ("current_epoch", Int32), ("epoch", Int32))
    SCHEMA = Schema(("topics", Array(("name", _TEXT), ("partitions", _PARTITIONS))))


class OffsetForLeaderEpochRequest(Request[_EpochEndStruct]):
    """Asks the leader of a partition where an epoch ends."""

    API_KEY = 23

    def __init__(self, topic: str, partition: int, epoch: int) -> None:
        self._topics = [(topic, [(partition, -1, epoch)])]

    def build(self, request_struct_class: type[_EpochEndStruct]) -> _EpochEndStruct:
        """The request in a version that the broker has."""
        return request_struct_class(self._topics)


def _first_version(key: int, asked: Schema, **answered: object) -> Callable[..., Request]:
    """Version 0 of a request with optional fields. It takes the values of the fields in `asked`."""

    class _Response(Response):
        API_KEY, API_VERSION = key, 0
        SCHEMA = _flexible(throttle_time_ms=Int32, **answered)

    class _Struct(RequestStruct):
        API_KEY, API_VERSION, RESPONSE_TYPE, SCHEMA = key, 0, _Response, asked

    class _Request(Request[_Struct]):
        API_KEY = key

        def __init__(self, *values: object) -> None:
            self._values = values

        def build(self, request_struct_class: type[_Struct]) -> _Struct:
            return request_struct_class(*self._values)

    return _Request


_TEXTS: Final = CompactArray(_COMPACT_TEXT)
_NUMBERS: Final = CompactArray(Int32)
_TOPICS: Final = _structs(name=_COMPACT_TEXT, partitions=_NUMBERS)


class _TopicIdsResponse(Response):
    API_KEY = 3
    API_VERSION = 10
    _PARTITIONS = _structs(
        error_code=Int16,
        partition=Int32,
        leader=Int32,
        leader_epoch=Int32,
        replicas=_NUMBERS,
        in_sync=_NUMBERS,
        offline=_NUMBERS,
    )
    SCHEMA = _flexible(
        throttle_time_ms=Int32,
        brokers=_structs(id=Int32, host=_COMPACT_TEXT, port=Int32, rack=_COMPACT_TEXT),
        cluster_id=_COMPACT_TEXT,
        controller_id=Int32,
        topics=_structs(
            error_code=Int16,
            name=_COMPACT_TEXT,
            id=_UUID,
            is_internal=Boolean,
            partitions=_PARTITIONS,
            operations=Int32,
        ),
        operations=Int32,
    )


class _TopicIdsStruct(RequestStruct):
    API_KEY = 3
    API_VERSION = 10
    RESPONSE_TYPE = _TopicIdsResponse
    SCHEMA = _flexible(
        topics=_structs(id=_UUID, name=_COMPACT_TEXT),
        allow_auto_topic_creation=Boolean,
        include_cluster_operations=Boolean,
        include_topic_operations=Boolean,
    )


class TopicIdsRequest(Request[_TopicIdsStruct]):
    """Asks for metadata in the first version that has the ids of topics (KIP-516)."""

    API_KEY = 3

    def __init__(self, topics: Sequence[str]) -> None:
        self._topics = topics

    def build(self, request_struct_class: type[_TopicIdsStruct]) -> _TopicIdsStruct:
        """The request in a version that the broker has."""
        return request_struct_class([((0, 0), name) for name in self._topics], False, False, False)


class _StableOffsetsResponse(Response):
    API_KEY = 9
    API_VERSION = 7
    _PARTITIONS = _structs(
        partition=Int32, offset=Int64, leader_epoch=Int32, note=_COMPACT_TEXT, error_code=Int16
    )
    SCHEMA = _flexible(
        throttle_time_ms=Int32, topics=_structs(name=_COMPACT_TEXT, partitions=_PARTITIONS), error_code=Int16
    )


class _StableOffsetsStruct(RequestStruct):
    API_KEY = 9
    API_VERSION = 7
    RESPONSE_TYPE = _StableOffsetsResponse
    SCHEMA = _flexible(group=_COMPACT_TEXT, topics=_TOPICS, require_stable=Boolean)


class StableOffsetsRequest(Request[_StableOffsetsStruct]):
    """Asks for a group's offsets. A broker refuses while a transaction may still change them (KIP-447)."""

    API_KEY = 9

    def __init__(self, group: str, topic: str, partitions: Sequence[int]) -> None:
        self._group = group
        self._topics = [(topic, list(partitions))]

    def build(self, request_struct_class: type[_StableOffsetsStruct]) -> _StableOffsetsStruct:
        """The request in a version that the broker has."""
        return request_struct_class(self._group, self._topics, True)


class _MarkersResponse(Response):
    API_KEY = 27
    API_VERSION = 1
    _TOPICS = _structs(name=_COMPACT_TEXT, partitions=_structs(partition=Int32, error_code=Int16))
    SCHEMA = _flexible(markers=_structs(producer_id=Int64, topics=_TOPICS))


class _MarkersStruct(RequestStruct):
    API_KEY = 27
    API_VERSION = 1
    RESPONSE_TYPE = _MarkersResponse
    SCHEMA = _flexible(
        markers=_structs(
            producer_id=Int64, epoch=Int16, is_commit=Boolean, topics=_TOPICS, coordinator_epoch=Int32
        )
    )


class WriteTxnMarkersRequest(Request[_MarkersStruct]):
    """Asks the leader of a partition to end a producer's transaction there, as a coordinator does."""

    API_KEY = 27

    def __init__(
        self, topic: str, partition: int, producer: tuple[int, int], coordinator_epoch: int, *, commit: bool
    ) -> None:
        self._marker = (*producer, commit, [(topic, [partition])], coordinator_epoch)

    def build(self, request_struct_class: type[_MarkersStruct]) -> _MarkersStruct:
        """The request in a version that the broker has."""
        return request_struct_class([self._marker])


_TRANSACTION: Final = (("producer_id", Int64), ("epoch", Int16), ("timeout_ms", Int32), ("state", Int8))
TRANSACTION_RECORDS: Final = {
    0: Schema(*_TRANSACTION, ("topics", Array(("name", _TEXT), ("partitions", Array(Int32))))),
    1: Schema(*_TRANSACTION, ("topics", _TOPICS)),
}
"""The first fields of a value in `__transaction_state`, by the version with which the value begins."""

_PRODUCERS: Final = _structs(
    id=Int64, epoch=Int32, sequence=Int32, timestamp=Int64, coordinator_epoch=Int32, open_offset=Int64
)
_PRODUCED: Final = _structs(partition=Int32, error_code=Int16, message=_COMPACT_TEXT, producers=_PRODUCERS)
_LISTED: Final = _structs(name=_COMPACT_TEXT, producer_id=Int64, state=_COMPACT_TEXT)
_DESCRIBED: Final = _structs(
    error_code=Int16,
    name=_COMPACT_TEXT,
    state=_COMPACT_TEXT,
    timeout_ms=Int32,
    began_ms=Int64,
    producer_id=Int64,
    epoch=Int16,
    topics=_TOPICS,
)
DESCRIBE_PRODUCERS: Final = _first_version(
    61, _flexible(topics=_TOPICS), topics=_structs(name=_COMPACT_TEXT, partitions=_PRODUCED)
)
DESCRIBE_TRANSACTIONS: Final = _first_version(65, _flexible(names=_TEXTS), transactions=_DESCRIBED)
LIST_TRANSACTIONS: Final = _first_version(
    66,
    _flexible(states=_TEXTS, producer_ids=CompactArray(Int64)),
    error_code=Int16,
    unknown_states=_TEXTS,
    transactions=_LISTED,
)


def format_topic_id(halves: tuple[int, int]) -> str:
    """An id as Kafka's tools print it. Empty if the broker has given the topic none."""
    return urlsafe_b64encode(struct.pack(">qq", *halves)).rstrip(b"=").decode() if any(halves) else ""
