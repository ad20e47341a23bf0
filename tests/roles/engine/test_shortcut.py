"""A sender in the engine's process, while that engine is busy, slow, fenced or gone."""

from __future__ import annotations

import asyncio

import orjson
import pytest
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.one_process import until
from tests.roles.engine.house import CLIENT_ID, House

from tidelog.client.sending.inbox import Inbox
from tidelog.core.changelog import positions_in
from tidelog.log.port import LogUnavailable, NewRecord, OutcomeUnknown, RecordTooLarge, TopicPartition
from tidelog.log.postgres.append import PostgresProducer, PostgresWriter
from tidelog.log.postgres.reader import PostgresReader
from tidelog.log.shortcut.local import LocalShortcut

pytestmark = pytest.mark.parametrize("cluster", ["postgres"], indirect=True)

PATIENCE = "tidelog.log.shortcut.offers._PATIENCE_SECONDS"


class LocalSender:
    def __init__(self, house, producer, inbox):
        self.house, self.producer, self.inbox = house, producer, inbox

    async def send(self, *commands):
        await self.producer.append([*map(self.house.record_of, commands)], timeout=SECONDS, is_durable=False)

    async def enqueue(self, name):
        await self.send(enqueue(name))

    async def replies_until(self, last):
        """The ids of the next replies. A `hello` has none."""
        found = []
        async with asyncio.timeout(SECONDS):
            while last not in found:
                found += [
                    getattr(each, "command_id", None) for each in await self.inbox.read(timeout=SECONDS)
                ]
        return found

    async def logged(self):
        records = await read_to_end(self.house.log, self.house.topics.commands)
        return [orjson.loads(record.value)["command_id"] for record in records]


def enqueue(name, **fields):
    return {"type": "enqueue", "command_id": name, "queue": "q", "wire_name": "job", "payload": {}, **fields}


async def sender_of(house):
    shortcut = house.log.shortcut = LocalShortcut()
    await (inbox := Inbox(house.log, house.topics, CLIENT_ID)).start()
    await inbox.read(timeout=0)
    return LocalSender(house, shortcut.producer(await house.log.producer()), inbox)


@pytest.fixture(autouse=True)
def without_timeouts(monkeypatch):
    """Neither a poll nor a sender's impatience may hide a lost wake-up."""
    monkeypatch.setattr(PATIENCE, 10 * SECONDS)
    monkeypatch.setattr("tidelog.log.postgres.session._POLL_SECONDS", 10 * SECONDS)


@pytest.fixture
async def sender(house):
    sender = await sender_of(house)
    async with house.running(house.log):
        await sender.enqueue("first")
        assert await sender.replies_until("first") == [None, "first"]
        yield sender


def replace_next_commit(monkeypatch, function):
    """`function` gets a function that does the commit."""
    real = PostgresWriter.append

    async def append(*arguments, **options):
        monkeypatch.setattr(PostgresWriter, "append", real)
        await function(lambda: real(*arguments, **options))

    monkeypatch.setattr(PostgresWriter, "append", append)


async def lose_confirmation(commit):
    await commit()
    raise OutcomeUnknown("The connection was lost.")


async def fence(house):
    await house.log.writer(house.topics.transactional_id(0))


