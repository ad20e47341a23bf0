"""Each error code that Kafka's Java client handles, and whether Tidelog does the same.

The table follows the classes `FetchCollector`, `Sender` and `TransactionManager` there. A real broker gets
every request except the refused one.
"""

import asyncio
from enum import IntEnum
from uuid import uuid4

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaConnectionError
from tests.log.conformance.cluster import SECONDS, append, next_values, read_to_end, record, values

from tidelog.log.port import (
    TRANSACTION_SECONDS,
    Committed,
    Fenced,
    LogUnavailable,
    OffsetOutOfRange,
    OutcomeUnknown,
    RecordTooLarge,
    TopicPartition,
)


class Api(IntEnum):
    PRODUCE = 0
    FETCH = 1
    METADATA = 3
    FIND_COORDINATOR = 10
    INIT_PRODUCER_ID = 22
    ADD_PARTITIONS = 24
    ADD_OFFSETS = 25
    END_TXN = 26
    TXN_OFFSET_COMMIT = 28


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
    THROTTLING_QUOTA_EXCEEDED = 89
    UNKNOWN_TOPIC_ID = 100
    INCONSISTENT_TOPIC_ID = 103
    DISCONNECTED = 1_000
    """Not a code of Kafka: the connection is lost."""


_RETRY = None
_NEW_LEADER = (
    "UNKNOWN_TOPIC_OR_PARTITION NOT_LEADER_OR_FOLLOWER REPLICA_NOT_AVAILABLE KAFKA_STORAGE_ERROR"
    " FENCED_LEADER_EPOCH UNKNOWN_TOPIC_ID INCONSISTENT_TOPIC_ID"
)
_NEW_COORDINATOR = "COORDINATOR_NOT_AVAILABLE NOT_COORDINATOR"
_BUSY = "COORDINATOR_LOAD_IN_PROGRESS CONCURRENT_TRANSACTIONS REQUEST_TIMED_OUT NOT_ENOUGH_REPLICAS"
_BROKEN = (
    "UNKNOWN_SERVER_ERROR INVALID_TXN_STATE INVALID_PRODUCER_ID_MAPPING TRANSACTIONAL_ID_AUTHORIZATION_FAILED"
)
_IN_TRANSACTION = (Api.ADD_PARTITIONS, Api.ADD_OFFSETS, Api.TXN_OFFSET_COMMIT, Api.END_TXN)
_TABLE = [
    # The requests, their errors, and the result: the lookup before the retry, a plain retry, or an exception.
    ([Api.FETCH], f"{_NEW_LEADER} OFFSET_NOT_AVAILABLE", Api.METADATA),
    ([Api.FETCH], "UNKNOWN_LEADER_EPOCH UNKNOWN_SERVER_ERROR", _RETRY),
    ([Api.FETCH], "OFFSET_OUT_OF_RANGE", OffsetOutOfRange),
    ([Api.FETCH], "TOPIC_AUTHORIZATION_FAILED", LogUnavailable),
    # Java raises an exception. Callers would retry after it, and another leader may have the record.
    ([Api.FETCH], "CORRUPT_MESSAGE", Api.METADATA),
    ([Api.PRODUCE], f"{_NEW_LEADER} LEADER_NOT_AVAILABLE NETWORK_EXCEPTION LISTENER_NOT_FOUND", Api.METADATA),
    ([Api.PRODUCE], "DISCONNECTED", Api.METADATA),
    ([Api.PRODUCE], f"{_BUSY} {_NEW_COORDINATOR} NOT_ENOUGH_REPLICAS_AFTER_APPEND", _RETRY),
    ([Api.PRODUCE], "CORRUPT_MESSAGE THROTTLING_QUOTA_EXCEEDED", _RETRY),
    ([Api.PRODUCE], f"{_BROKEN} TOPIC_AUTHORIZATION_FAILED INVALID_RECORD", OutcomeUnknown),
    # Java may continue with a new epoch. Tidelog's callers open a new writer, which has one.
    ([Api.PRODUCE], "OUT_OF_ORDER_SEQUENCE_NUMBER UNKNOWN_PRODUCER_ID", OutcomeUnknown),
    # Java first splits the batch. Tidelog's topics must accept its batches.
    ([Api.PRODUCE], "MESSAGE_TOO_LARGE", RecordTooLarge),
    ([Api.FIND_COORDINATOR], f"{_BUSY} COORDINATOR_NOT_AVAILABLE DISCONNECTED", _RETRY),
    ([Api.INIT_PRODUCER_ID, *_IN_TRANSACTION], f"{_NEW_COORDINATOR} DISCONNECTED", Api.FIND_COORDINATOR),
    ([Api.INIT_PRODUCER_ID, *_IN_TRANSACTION], f"{_BUSY} UNKNOWN_TOPIC_OR_PARTITION", _RETRY),
    ([Api.TXN_OFFSET_COMMIT], "REQUEST_TIMED_OUT", Api.FIND_COORDINATOR),
    ([Api.FIND_COORDINATOR, Api.INIT_PRODUCER_ID], "TRANSACTIONAL_ID_AUTHORIZATION_FAILED", LogUnavailable),
    (_IN_TRANSACTION, _BROKEN, OutcomeUnknown),
    ([Api.ADD_PARTITIONS], "TOPIC_AUTHORIZATION_FAILED", OutcomeUnknown),
    ([Api.ADD_OFFSETS, Api.TXN_OFFSET_COMMIT], "GROUP_AUTHORIZATION_FAILED", OutcomeUnknown),
    ([Api.PRODUCE, *_IN_TRANSACTION[:-1]], "INVALID_PRODUCER_EPOCH", Fenced),
    # The commit may be the repetition of one that has succeeded.
    ([Api.END_TXN], "INVALID_PRODUCER_EPOCH", OutcomeUnknown),
]
_CASES = {
    (api, Code[name]): result for apis, names, result in _TABLE for api in apis for name in names.split()
} | {
    # The lost commit may still arrive, so the writer ends, although it has repeated the commit.
    (Api.END_TXN, Code.DISCONNECTED): OutcomeUnknown
}


