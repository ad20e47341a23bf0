"""Reading replies."""

import logging

import pytest
from tests.client.core_engine import REPLY_PARTITIONS, TOPICS, ProbedLog
from tests.log.memory import MemoryLog, MemoryStore

from tidelog.client.sending.inbox import Inbox, InboxNotStarted
from tidelog.log.port import LogUnavailable, NewRecord, OffsetOutOfRange, UnknownTopic
from tidelog_events.codec import encode_reply
from tidelog_events.identity import ClientId, CommandId, Partition, Sequence, partition_of
from tidelog_events.replies import AnyReply, EnqueueReply, Hello, InvalidReply, Reply, Result

ME = ClientId("client-a")


def reply(command_id: str) -> Reply:
    return Reply(
        command_id=CommandId(command_id),
        type="cancel",
        result=Result.CANCELLED_IMMEDIATELY,
        partition=Partition(0),
        sequence=Sequence(4),
    )


async def write(log: MemoryLog, value: AnyReply | bytes | None, key: bytes | None = ME.encode()) -> None:
    """Write a record to the partition of the client's replies."""
    producer = await log.producer()
    encoded = encode_reply(value) if isinstance(value, AnyReply) else value
    await producer.append(
        [NewRecord(TOPICS.replies, partition_of(ME, REPLY_PARTITIONS), key, encoded)], timeout=5
    )


async def started(log: MemoryLog) -> Inbox:
    inbox = Inbox(log, TOPICS, ME)
    await inbox.start()
    return inbox


async def read_all(inbox: Inbox, count: int) -> list[AnyReply]:
    answers: list[AnyReply] = []
    for _ in range(20):
        answers += await inbox.read(timeout=1)
        if len(answers) >= count:
            return answers
    raise TimeoutError(f"only {answers} came")


async def test_reads_own_replies_and_hello_from_its_start(log: ProbedLog) -> None:
    await write(log, reply("old"))
    inbox = await started(log)
    await write(log, reply("another client's"), key=b"client-b")
    await write(log, Hello(partition=Partition(7)), key=None)
    await write(log, reply("new"))

    assert await read_all(inbox, 2) == [Hello(partition=Partition(7)), reply("new")]
    assert await inbox.read(timeout=0) == []


async def test_other_records_are_skipped(log: ProbedLog, caplog: pytest.LogCaptureFixture) -> None:
    inbox = await started(log)
    array = b'[{"type": "hello"}, %b]' % encode_reply(reply("in an array"))
    malformed = [b"\xff", b"[]", b'{"type": "hello"}', None, array]
    for value in (*malformed, b'{"type": "of a later release", "result": "New"}'):
        await write(log, value)
    await write(log, reply("after"))

    with caplog.at_level(logging.WARNING, logger="tidelog"):
        assert await read_all(inbox, 2) == [reply("in an array"), reply("after")]
    assert [record.getMessage().partition(" of ")[0] for record in caplog.records] == [
        f"Skipped record {offset}" for offset in range(len(malformed))
    ]


async def test_each_reply_of_an_array_has_its_own_class(log):
    inbox = await started(log)
    head = {"command_id": "1", "type": "enqueue", "partition": 0, "sequence": 0}
    accepted = EnqueueReply(**head, result=Result.OK, job_id="q/a")
    invalid = InvalidReply(**head, result=Result.INVALID, field="queue", message="queue must be a string")
    closed = Reply(**head | {"type": "close_batch"}, result=Result.CLOSED)
    arrays = [[accepted, other] for other in (accepted, invalid, closed)]
    for array in arrays:
        await write(log, b"[%b]" % b",".join(map(encode_reply, array)))

    assert await read_all(inbox, 6) == [each for array in arrays for each in array]


async def test_read_needs_an_open_inbox(log: ProbedLog) -> None:
    inbox = Inbox(log, TOPICS, ME)
    with pytest.raises(InboxNotStarted, match="start"):
        await inbox.read(timeout=0)
    await inbox.start()
    await inbox.close()
    await inbox.close()
    with pytest.raises(InboxNotStarted):
        await inbox.read(timeout=0)
    async with MemoryLog() as empty:
        with pytest.raises(UnknownTopic, match=r"tidelog\.replies"):
            await Inbox(empty, TOPICS, ME).start()


async def test_outage_loses_no_reply_and_is_logged_once(
    log: ProbedLog, caplog: pytest.LogCaptureFixture
) -> None:
    inbox = await started(log)
    await write(log, reply("during the outage"))
    log.read_failures += [LogUnavailable("The broker is away.")] * 3

    with caplog.at_level(logging.INFO, logger="tidelog"):
        assert await read_all(inbox, 1) == [reply("during the outage")]
    failed, recovered = [record.message for record in caplog.records]
    assert "cannot read the log, retrying: The broker is away." in failed
    assert "the log is available again" in recovered


async def test_no_reply_is_skipped_if_a_broker_denies_an_offset_that_the_log_has(log: ProbedLog) -> None:
    inbox = await started(log)
    await write(log, reply("kept"))
    log.read_failures.append(OffsetOutOfRange("a former leader has answered"))
    assert await inbox.read(timeout=0) == []
    assert await inbox.read(timeout=0) == [reply("kept")]


async def test_expired_replies_are_skipped_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    now = 1_000_000.0
    store = MemoryStore(clock=lambda: now)
    async with MemoryLog(store) as log:
        await log.create_topics(TOPICS.specs(partitions=1, reply_partitions=REPLY_PARTITIONS))
        inbox = await started(log)
        await write(log, reply("lost"))
        now += 3 * 3_600
        await write(log, reply("kept"))
        store.clean()

        with caplog.at_level(logging.WARNING, logger="tidelog"):
            assert await read_all(inbox, 1) == [reply("kept")]
        assert "replies expired before they were read" in caplog.text
