"""Requests of Kafka's protocol that aiokafka lacks."""

# mypy: disable-error-code="misc, no-any-unimported"
# aiokafka has no types, so these classes derive from `Any`.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from aiokafka.admin.config_resource import ConfigResourceType
from aiokafka.protocol.admin import AlterConfigsResponse_v0
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Array, Boolean, Int8, Int16, Int32, Int64, Schema, String

_TEXT: Final = String("utf-8")
_SET: Final = 0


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