def refusal(struct, code: Code):
    """The response with which a broker refuses a request."""
    schema = struct.RESPONSE_TYPE.SCHEMA
    fields = dict.fromkeys(schema.names, 0)
    if struct.API_KEY in {Api.PRODUCE, Api.FETCH, Api.ADD_PARTITIONS, Api.TXN_OFFSET_COMMIT}:
        name = "topics" if "topics" in fields else "errors"
        _, _, *more = schema.fields[schema.names.index(name)].array_of.fields[1].array_of.names
        rest = [b"" if each == "message_set" else -1 for each in more]
        fields[name] = [(topic, [(0, code, *rest)]) for topic, _ in struct.topics]
    else:
        fields["error_code"] = code
    return struct.RESPONSE_TYPE(*fields.values())


class Refuser:
    """Answers the next request of a kind itself, and notes the kinds of the requests from then on."""

    def __init__(self) -> None:
        self.api, self.code, self.times = None, None, 0
        self.sent = []
        self._send = AIOKafkaConnection.send

    def refuse(self, api: Api, code: Code, times: float = 1) -> None:
        self.api, self.code, self.times, self.sent = api, code, times, []

    async def send(self, connection, request):
        if self.sent or self.api == request.API_KEY:
            self.sent.append(request.API_KEY)
        if self.api != request.API_KEY or not self.times:
            return await self._send(connection, request)
        self.times -= 1
        if self.code is Code.DISCONNECTED:
            raise KafkaConnectionError
        return refusal(request.prepare(connection._versions), self.code)  # noqa: SLF001

    @property
    def before_retry(self) -> list[int]:
        return self.sent[1 : self.sent.index(self.api, 1)]


@pytest.fixture
def refuser(monkeypatch):
    refuser = Refuser()
    monkeypatch.setattr(AIOKafkaConnection, "send", lambda to, what: refuser.send(to, what))
    return refuser