async def test_a_reply_needs_no_read_and_is_not_returned_again_from_the_log(house, sender, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(PostgresReader, "_take", lambda *_: asyncio.sleep(0, []))
        await sender.enqueue("a")
        assert await sender.replies_until("a") == ["a"]
    assert await sender.logged() == []
    assert len(set(await house.steps())) == 2, "the engine generates different ids at the same time"
    await fence(house)
    await sender.enqueue("b")
    assert await sender.replies_until("b") == [None, "b"]
    assert await house.reply_counts() == {"first": 1, "a": 1, "b": 1}


async def test_replies_keep_their_order_if_they_are_too_many_or_too_large_for_memory(sender):
    names = [f"job-{number}" for number in range(200)]
    await sender.send(*map(enqueue, names))
    assert await sender.replies_until(names[-1]) == names
    for name in ("a", "b"):
        await sender.send(enqueue(name, queue="large", payload={"text": "x" * 40_000}))
    claim = {"type": "claim", "command_id": "c", "queue": "large", "worker_id": "w", "max_jobs": 2}
    await sender.send(claim, enqueue("d"))
    assert await sender.replies_until("d") == ["a", "b", "c", "d"]
    assert await sender.logged() == []


async def test_a_long_poll_does_not_stay_at_a_fenced_engine(house, sender):
    await fence(house)
    await sender.send(
        {"type": "claim", "command_id": "c", "queue": "e", "worker_id": "w", "wait_seconds": 15}
    )
    assert await sender.logged() == ["c"]


async def test_an_unconfirmed_commit_creates_one_job(house, sender, monkeypatch):
    replace_next_commit(monkeypatch, lose_confirmation)
    await sender.send(enqueue("a", job_id="q/a"))
    assert await sender.logged() == ["a"]
    await sender.enqueue("b")
    assert await sender.replies_until("b") == ["a", None, "a", "b"]
    assert (await house.steps()).count("enqueued q/a") == 1


async def test_a_sender_is_not_told_that_nothing_was_sent_if_the_engine_had_it(sender, monkeypatch):
    async def refuse(*_, **__):
        raise LogUnavailable("Postgres is down.")

    replace_next_commit(monkeypatch, lose_confirmation)
    monkeypatch.setattr(PostgresProducer, "append", refuse)
    with pytest.raises(OutcomeUnknown):
        await sender.enqueue("a")


async def test_commands_go_to_the_log_while_the_engine_is_busy(house, sender, monkeypatch):
    is_free = asyncio.Event()

    async def followed_end(tp):
        await is_free.wait()
        return await house.log.end_offset(tp)

    monkeypatch.setattr(house.log, "followed_end", followed_end)
    monkeypatch.setattr(PATIENCE, 0.05)
    await sender.enqueue("a")
    assert await sender.logged() == ["a"]
    is_free.set()
    await sender.enqueue("b")
    assert await sender.replies_until("b") == ["a", "b"]


@pytest.fixture
async def slow_commit(sender, monkeypatch):
    """The engine has decided the enqueue `a`, and commits it once this event is set."""
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def delay(commit):
        has_begun.set()
        await may_end.wait()
        await commit()

    async def lose_patience(*_):
        return not await has_begun.wait()

    replace_next_commit(monkeypatch, delay)
    with monkeypatch.context() as patch:
        patch.setattr("tidelog.log.shortcut.offers.wait_for_signal", lose_patience)
        await sender.enqueue("a")
    assert await sender.inbox.read(timeout=0) == []
    return may_end


@pytest.mark.parametrize("fails", [False, True])
async def test_a_command_with_a_slow_commit_keeps_its_place_and_counts_once(
    house, sender, slow_commit, fails
):
    await sender.enqueue("b")
    if fails:
        await fence(house)
    slow_commit.set()
    assert await sender.replies_until("b") == [None] * fails + ["a", "b"]
    assert await house.reply_counts() == {"first": 1, "a": 1, "b": 1}


async def test_the_next_owner_does_not_repeat_a_command_whose_commit_was_slow(house, sender, slow_commit):
    async def has_passed_it():
        return positions_in(await house.state()).commands == 1

    slow_commit.set()
    await until(has_passed_it)
    await fence(house)
    await sender.enqueue("b")
    assert await sender.replies_until("b") == ["a", None, "b"]


async def test_the_log_gets_what_is_large_spans_partitions_or_has_no_engine(cluster):
    sender = await sender_of(house := await House.build(cluster, partitions=2))

    async def append(command, *partitions):
        records = [house.record_of(command, partition=each) for each in partitions]
        await sender.producer.append(records, timeout=SECONDS, is_durable=False)

    async with house.running(house.log):
        await append(enqueue("large", payload="x" * 70_000), 0)
        await append(enqueue("both"), 0, 1)
        with pytest.raises(RecordTooLarge):
            await append(enqueue("huge", payload="x" * 1_000_000), 0)
    await append(enqueue("gone"), 0)
    assert await sender.logged() == ["large", "both", "gone"]


async def test_readers_are_woken_after_each_quiet_append(house):
    tp = TopicPartition(house.topics.transitions, 0)
    writer, reader = await house.log.writer("quiet"), await house.log.reader({tp: 0})
    for value in (b"1", b"2", b"3", b"4"):  # a new reader looks a few times by itself
        await writer.append_quietly([NewRecord(*tp, None, value)], timeout=SECONDS)
        assert [each.value for each in await reader.read(max_records=9, timeout=SECONDS)] == [value]
