"""Sinks on Kafka. Most cases are what users of other producers have reported."""

import asyncio
import threading
from dataclasses import replace

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaConnectionError
from aiokafka.partitioner import DefaultPartitioner
from confluent_kafka.admin import NewPartitions
from tests.cli.running import SECONDS
from tests.log.kafka.refuser import Api, Code, Refuser
from tests.metrics.test_engine import value
from tests.providers.waiting import until
from tests.topics.shop import Shop
from tests.topics.test_source import TRACE

from tidelog import Sink, Source
from tidelog.admin.doctor.examine import Target, examine
from tidelog.log.address import open_log
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND


def echo(shop: Shop, name: str | None = None, **options: object):
    @shop.job(name, **{"sink": shop.shipments, **options})
    async def ship(order: int | None) -> int | None:
        return order

    return ship


async def run(shop: Shop, job, *orders: int | None) -> list[str]:
    """Run a job for each, one after the other."""
    async with shop.app.client() as client:
        ids = [await client.enqueue(job.job(order), order_key="all") for order in orders]
        await client.wait(ids[-1])
    return ids


async def test_outputs_keep_the_key_and_the_order_of_their_records(shop: Shop) -> None:
    echo(shop, source=shop.orders)
    keys = [b"a", b"", b"\xff\x00", b"k" * 5_000, b"e", b"f"]
    await shop.create(shop.orders)
    await shop.create(shop.shipments, 3)
    await shop.start()
    await shop.produce(
        (b"a", None), *((key, n) for n in range(10) for key in keys), headers={"traceparent": TRACE}
    )
    written = await shop.written(60)
    for key in keys:
        own = [message for message in written if message.key() == key]
        assert [message.value() for message in own] == [b"%d" % n for n in range(10)]
        assert {message.partition() for message in own} == {DefaultPartitioner()(key, [0, 1, 2], [0, 1, 2])}
    await shop.caught_up(shop.sink)
    assert len(await shop.written()) == 60
    assert [dict(message.headers()) for message in written if message.key() == b"a"] == [
        {"tidelog-job-id": job.job_id.encode(), "traceparent": TRACE.encode()}
        for job in await shop.jobs(61, states=["Succeeded"])
        if job.order_key == f"{shop.name}:a" and job.output_value is not None
    ]


async def test_a_busy_sink_collects_outputs_and_writes_them_when_it_stops(shop: Shop, monkeypatch) -> None:
    for name in ("_LINGER_PER_OUTPUT", "_LINGER_SECONDS"):
        monkeypatch.setattr(f"tidelog.roles.observer.topics.sink.{name}", 3_600)
    seen = []
    job = echo(shop, sink=Sink(shop.shipments, key=seen.append))
    await shop.create(shop.shipments)
    async with shop.working(), shop.observing():
        await run(shop, job, 1)
        assert await shop.values(1) == [1]  # the first output waits for no other
        for order in (2, 3):
            await run(shop, job, order)
            await until(lambda order=order: order in seen)
    _, second, third = await shop.written(3)
    assert third.offset() == second.offset() + 1  # the end of a transaction would take an offset


async def test_a_sink_that_was_down_finds_the_keys_even_of_purged_jobs(shop: Shop) -> None:
    echo(shop, source=Source(shop.orders, start="beginning"))
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    await shop.produce((b"a", 1), (b"b", 2))
    async with shop.observing():
        await shop.jobs(2)
        await shop.caught_up(shop.sink)  # it has read the enqueues, and will not read them again
    async with shop.working(concurrency=1), shop.app.client() as client:
        await client.purge((await shop.jobs(2, states=["Succeeded"]))[0].job_id)
    async with shop.observing():
        assert [(each.key(), each.value()) for each in await shop.written(2)] == [(b"a", b"1"), (b"b", b"2")]


async def test_a_source_alone_fixes_where_its_sink_starts(shop: Shop) -> None:
    echo(shop, source=shop.orders)
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.observing(shop.source), shop.working():
        await shop.produce((b"a", 1))
        await shop.jobs(1, states=["Succeeded"])
    async with shop.observing(shop.sink):
        assert await shop.values(1) == [1]