async def fetch(log, topic, refuser, code):
    reader = await log.reader({TopicPartition(topic, 0): 0})
    try:
        assert await next_values(reader) == ["first"]  # the reader has loaded the metadata
        refuser.refuse(Api.FETCH, code)
        reader.seek(TopicPartition(topic, 0), 0)
        assert await next_values(reader) == ["first"]
    finally:
        await reader.close()


async def commit(log, topic, refuser, api, code):
    value, offsets = uuid4().hex, {TopicPartition(topic, 0): Committed(1, "")}
    if api not in _IN_TRANSACTION:
        refuser.refuse(api, code)
    writer = await log.writer(topic)
    try:
        if api in _IN_TRANSACTION:
            refuser.refuse(api, code)
        await writer.append_and_commit([record(topic, value)], topic, offsets, timeout=5)
    finally:
        await writer.close()
    return value


@pytest.mark.parametrize("api", [api for api in Api if api is not Api.METADATA], ids=lambda api: api.name)
async def test_each_error_is_handled_as_by_the_java_client(cluster, log, refuser, api):
    topic = await cluster.new_topic()
    await append(log, record(topic, "first"))
    wrong, written = {}, []
    for code, expected in [(code, result) for (each, code), result in _CASES.items() if each is api]:
        try:
            if api is Api.FETCH:
                await fetch(log, topic, refuser, code)
            else:
                written.append(await commit(log, topic, refuser, api, code))
        except (Fenced, LogUnavailable, OffsetOutOfRange, OutcomeUnknown, RecordTooLarge) as error:
            if type(error) is not expected or "within 5 s" in str(error):
                wrong[code.name] = repr(error)
        else:
            if expected is not _RETRY and expected not in refuser.before_retry:
                wrong[code.name] = f"retried after {refuser.before_retry}"
        assert refuser.times == 0
    assert wrong == {}
    await (await log.writer(topic)).close()  # ends the transaction of a failed writer
    assert [value for value in values(await read_to_end(log, topic)) if value in written] == written


async def test_a_writer_retries_ever_more_slowly(cluster, log, refuser):
    writer = await log.writer(topic := await cluster.new_topic())
    refuser.refuse(Api.PRODUCE, Code.NOT_ENOUGH_REPLICAS, times=float("inf"))
    with pytest.raises(OutcomeUnknown, match="NOT_ENOUGH_REPLICAS"):
        await writer.append([record(topic, "refused")], timeout=1)
    assert refuser.sent.count(Api.PRODUCE) < 60


async def test_a_writer_repeats_records_whose_leader_waits_for_a_failed_disk(cluster, log, monkeypatch):
    writer, send = await log.writer(topic := await cluster.new_topic()), AIOKafkaConnection.send

    async def sending(connection, request):
        if request.API_KEY != Api.PRODUCE:
            return await send(connection, request)
        monkeypatch.undo()
        await send(connection, request)
        struct = request.prepare({Api.PRODUCE: (3, 7)})
        await asyncio.sleep(struct.timeout / 1_000)
        return refusal(struct, Code.REQUEST_TIMED_OUT)

    monkeypatch.setattr(AIOKafkaConnection, "send", sending)
    await writer.append([record(topic, "once")], timeout=TRANSACTION_SECONDS)
    assert values(await read_to_end(log, topic)) == ["once"]


async def test_a_reader_names_a_refusal_that_lasts(cluster, log, refuser, monkeypatch):
    monkeypatch.setattr("tidelog.log.kafka.reader._SILENT_SECONDS", 0.2)
    refuser.refuse(Api.FETCH, Code.KAFKA_STORAGE_ERROR, times=float("inf"))
    reader = await log.reader({TopicPartition(await cluster.new_topic(), 0): 0})
    async with asyncio.timeout(SECONDS):
        while not refuser.sent:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    with pytest.raises(LogUnavailable, match="KAFKA_STORAGE_ERROR"):
        await reader.read(max_records=1, timeout=0.3)
