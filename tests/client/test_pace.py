"""A large `enqueue_many` stays only a little ahead of the engines, and needs none of them."""

import asyncio
from collections.abc import Sequence

import pytest
from tests.client.core_engine import PARTITIONS, TOPICS, CoreEngine, ProbedLog, running_engine, until

from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import BatchIncomplete, ClientClosed
from tidelog.client.sending.pace import CHUNKS_AHEAD, Pace
from tidelog.log.port import NewRecord
from tidelog_events.identity import CommandId, QueueName, partition_of

AHEAD = 1_000
SILENT = partition_of(QueueName("silent"), PARTITIONS)
SERVED = next(name for name in "abcde" if partition_of(QueueName(name), PARTITIONS) != SILENT)


@pytest.fixture(autouse=True)
def short_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call stays 1,000 commands ahead, so a few thousand jobs are a large call."""
    monkeypatch.setattr("tidelog.client.sending.exchange._CHUNK_RECORDS", 25)
    for module in ("exchange", "dispatcher"):
        monkeypatch.setattr(f"tidelog.client.sending.{module}.UNPACED_COMMANDS", AHEAD)


def rows(count: int, queue: str = SERVED) -> list[NewJob]:
    return [NewJob("row", queue=queue, key=str(number)) for number in range(count)]


async def test_an_urgent_job_waits_only_for_a_part_of_an_import(client: Client, log: ProbedLog) -> None:
    importing = asyncio.create_task(client.enqueue_many(rows(3_000)))
    await until(lambda: sum(log.appends) >= AHEAD)
    for _ in range(100):  # each takes as long as a chunk would
        await client.send("ping", queue="silent")
    urgent = await client.send("urgent", queue=SERVED)
    async with running_engine(log.store) as engine:
        await importing
    assert [job_id for job_id in engine.jobs if job_id.startswith(SERVED)].index(urgent) == AHEAD


async def test_without_an_engine_all_jobs_reach_the_log_despite_a_short_timeout(
    client: Client, log: ProbedLog
) -> None:
    async def take_a_while(_: Sequence[NewRecord]) -> None:
        await asyncio.sleep(0.01)

    log.before_append = take_a_while
    with pytest.raises(BatchIncomplete):
        await client.enqueue_many(rows(3_000), timeout=0.3)
    async with running_engine(log.store) as engine:
        await until(lambda: len(engine.jobs) == 3_000)


async def test_a_partition_without_an_engine_stops_no_other(client: Client, engine: CoreEngine) -> None:
    engine.loses = lambda reply: reply.partition == SILENT
    served = rows(3_000)
    with pytest.raises(BatchIncomplete) as raised:
        await client.enqueue_many(rows(3_000, "silent") + served, timeout=1)
    assert list(raised.value.results[3_000:]) == [job.job_id for job in served]
    assert len(engine.jobs) == 6_000


def test_each_partition_holds_a_call_back_only_while_it_replies() -> None:
    def chunk(number: int) -> dict[CommandId, NewRecord]:
        return {CommandId(f"{each}/{number}"): NewRecord("commands", each, b"", b"") for each in (0, 1)}

    pace = Pace(timeout=30, now=0)
    for number in range(CHUNKS_AHEAD + 1):
        pace.note_chunk(chunk(number))
    following = chunk(CHUNKS_AHEAD + 1)
    assert pace.seconds_to_hold(following, now=1) == 4
    pace.note_reply(CommandId("0/0"), now=4)
    assert pace.seconds_to_hold(following, now=6) == 3, "partition 1 is silent, but 0 is only slow"
    pace.note_reply(CommandId("0/5"), now=7)
    assert pace.seconds_to_hold(following, now=7) == 0, "the replies before it were lost"
    pace.note_reply(CommandId("1/0"), now=8)
    assert pace.seconds_to_hold(following, now=8) == 5, "partition 1 has an engine again"


async def test_the_partitions_of_a_sorted_list_take_turns_and_keep_their_order(
    client: Client, log: ProbedLog, engine: CoreEngine
) -> None:
    partitions: list[int] = []

    async def note(records: Sequence[NewRecord]) -> None:
        partitions.append(len({record.partition for record in records}))

    log.before_append = note
    jobs = rows(1_000) + rows(500, "silent")
    ids = await client.enqueue_many(jobs)
    assert ids == [job.job_id for job in jobs]
    assert partitions == [2] * 40 + [1] * 20
    assert sorted(engine.jobs, key=lambda job_id: job_id.startswith("silent")) == ids


async def test_a_call_that_waits_for_the_engines_ends_with_its_client(log: ProbedLog) -> None:
    async with Client.open(log, TOPICS) as client:
        importing = asyncio.create_task(client.enqueue_many(rows(3_000), timeout=3_600))
        await until(lambda: sum(log.appends) >= AHEAD)
    with pytest.raises(ClientClosed):
        await asyncio.wait_for(importing, 2)