@pytest.mark.parametrize(("start", "expected"), [("now", [b"<2>"]), ("beginning", [b"<1>", b"<2>"])])
async def test_a_sink_without_a_source(shop: Shop, start: str, expected: list[bytes]) -> None:
    job = echo(shop, sink=Sink(shop.shipments, key=lambda n: n * 10, encode="<{}>".format, start=start))
    other = echo(shop, f"{shop.name}-other", sink=None)
    await shop.create(shop.shipments)
    await shop.stack.enter_async_context(shop.working())
    await run(shop, job, 1)
    async with shop.observing():
        await run(shop, other, 9)
        await run(shop, job, None, 2)
        written = await shop.written(len(expected))
    assert [message.value() for message in written] == expected
    assert written[-1].key() == b"20"


async def test_a_missing_topic_delays_only_its_sink(shop: Shop) -> None:
    stuck = echo(shop, f"{shop.name}-stuck", sink=shop.orders)
    job = echo(shop)
    await shop.create(shop.shipments)
    await shop.start()
    await run(shop, stuck, 1, 2)
    await run(shop, job, 3)
    assert await shop.values(1) == [3]
    finding = await shop.finding(
        f"{shop.sink}-stuck", f"it cannot write to {shop.orders}: there is no such topic"
    )
    printed = [each["title"] for each in (await shop.command("doctor", "--only", "observers"))["findings"]]
    assert finding.title == f"{shop.sink}-stuck fails"
    assert finding.title in printed
    shop.shipments = shop.orders
    await shop.create(shop.shipments)
    assert await shop.values(2) == [1, 2]
    await shop.caught_up(f"{shop.sink}-stuck")


async def test_an_output_that_cannot_be_encoded_waits_for_a_fix(shop: Shop) -> None:
    forgotten = {2}
    job = echo(shop, sink=Sink(shop.shipments, encode=lambda n: None if n in forgotten else str(n)))
    await shop.create(shop.shipments)
    async with shop.observing():
        pass
    async with shop.working():
        ids = await run(shop, job, 1, 2, 3)
    async with shop.observing():
        await shop.finding(
            shop.sink, f"the output of {ids[1]}: TypeError: the sink's `encode` returned NoneType"
        )
        assert await shop.values() == [1]
        forgotten.clear()
        assert await shop.values(3) == [1, 2, 3]


async def test_a_record_that_its_topic_refuses_waits_for_a_fix(shop: Shop) -> None:
    job = echo(shop)
    await shop.create(shop.shipments, **{"cleanup.policy": "compact"})
    await shop.start()
    await run(shop, job, 1)
    assert "key" in (await shop.finding(shop.sink, "it cannot write to")).error
    await shop.delete(shop.shipments)
    await shop.create(shop.shipments)
    assert await shop.values(1) == [1]


async def test_a_topic_that_takes_only_small_batches_or_has_grown(shop: Shop, caplog) -> None:
    job = echo(
        shop, sink=Sink(shop.shipments, encode=lambda n: f"{n:<300}", key=lambda n: n if n >= 20 else 0)
    )
    await shop.create(shop.shipments, **{"max.message.bytes": "1000", "compression.type": "uncompressed"})
    async with shop.observing():
        pass
    await shop.stack.enter_async_context(shop.working())
    await run(shop, job, *range(20))
    async with shop.observing():
        assert await shop.values(20) == list(range(20))
        await asyncio.wrap_future(
            shop.admin.create_partitions([NewPartitions(shop.shipments, 4)])[shop.shipments]
        )
        await run(shop, job, *range(20, 30))
        assert len({message.partition() for message in await shop.written(30)}) > 1
    assert "Traceback" not in caplog.text


