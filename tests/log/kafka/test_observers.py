"""Observers on Kafka: crashes, rebalances and dead letters."""

import asyncio
import sys
from pathlib import Path

import pytest
from tests.log.conformance.cluster import KafkaCluster
from tests.providers.waiting import until
from tests.roles.observer.stage import HASTY, PARTITIONS, START, Seen, Stage

from tidelog.log.topics import Topics
from tidelog.observer.dead_letters import request_redrive

pytestmark = pytest.mark.main_path

ROOT = Path(__file__).parents[3]
BOUND = 60.0


@pytest.fixture
async def stage(cluster: KafkaCluster, topics: Topics) -> Stage:
    return await Stage.build(cluster, topics)


async def child(stage: Stage, address: str, journal: Path, *more: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.roles.observer.child",
        f"kafka://{address}",
        stage.topics.prefix,
        str(journal),
        *more,
        cwd=ROOT,
    )


def noted(journal: Path) -> list[str]:
    return journal.read_text(encoding="utf-8").split() if journal.exists() else []


async def test_events_are_delivered_again_after_a_crash_before_the_commit(
    stage: Stage, kafka_address: str, tmp_path: Path
) -> None:
    journal = tmp_path / "journal"
    for events in stage.partitions:
        await events.enqueued(100)
    async with asyncio.timeout(BOUND):
        first = await child(stage, kafka_address, journal, "40")
        try:
            await until(lambda: {"0-40", "1-40"} <= set(noted(journal)))
        finally:
            first.kill()
            await first.wait()
        before = len(noted(journal))
        second = await child(stage, kafka_address, journal)
        try:
            await until(lambda: len(set(noted(journal))) == PARTITIONS * 100)
            second.terminate()
            assert await second.wait() == 0
        finally:
            if second.returncode is None:
                second.kill()
    after = noted(journal)[before:]
    for partition in range(PARTITIONS):
        again = [int(key.partition("-")[2]) for key in after if key.startswith(f"{partition}-")]
        # The last delivery is repeated. All later events come once and in order.
        assert again == list(range(again[0], 100))
        assert again[0] <= 40
    assert await stage.committed() == {p: await stage.end(p) for p in range(PARTITIONS)}


async def test_a_rebalance_during_delivery_loses_no_events(stage: Stage) -> None:
    one, two = Seen(), Seen()
    for events in stage.partitions:
        await events.enqueued(300)
    async with stage.observing(one.handler(), settings=HASTY) as first:
        async with stage.observing(two.handler(), settings=HASTY, share=1):
            for events in stage.partitions:
                await events.enqueued(300)
            await until(lambda: len({*one.keys(), *two.keys()}) == PARTITIONS * 600)
            await until(lambda: len(first.assignment) == 1)
            assert two.keys()
        await until(lambda: len(first.assignment) == PARTITIONS)
        await stage.partitions[0].enqueued(1)
        await stage.partitions[1].enqueued(1)
        await until(lambda: len({*one.keys(), *two.keys()}) == PARTITIONS * 601)
    assert await stage.committed() == {p: await stage.end(p) for p in range(PARTITIONS)}


async def test_a_failing_event_becomes_a_dead_letter_and_is_redriven(stage: Stage) -> None:
    seen = Seen()
    await stage.partitions[0].enqueued(3)
    poison = seen.handler(failing=lambda context: context.sequence == 1 and not context.is_redrive)
    async with stage.observing(poison) as observer:
        await until(lambda: seen.has("0-2") and observer.counters.dead_lettered == 1)
        assert [letter.sequence for letter in await stage.open_letters()] == [1]
        assert await request_redrive(stage.log, stage.topics, "watch", actor="ann", at=START) == 1
        await until(lambda: seen.contexts[-1].is_redrive)
    assert await stage.open_letters() == []
