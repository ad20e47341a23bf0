"""Each error code that Kafka's Java client handles, and whether Tidelog does the same.

The table follows the classes `FetchCollector`, `Sender`, `TransactionManager`, `AbstractCoordinator` and
`ConsumerCoordinator` there. A real broker gets every request except the refused one.
"""

import asyncio
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from aiokafka.conn import AIOKafkaConnection
from tests.log.conformance.cluster import SECONDS, append, next_values, read_to_end, record, values
from tests.log.kafka.refuser import Api, Code, refusal
from tests.providers.waiting import until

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


_LOADING = "COORDINATOR_LOAD_IN_PROGRESS"
_EXPELLED = "UNKNOWN_MEMBER_ID ILLEGAL_GENERATION REBALANCE_IN_PROGRESS"
_OF_MEMBERS = (Api.JOIN_GROUP, Api.SYNC_GROUP, Api.HEARTBEAT, Api.OFFSET_COMMIT, Api.OFFSET_FETCH)
_DENIED = "denied access"
_GROUP_TABLE = [
    # Who asks, the requests, their errors, and the result: the request before the retry, a plain retry, or a
    # part of the error's message.
    ("member", [Api.FIND_COORDINATOR], f"{_LOADING} COORDINATOR_NOT_AVAILABLE DISCONNECTED", _RETRY),
    ("member", _OF_MEMBERS, f"{_NEW_COORDINATOR} DISCONNECTED", Api.FIND_COORDINATOR),
    ("member", [Api.FIND_COORDINATOR, *_OF_MEMBERS], "GROUP_AUTHORIZATION_FAILED", _DENIED),
    ("member", [Api.FIND_COORDINATOR, *_OF_MEMBERS], "UNKNOWN_SERVER_ERROR", "unknown"),
    ("member", [Api.JOIN_GROUP], f"{_LOADING} UNKNOWN_MEMBER_ID REBALANCE_IN_PROGRESS", _RETRY),
    ("member", [Api.JOIN_GROUP], "INCONSISTENT_GROUP_PROTOCOL", "INCONSISTENT_GROUP_PROTOCOL"),
    ("member", [Api.JOIN_GROUP], "INVALID_SESSION_TIMEOUT", "TIDELOG_KAFKA_SESSION_TIMEOUT"),
    ("member", [Api.SYNC_GROUP, Api.HEARTBEAT], _EXPELLED, Api.JOIN_GROUP),
    ("member", [Api.OFFSET_COMMIT], _EXPELLED, "already rebalanced"),
    ("member", [Api.OFFSET_COMMIT], "REQUEST_TIMED_OUT", Api.FIND_COORDINATOR),
    ("member", [Api.OFFSET_COMMIT, Api.OFFSET_FETCH], f"{_LOADING} UNKNOWN_TOPIC_OR_PARTITION", _RETRY),
    ("member", [Api.OFFSET_COMMIT, Api.OFFSET_FETCH], "TOPIC_AUTHORIZATION_FAILED", _DENIED),
    ("member", [Api.OFFSET_FETCH], "REQUEST_TIMED_OUT UNSTABLE_OFFSET_COMMIT", _RETRY),
    # As in Java, a member leaves only once. The group expels it at the end of its session.
    ("member", [Api.LEAVE_GROUP], f"{_LOADING} {_NEW_COORDINATOR} {_EXPELLED} DISCONNECTED", _RETRY),
    ("committed", [Api.OFFSET_FETCH], "UNSTABLE_OFFSET_COMMIT UNKNOWN_TOPIC_OR_PARTITION", _RETRY),
    ("committed", [Api.OFFSET_FETCH], "TOPIC_AUTHORIZATION_FAILED", _DENIED),
    *(
        (caller, apis, names, result)
        for caller, apis in [
            ("committed", [Api.FIND_COORDINATOR, Api.OFFSET_FETCH]),
            ("groups", [Api.LIST_GROUPS, Api.FIND_COORDINATOR, Api.DESCRIBE_GROUPS, Api.OFFSET_FETCH]),
            ("delete_group", [Api.FIND_COORDINATOR, Api.DELETE_GROUPS]),
        ]
        for names, result in [
            (f"{_LOADING} {_NEW_COORDINATOR} DISCONNECTED", _RETRY),
            ("GROUP_AUTHORIZATION_FAILED", _DENIED),
            ("UNKNOWN_SERVER_ERROR", "unknown"),
        ]
    ),
]
_GROUP_CASES = {
    (caller, api, Code[name]): result
    for caller, apis, names, result in _GROUP_TABLE
    for api in apis
    for name in names.split()
}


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