async def test_batches_grow_again_after_large_outputs(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.roles.observer.topics.sink._GROW_SECONDS", 0.0)
    job = echo(
        shop, sink=Sink(shop.shipments, encode=lambda n: f"{n:<{3_000 if n < 4 else 1}}", key=lambda _: 0)
    )
    await shop.create(shop.shipments, **{"max.message.bytes": "4000", "compression.type": "uncompressed"})
    async with shop.observing():
        pass
    await shop.stack.enter_async_context(shop.working())
    await run(shop, job, *range(60))
    async with shop.observing():
        written = await shop.written(60)
    transactions = written[-1].offset() - len(written) + 2  # each ends with a marker
    assert transactions < 20


@pytest.mark.parametrize("is_committed", [True, False])
async def test_a_commit_without_a_response_is_written_once(
    shop: Shop, monkeypatch, is_committed: bool
) -> None:
    job, commit, failures = echo(shop), AIOKafkaProducer.commit_transaction, []

    async def lose_response(producer: AIOKafkaProducer) -> None:
        if failures or not producer._txn_manager.txn_partitions:  # noqa: SLF001  it has no records
            return await commit(producer)
        failures.append(producer)
        if is_committed:
            await commit(producer)
        raise KafkaConnectionError

    await shop.create(shop.shipments)
    await shop.start()
    monkeypatch.setattr(AIOKafkaProducer, "commit_transaction", lose_response)
    await run(shop, job, 1)
    await until(lambda: failures)
    await run(shop, job, 2)
    assert await shop.values(2) == [1, 2]


async def test_offsets_are_read_only_when_their_transaction_has_ended(shop: Shop) -> None:
    await shop.create(shop.orders)
    producer = shop.producer(**{"transactional.id": shop.name})
    consumer = confluent_kafka.Consumer({"bootstrap.servers": shop.address, "group.id": shop.name})
    offsets = [confluent_kafka.TopicPartition(shop.orders, 0, 7)]
    producer.init_transactions(SECONDS)
    producer.begin_transaction()
    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), SECONDS)
    consumer.close()
    async with await open_log(shop.settings.log) as log:
        reading = asyncio.create_task(log.committed(shop.name, shop.orders))
        assert not (await asyncio.wait([reading], timeout=0.5))[0]
        producer.commit_transaction(SECONDS)
        assert [each.offset for each in (await reading).values()] == [7]


async def test_a_zombie_is_fenced(shop: Shop, caplog) -> None:
    is_frozen, thaw = threading.Event(), threading.Event()

    def encode(order: int) -> str:
        if not is_frozen.is_set():
            is_frozen.set()
            thaw.wait(30)
        return str(order)

    job = echo(shop, sink=Sink(shop.shipments, encode=encode))
    await shop.create(shop.shipments)
    await shop.start()
    await run(shop, job, 1)
    await until(is_frozen.is_set)
    with pytest.MonkeyPatch.context() as patch:  # the second one does not wait for a session timeout
        patch.setattr("tidelog.log.kafka.member.KafkaMember.assignment", frozenset({0}))
        try:
            async with shop.observing():
                assert await shop.values(1) == [1]
        finally:
            thaw.set()
        await until(lambda: "a newer writer was opened" in caplog.text)
    await run(shop, job, 2)
    assert await shop.values(2) == [1, 2]


async def test_lost_offsets_stop_it_instead_of_repeating_or_skipping(shop: Shop) -> None:
    job = echo(shop, sink=Sink(shop.shipments, start="beginning"))
    await shop.create(shop.shipments)
    await shop.stack.enter_async_context(shop.working())
    async with shop.observing():
        await run(shop, job, 1)
        assert await shop.values(1) == [1]
    group = shop.settings.topics.observer_group(shop.sink)
    await asyncio.wrap_future(shop.admin.delete_consumer_groups([group])[group])
    async with shop.observing():
        await shop.finding(shop.sink, "is stopped")
    await shop.command("observers", "seek", shop.sink, "now")
    async with shop.observing():
        await run(shop, job, 2)
        assert await shop.values(2) == [1, 2]


async def test_metrics_and_doctor_show_a_dead_source_beside_a_running_sink(shop: Shop) -> None:
    async def has_only_the_source_failed() -> bool:
        later = replace(Target.of(shop.settings), clock=lambda: wall_clock() + 120 * SECOND)
        findings = await examine(later, ["observers"])
        errors = [one.title for one in findings if one.health == "error" and shop.name in one.message]
        return errors == [f"The observer {shop.source} does not run"]

    echo(shop, source=shop.orders)
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.observing(shop.sink, metrics=True):
        async with shop.observing(shop.source, metrics=True):
            assert value("observer_running", observer=shop.source) == 1
        assert [value("observer_running", observer=name) for name in (shop.sink, shop.source)] == [1, None]
        await shop.produce((b"a", {"number": 1}))
        await until(has_only_the_source_failed)


async def test_a_source_and_a_sink_resume_when_their_coordinator_has_loaded(shop: Shop, monkeypatch) -> None:
    echo(shop, source=shop.orders)
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    refuser = Refuser(monkeypatch)
    async with shop.observing():
        await shop.caught_up(shop.source)
        await shop.caught_up(shop.sink)
    for count, group in enumerate([shop.source, shop.sink], 1):
        await shop.produce((b"k", count))
        refuser.refuse(Api.OFFSET_FETCH, Code.COORDINATOR_LOAD_IN_PROGRESS, times=6, group=group)
        async with shop.observing(), shop.working():
            assert await shop.values(count) == list(range(1, count + 1))
            await shop.caught_up(shop.source)
        assert refuser.times == 0
