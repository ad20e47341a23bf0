"""Transactions over several topics and partitions, and the fence of a transactional id."""

import asyncio

import pytest
from tests.log.conformance.cluster import SECONDS, Cluster, own_id, read_count, read_to_end, record, values

from tidelog.log.port import (
    MAX_RECORD_BYTES,
    Cleanup,
    Fenced,
    InvalidRecord,
    Isolation,
    Log,
    NewRecord,
    OutcomeUnknown,
    RecordTooLarge,
    TopicPartition,
    UnknownTopic,
)

TopicPair = tuple[str, str]


@pytest.fixture
async def topics(cluster: Cluster) -> TopicPair:
    """A topic with two partitions, and a compacted one."""
    return await cluster.new_topic(2), await cluster.new_topic(1, Cleanup.COMPACT)


def batch(topics: TopicPair, name: str) -> list[NewRecord]:
    """Four records over two topics and three partitions."""
    events, state = topics
    return [
        record(events, name),
        record(events, name, partition=1),
        record(events, name, partition=1),
        record(state, name, key=name),
    ]


async def contents(log: Log, topics: TopicPair) -> list[list[str]]:
    events, state = topics
    return [values(await read_to_end(log, *where)) for where in ((events, 0), (events, 1), (state, 0))]


async def test_a_reader_never_gets_a_part_of_a_transaction(
    cluster: Cluster, log: Log, topics: TopicPair
) -> None:
    events, _ = topics
    first, second = TopicPartition(events, 0), TopicPartition(events, 1)
    writer = await log.writer(own_id("writer"))

    async def write() -> None:
        for number in range(60):
            await writer.append(batch(topics, str(number)), timeout=SECONDS)

    writing = asyncio.create_task(write())
    other = await cluster.connect()
    reader = await other.reader({first: 0})
    for number in range(60):
        (found,) = await read_count(reader, 1)
        assert values([found]) == [str(number)]
        # A transaction that can be read in one partition can be read in the others.
        assert values(await read_to_end(other, events, 1))[number * 2 : number * 2 + 2] == [str(number)] * 2
    await writing
    await read_to_end(other, events, 1)
    assert await other.end_offset(second) == await other.end_offset(second, Isolation.UNCOMMITTED)


async def test_a_new_writer_fences_all_earlier_ones(cluster: Cluster, log: Log, topics: TopicPair) -> None:
    first = await log.writer(own_id("writer"))
    await first.append(batch(topics, "first"), timeout=SECONDS)
    second = await (await cluster.connect()).writer(own_id("writer"), transaction_seconds=SECONDS + 0.5)
    with pytest.raises(Fenced, match="writer"):
        await first.append(batch(topics, "fenced"), timeout=SECONDS)
    await second.append(batch(topics, "second"), timeout=SECONDS)
    third = await log.writer(own_id("writer"))
    for writer in (first, second):
        with pytest.raises(Fenced):
            await writer.append(batch(topics, "fenced"), timeout=SECONDS)
    await third.append(batch(topics, "third"), timeout=SECONDS)
    await third.close()
    with pytest.raises(Fenced):
        await second.append(batch(topics, "fenced"), timeout=SECONDS)
    names = ["first", "second", "third"]
    assert await contents(log, topics) == [names, [name for name in names for _ in range(2)], names]


async def test_a_fenced_append_does_not_affect_other_writers(
    cluster: Cluster, log: Log, topics: TopicPair
) -> None:
    old = await log.writer(own_id("fenced"))
    await (await cluster.connect()).writer(own_id("fenced"))
    alive = [await log.writer(own_id(f"alive-{number}")) for number in range(4)]
    appends = [
        writer.append(batch(topics, f"a{number}"), timeout=SECONDS) for number, writer in enumerate(alive)
    ]
    outcomes = await asyncio.gather(
        *appends[:2],
        old.append(batch(topics, "zombie"), timeout=SECONDS),
        *appends[2:],
        return_exceptions=True,
    )
    assert [type(outcome) for outcome in outcomes] == [type(None), type(None), Fenced, type(None), type(None)]
    assert sorted((await contents(log, topics))[0]) == ["a0", "a1", "a2", "a3"]


