"""A client reads the replies of others only while it waits for its own, and never those of workers."""

import asyncio

import pytest
from tests.client.core_engine import REPLY_PARTITIONS, TOPICS, until
from tests.log.memory.log import MemoryReader

from tidelog.client.client import Client
from tidelog.client.sending import unconfirmed
from tidelog.log.port import LogUnavailable, NewRecord
from tidelog.roles.worker.worker import new_worker_id
from tidelog_events.identity import partition_of


@pytest.fixture
def read(monkeypatch):
    """The records of `replies` that were read."""
    records, take = [], MemoryReader._take  # noqa: SLF001

    async def counting(reader, max_records):
        taken = await take(reader, max_records)
        records.extend(record for record in taken if record.topic == TOPICS.replies)
        return taken

    monkeypatch.setattr(MemoryReader, "_take", counting)
    return records


async def reply_to_others(log, client, count):
    producer = await log.producer()
    record = NewRecord(TOPICS.replies, partition_of(client.client_id, REPLY_PARTITIONS), b"other", b"{}")
    for _ in range(count):
        await producer.append([record], timeout=5)
        for _ in range(20):  # a reader's turn
            await asyncio.sleep(0)


async def test_clients_and_workers_have_different_partitions(log):
    clients = []
    for _ in range(200):
        async with Client.open(log, TOPICS) as client:
            clients.append(client.client_id)
    workers = [new_worker_id() for _ in range(500)]
    assert {partition_of(name, 12) for name in clients} == {0, 4, 8}
    assert {partition_of(name, 12) for name in workers} == {1, 2, 3, 5, 6, 7, 9, 10, 11}


async def test_a_client_that_only_sends_reads_nothing(log, client, engine, read):
    await client.send("x")
    await until(lambda: engine.jobs)
    await reply_to_others(log, client, 5)
    assert read == []


async def test_an_idle_client_stops_reading_and_skips_what_it_has_missed(log, client, engine, read):
    for _ in range(2):
        before = len(read)
        await client.enqueue("x")  # the second one returns before its reply
        await until(lambda: len(read) > before)  # noqa: B023
        await reply_to_others(log, client, 50)
    assert [record.key == b"other" for record in read] == 2 * [False, True, True, True]
    assert len(engine.commands) == 2


async def test_a_call_that_waits_keeps_the_client_reading(log, client, engine, read):
    engine.lose(1)
    enqueuing = asyncio.create_task(client.enqueue("x", timeout=1))
    await until(lambda: engine.jobs)
    await reply_to_others(log, client, 10)
    assert await enqueuing in engine.jobs
    assert len(read) == 11


async def test_the_lost_reply_to_an_enqueue_that_has_returned_keeps_a_client_reading_only_for_a_while(
    log, client, engine, read, monkeypatch
):
    for name in ("_MAX_LEAD_SECONDS", "_OVERDUE_SECONDS"):
        monkeypatch.setattr(unconfirmed, name, 3_600)
    await client.enqueue("x")
    engine.lose(1)
    job_id = await client.enqueue("x")
    await until(lambda: job_id in engine.jobs)
    await reply_to_others(log, client, 10)
    assert [record.key for record in read].count(b"other") == 10

    monkeypatch.setattr(unconfirmed, "_OVERDUE_SECONDS", 0)
    await reply_to_others(log, client, 10)
    assert [record.key for record in read].count(b"other") == 11


@pytest.mark.parametrize("method", ["end_offset", "reader"])
@pytest.mark.parametrize("fault", ["fails", "hangs"])
async def test_no_reply_is_lost_if_the_log_is_away_when_reading_resumes(
    log, client, engine, monkeypatch, method, fault
):
    async def away(*_):
        monkeypatch.undo()
        if fault == "hangs":
            await (until(lambda: engine.jobs) if method == "reader" else asyncio.Event().wait())
        raise LogUnavailable("away")

    monkeypatch.setattr(log, method, away)
    assert await client.enqueue("x", timeout=1) in engine.jobs
    assert len(engine.commands) == 1
