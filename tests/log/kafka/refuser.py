"""Refuses requests in the place of a real broker, which gets all others."""

from enum import IntEnum

from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaConnectionError


class Api(IntEnum):
    PRODUCE = 0
    FETCH = 1
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    JOIN_GROUP = 11
    HEARTBEAT = 12
    LEAVE_GROUP = 13
    SYNC_GROUP = 14
    DESCRIBE_GROUPS = 15
    LIST_GROUPS = 16
    INIT_PRODUCER_ID = 22
    ADD_PARTITIONS = 24
    ADD_OFFSETS = 25
    END_TXN = 26
    TXN_OFFSET_COMMIT = 28
    DELETE_GROUPS = 42


class Code(IntEnum):
    UNKNOWN_SERVER_ERROR = -1
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    REPLICA_NOT_AVAILABLE = 9
    MESSAGE_TOO_LARGE = 10
    NETWORK_EXCEPTION = 13
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    NOT_ENOUGH_REPLICAS = 19
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    KAFKA_STORAGE_ERROR = 56
    UNKNOWN_PRODUCER_ID = 59
    LISTENER_NOT_FOUND = 72
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    OFFSET_NOT_AVAILABLE = 78
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    THROTTLING_QUOTA_EXCEEDED = 89
    UNKNOWN_TOPIC_ID = 100
    INCONSISTENT_TOPIC_ID = 103
    DISCONNECTED = 1_000
    """Not a code of Kafka: the connection is lost."""


_BY_PARTITION = {Api.PRODUCE, Api.FETCH, Api.ADD_PARTITIONS, Api.TXN_OFFSET_COMMIT, Api.OFFSET_COMMIT}
_OF_PARTITIONS = {
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.TOPIC_AUTHORIZATION_FAILED,
    Code.UNSTABLE_OFFSET_COMMIT,
}
"""For any other error of OffsetFetch, a broker lists no partition."""


def refusal(struct, code: Code):
    """The response with which a broker refuses a request."""
    schema = struct.RESPONSE_TYPE.SCHEMA
    fields = dict.fromkeys(schema.names, 0)
    if struct.API_KEY == Api.OFFSET_FETCH:
        fields["topics"] = []
        if code in _OF_PARTITIONS and struct.topics:
            for topic, (number, *_) in struct.topics:
                part = (number, -1, -1, "", code) if schema.has_tagged_fields else (number, -1, "", code)
                fields["topics"].append((topic, [part]))
        else:
            fields["error_code"] = code
    elif struct.API_KEY == Api.DESCRIBE_GROUPS:
        fields["groups"] = [(code, name, "", "", "", []) for name in struct.groups]
    elif struct.API_KEY == Api.DELETE_GROUPS:
        fields["results"] = [(name, code) for name in struct.groups_names]
    elif struct.API_KEY in _BY_PARTITION:
        name = "topics" if "topics" in fields else "errors"
        _, _, *more = schema.fields[schema.names.index(name)].array_of.fields[1].array_of.names
        rest = [b"" if each == "message_set" else -1 for each in more]
        fields[name] = [(topic, [(0, code, *rest)]) for topic, _ in struct.topics]
    else:
        fields["error_code"] = code
    return struct.RESPONSE_TYPE(*fields.values())


class Refuser:
    """Answers the next request of a kind itself, and notes the kinds of the requests from then on."""

    def __init__(self, monkeypatch) -> None:
        self.api, self.code, self.times = None, None, 0
        self.sent, self._group = [], ""
        self._send = AIOKafkaConnection.send
        monkeypatch.setattr(AIOKafkaConnection, "send", lambda to, what, **how: self.send(to, what, **how))

    def refuse(self, api: Api, code: Code, times: float = 1, *, group: str = "") -> None:
        """With `group`, only the requests for groups that have it in their name are refused."""
        self.api, self.code, self.times, self.sent, self._group = api, code, times, [], group

    async def send(self, connection, request, **how):
        if self.sent or self.api == request.API_KEY:
            self.sent.append(request.API_KEY)
        if self.api != request.API_KEY or self.times <= 0 or self._group not in repr(vars(request)):
            return await self._send(connection, request, **how)
        self.times -= 1
        if self.code is Code.DISCONNECTED:
            raise KafkaConnectionError
        return refusal(request.prepare(connection._versions), self.code)  # noqa: SLF001

    @property
    def before_retry(self) -> list[int]:
        return self.sent[1 : self.sent.index(self.api, 1)]