async def test_an_invalid_record_aborts_the_transaction(log: Log, topics: TopicPair) -> None:
    events, state = topics
    writer = await log.writer(own_id("writer"))
    invalid = {
        NewRecord(events, 1, b"key", b"x" * MAX_RECORD_BYTES): RecordTooLarge,
        record("no-such-topic", "x"): UnknownTopic,
        record(events, "x", partition=9): UnknownTopic,
        record(state, "x", key=None): InvalidRecord,
    }
    for item, error in invalid.items():
        with pytest.raises(error, match=item.topic):
            await writer.append([*batch(topics, "aborted"), item], timeout=SECONDS)
    await writer.append(batch(topics, "after"), timeout=SECONDS)
    assert await contents(log, topics) == [["after"], ["after", "after"], ["after"]]


async def test_a_cancelled_transaction_is_written_completely_or_not_at_all(
    cluster: Cluster, log: Log, topics: TopicPair
) -> None:
    """Each append is cancelled later than the one before, until one is faster than its cancellation."""
    sent: list[str] = []
    turns, is_confirmed = 0, False
    while not is_confirmed:
        writer = await log.writer(own_id("writer"))
        sent += [f"confirmed {turns}", f"cancelled after {turns} turns of the event loop"]
        # This one connects, so that the next one is cancelled while it writes.
        await writer.append(batch(topics, sent[-2]), timeout=SECONDS)
        appending = asyncio.Task(writer.append(batch(topics, sent[-1]), timeout=SECONDS))  # never eager
        for _ in range(turns):
            await asyncio.sleep(0)
        appending.cancel()
        await asyncio.wait([appending])
        is_confirmed = not appending.cancelled()
        await writer.close()
        turns += 1 + turns // 3
    appending.result()
    # The next writer fences the last one, so nothing can be written any more.
    await (await cluster.connect()).writer(own_id("writer"))

    one, twice, state = await contents(log, topics)
    assert one == state
    assert twice == [name for name in one for _ in range(2)]
    assert one == [name for name in sent if name in one]
    assert {*sent[::2], sent[-1]} <= {*one}, "the confirmed ones"
    assert sent[1] not in one, "cancelled before it began"


async def test_writers_with_different_ids_can_alternate(
    cluster: Cluster, log: Log, topics: TopicPair
) -> None:
    async def write(name: str) -> None:
        writer = await (await cluster.connect()).writer(name)
        for number in range(25):
            await writer.append(batch(topics, f"{name}-{number}"), timeout=SECONDS)

    await asyncio.gather(*(write(name) for name in ("x", "y", "z")))
    one, twice, state = await contents(log, topics)
    assert twice[::2] == twice[1::2]
    for partition in (one, twice[::2], state):  # each has its own order of the writers
        for name in ("x", "y", "z"):
            assert [value for value in partition if value.startswith(name)] == [
                f"{name}-{number}" for number in range(25)
            ]


async def test_a_new_writer_reads_all_confirmed_transactions_of_the_old_one(
    cluster: Cluster, log: Log, topics: TopicPair
) -> None:
    """One writer appends without a pause. Another one takes over at a random moment."""
    first = await log.writer(own_id("engine-0"))
    acknowledged: list[str] = []
    enough = asyncio.Event()

    async def write_until_fenced() -> None:
        for number in range(100_000):
            await first.append(batch(topics, str(number)), timeout=SECONDS)
            acknowledged.append(str(number))
            if number == 20:
                enough.set()
            await asyncio.sleep(0)

    writing = asyncio.create_task(write_until_fenced())
    await asyncio.wait_for(enough.wait(), SECONDS)
    successor = await cluster.connect()
    second = await successor.writer(own_id("engine-0"))

    one, twice, state = await contents(successor, topics)
    # The outcome of the append in flight may be unknown.
    with pytest.raises((Fenced, OutcomeUnknown)):
        await asyncio.wait_for(writing, SECONDS)
    assert one == acknowledged or one[:-1] == acknowledged  # one more may be unconfirmed
    assert state == one
    assert twice == [name for name in one for _ in range(2)]

    await second.append(batch(topics, "second"), timeout=SECONDS)
    assert (await contents(successor, topics))[0] == [*one, "second"]