@pytest.mark.parametrize("api", sorted({api for api, _ in _CASES}), ids=lambda api: api.name)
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


async def until_member(member, condition):
    async with asyncio.timeout(SECONDS):
        while not condition():
            await member.changed(timeout=0.01)


async def take_part(log, topic, group, refuser, api, code):
    """Go through the life of a member."""
    # A member also asks for its offsets when it gets partitions. That request is only noted.
    refuser.refuse(api, code, times=0 if api is Api.OFFSET_FETCH else 1)
    member = await log.join(group, topic)
    try:
        await until_member(member, lambda: member.assignment)
        if api is Api.HEARTBEAT:
            await until_member(member, lambda: refuser.sent.count(api) > 1)
        await member.commit({0: 7}, timeout=SECONDS)
        if api is Api.OFFSET_FETCH:
            await until(lambda: refuser.sent)
            refuser.refuse(api, code)
        assert await member.committed(0) == 7
    finally:
        await member.close()


async def administer(log, topic, group, refuser, api, code, *, caller):
    tp, writer = TopicPartition(topic, 0), await log.writer(topic)
    await writer.append_and_commit([record(topic, "any")], group, {tp: Committed(7, "")}, timeout=SECONDS)
    await writer.close()
    assert await log.committed(group, topic)  # waits for the end of the transaction
    refuser.refuse(api, code)
    if caller == "committed":
        assert await log.committed(group, topic) == {tp: Committed(7, "")}
    elif caller == "groups":
        assert [each.committed for each in await log.groups(group)] == [{tp: 7}]
    else:
        await log.delete_group(group)
        assert await log.committed(group, topic) == {}


@pytest.mark.parametrize(
    ("caller", "api"), sorted({case[:2] for case in _GROUP_CASES}), ids=lambda one: getattr(one, "name", one)
)
async def test_each_error_of_a_group_is_handled_as_by_the_java_client(cluster, log, refuser, caller, api):
    topic, wrong = await cluster.new_topic(), {}
    play = take_part if caller == "member" else partial(administer, caller=caller)
    for code, expected in [
        (case[2], each) for case, each in _GROUP_CASES.items() if case[:2] == (caller, api)
    ]:
        try:
            await play(log, topic, f"{topic}-{code.value}.", refuser, api, code)
        except LogUnavailable as error:
            if not isinstance(expected, str) or expected.lower() not in str(error).lower():
                wrong[code.name] = repr(error)
        else:
            if expected is not _RETRY and (isinstance(expected, str) or expected not in refuser.before_retry):
                wrong[code.name] = f"continued with {refuser.sent}"
        assert refuser.times == 0
    assert wrong == {}


@pytest.mark.parametrize("api", [Api.JOIN_GROUP, Api.HEARTBEAT, Api.OFFSET_FETCH], ids=lambda api: api.name)
async def test_a_member_recovers_when_it_gets_its_access_back(cluster, log, refuser, api):
    """An engine keeps one member for as long as it runs."""
    refuser.refuse(api, Code.GROUP_AUTHORIZATION_FAILED)
    member = await log.join(topic := await cluster.new_topic(), topic)
    with pytest.raises(LogUnavailable, match=_DENIED):
        await until_member(member, lambda: False)
    await until(lambda: refuser.sent.count(api) > 1)
    async with asyncio.timeout(SECONDS):
        while not member.assignment:
            with suppress(LogUnavailable):  # aiokafka may report one refusal twice
                await member.changed(timeout=0.01)


async def test_a_member_names_a_refusal_of_its_offsets_that_lasts(cluster, log, refuser, monkeypatch):
    member = await log.join(topic := await cluster.new_topic(), topic)
    await until_member(member, lambda: member.assignment)
    monkeypatch.setattr("tidelog.log.kafka.connection.REQUEST_SECONDS", 1)
    refuser.refuse(Api.OFFSET_FETCH, Code.COORDINATOR_LOAD_IN_PROGRESS, times=float("inf"))
    with pytest.raises(LogUnavailable, match="LOAD_IN_PROGRESS"):
        await member.committed(0)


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
