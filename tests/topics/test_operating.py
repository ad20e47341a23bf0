"""Getting past bad records, deletions, replays and busy partitions, on Kafka."""

import asyncio
import gzip
import os
import re
import shlex
import struct
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock, patch

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.codec import lz4_encode, snappy_encode, zstd_encode
from aiokafka.record.util import calc_crc32c
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from tests.metrics.test_engine import value
from tests.providers.waiting import until
from tests.topics.shop import Shop
from tests.topics.test_sink import echo, run
from tests.topics.test_source import collect

from tidelog import App, GiveUp, OutputRecord, Sink, Source, SourceRecord
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.log.address import open_log
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.kafka.reader import KafkaReader
from tidelog.log.port import LogUnavailable
from tidelog.roles.observer.topics.control import replay_source, skip_output

HOUR_AGO = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)
MILLISECONDS = int(HOUR_AGO.timestamp()) * 1_000


async def test_each_refusal_names_one_job_whose_output_can_be_skipped(shop: Shop, monkeypatch) -> None:
    def records(n: int, _: None):
        yield OutputRecord(str(n), key=n)
        if n == 2:
            yield OutputRecord("no key")
        if n == 4:
            yield OutputRecord("only the broker refuses it", key=n, time=HOUR_AGO)
        if n == 6:
            raise ValueError("run `tidelog purge`" + "!" * 5_000)

    monkeypatch.setattr("tidelog.roles.observer.topics.metrics._POLL_SECONDS", 0.1)
    job = echo(shop, sink=Sink(shop.shipments, records=records, start="beginning"))
    await shop.create(
        shop.shipments, **{"cleanup.policy": "compact", "message.timestamp.before.max.ms": "600000"}
    )
    async with shop.working():
        ids = await run(shop, job, *range(8))
    async with shop.observing(metrics=True), await open_log(shop.settings.log) as log:
        for bad, before in ((2, [0, 1]), (4, [0, 1, 3]), (6, [0, 1, 3, 5])):
            finding = await shop.finding(shop.sink, f"`tidelog observers skip {shop.sink} {ids[bad]}`")
            assert "`tidelog purge" not in finding.message
            assert await shop.values(len(before)) == before
            await until(lambda: value("topic_failing", observer=shop.sink))
            assert not await skip_output(log, shop.settings.topics, shop.sink, ids[bad + 1])
            if bad == 2:
                assert (await shop.command("observers", "skip", shop.sink, ids[bad]))["result"] == "Ok"
            else:  # the same without a process
                assert await skip_output(log, shop.settings.topics, shop.sink, ids[bad])
        assert await shop.values(5) == [0, 1, 3, 5, 7]
        await until(lambda: value("topic_records_total", observer=shop.sink, outcome="written") == 5)
        assert value("topic_records_total", observer=shop.sink, outcome="skipped") == 3
        await until(lambda: value("topic_failing", observer=shop.sink) == 0)


async def test_no_record_stops_a_source_or_its_status_unnoticed(shop: Shop, monkeypatch) -> None:
    async def read_damaged(reader: KafkaReader, **options: object) -> list:
        records = await read(reader, **options)
        if any(record.topic == shop.orders for record in records):
            raise ValueError("a damaged batch")
        return records

    seen, read = collect(shop), KafkaReader.read
    await shop.create(shop.orders)
    async with shop.observing():
        pass
    await shop.produce((b"k", 0))
    async with AIOKafkaProducer(bootstrap_servers=shop.address) as producer:
        codecs = (bytes, gzip.compress, snappy_encode, lz4_encode, zstd_encode)
        for codec, compress in enumerate(codecs):  # clients in C and Go write such names
            batch = producer.create_batch()
            batch.append(timestamp=None, key=b"k", value=b"1", headers=[("é", None), ("#####", b"\xff")])
            plain = bytes(batch._build()).replace(b"#####", "größe".encode("latin-1"))  # noqa: SLF001
            data = bytearray(plain[:61] + compress(plain[61:]))
            data[22] |= codec
            struct.pack_into(">i", data, 8, len(data) - 12)
            struct.pack_into(">I", data, 17, calc_crc32c(data[21:]))
            monkeypatch.setattr(batch, "_build", data.copy)
            await (await producer.send_batch(batch, shop.orders, partition=0))
    await shop.produce((b"k", 2))
    assert (await shop.status(shop.source)).events == 7
    with monkeypatch.context() as damage:
        damage.setattr(KafkaReader, "read", read_damaged)
        await shop.start()
        await shop.finding(shop.source, "fails, 7 behind: ValueError: a damaged batch")
    await until(lambda: len(seen) == 7)
    assert seen == [0, 1, 1, 1, 1, 1, 2]
    headers = (await shop.jobs(4))[2].payload_value["$record"]["headers"]
    assert headers == [["é", None], ["gr??e", {"base64": "/w=="}]]


async def test_a_full_partition_pauses_only_itself_and_bytes_count(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.roles.observer.topics.metrics._POLL_SECONDS", 0.1)
    seen = collect(shop, max_waiting=15, max_waiting_bytes=45_000, isolate_partitions=True)
    await shop.create(shop.orders, 3)
    async with shop.observing(metrics=True), shop.working(), shop.app.client() as client:
        await shop.produce((b"large", "bad"), *[(b"large", 1)] * 3, partition=1, headers={"h": "x" * 10_000})
        await shop.finding(shop.source, "partition 1 has its share of max_waiting_bytes=45000")
        await shop.produce((b"busy", "bad"), *[(b"busy", 0)] * 15, partition=0)
        await shop.finding(shop.source, "partition 0 has its share of max_waiting=15")
        await shop.produce(*[(b"other", 2)] * 8, partition=2)
        await until(lambda: seen == [2] * 8)
        names = ("source_waiting_jobs", "source_paused", "topic_lag_offsets")
        await until(lambda: [value(name, observer=shop.source) for name in names] == [5 + 2, 1, 11 + 2])
        for job in await shop.jobs(2, states=["Quarantined"]):
            await client.skip(job.job_id)
        await until(lambda: len(seen) == 26)


async def test_failed_records_reach_the_dead_letter_topic_once_and_their_key_goes_on(shop: Shop) -> None:
    seen, letters = [], f"{shop.sink}:dead-letters"

    @shop.job(source=Source(shop.orders, dead_letter_topic=shop.shipments))
    async def ship(order: float) -> None:
        if order < 0:
            raise GiveUp("é" * 5_000)
        seen.append(order)

    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    bad = [b" -1.00000000000000000001", None, b"\xff" * 100_000]
    own = [("h", b"1"), ("h", None)]
    await shop.stack.enter_async_context(shop.working())
    async with shop.observing(shop.source):
        headers = [*own, ("tidelog-cause", b"earlier"), ("tidelog-job-id", b"earlier")]
        await shop.produce(*((b"k", each) for each in [*bad, 1]), headers=headers, timestamp=MILLISECONDS)
        ids = [job.job_id for job in await shop.jobs(4)]
        await shop.jobs(1, states=["DeadLettered"])
        async with shop.observing(letters):
            await until(lambda: seen == [1])
        await shop.produce((b"k", -2))
        async with shop.observing(letters):
            written = await shop.written(4)
    assert [(each.key(), each.value()) for each in written] == [(b"k", each) for each in [*bad, b"-2"]]
    for offset, state in enumerate((b"DeadLettered", b"Quarantined", b"Quarantined")):
        *headers, (name, cause), job_id = written[offset].headers()
        assert headers == [
            *own,
            ("tidelog-topic", shop.orders.encode()),
            ("tidelog-partition", b"0"),
            ("tidelog-offset", b"%d" % offset),
            ("tidelog-timestamp", b"%d" % MILLISECONDS),
            ("tidelog-state", state),
        ]
        assert (name, job_id) == ("tidelog-cause", ("tidelog-job-id", ids[offset].encode()))
        assert ("éé", "tombstone", "64 KiB")[offset] in cause.decode()
        assert len(cause) <= 1_000


async def test_the_doctor_follows_a_malformed_record_into_the_dead_letter_topic(shop: Shop) -> None:
    async def finding(check: str, text: str) -> dict:
        async def found():
            findings = (await shop.command("doctor", "--only", check))["findings"]
            return next((each for each in findings if text in each["message"]), None)

        return await until(found)

    runbook = "docs/runbooks/observer-is-stuck.md#a-source-or-a-sink-is-stuck"
    seen, letters = collect(shop, dead_letter_topic=shop.shipments), f"{shop.sink}:dead-letters"
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.observing(shop.source):
        await shop.produce((b"k", "no number"), (b"k", 1))
        bad, _ = await shop.jobs(2)
        async with shop.working(quarantine_after=600.0):
            returned = await finding(
                "queues", f"workers cannot run 1 job of {shop.name}, such as {bad.job_id}"
            )
        assert (returned["health"], returned["runbook"]) == (
            "warning",
            f"{runbook}#a-bad-record-holds-up-its-key",
        )
        async with shop.working():
            await shop.command("reschedule", bad.job_id)
            stopped = await finding("queues", f"queue {shop.name}: order keys are stopped")
            assert stopped["runbook"] == returned["runbook"]
            await finding("failures", f"{shop.name} (1 quarantined)")
            async with shop.observing(letters):
                await until(lambda: seen == [1])
                await shop.written(1)

    async def tables_have_the_skip():
        return (await shop.jobs(2))[1].attempt  # the next job of the key has started

    await until(tables_have_the_skip)  # the next finding does not wait, since other tests' jobs match it
    assert shop.name not in (await finding("failures", "of sources with a dead-letter topic"))["message"]
    assert (await finding("observers", shop.source))["runbook"] == runbook


async def test_a_forgotten_source_runs_its_records_again_as_the_command_advises(shop: Shop) -> None:
    seen = collect(shop, start="beginning")
    await shop.create(shop.orders)
    await shop.produce((b"k", 1))
    await shop.stack.enter_async_context(shop.working())
    async with shop.observing():
        await until(lambda: seen == [1])
    with shop.site.start("observers", "forget", shop.source) as forget:
        advice = await asyncio.to_thread(forget.expect, "will not run again")
    await shop.produce((b"k", 2))
    async with shop.observing():
        await until(lambda: seen == [1, 2])
    await shop.command(*shlex.split(advice.split("`")[1])[1:])
    async with shop.observing():
        await until(lambda: seen == [1, 2, 1, 2])


async def test_a_large_record_is_stored_once_and_its_loss_can_be_skipped(shop: Shop, tmp_path) -> None:
    async def fail_twice(*arguments: object) -> list:
        if failures:
            raise failures.pop()
        return await execute_all(*arguments)

    failures, execute_all = [LogUnavailable("no engine answers")] * 2, Dispatcher.execute_all
    (tmp_path / shop.settings.prefix / "large-values").mkdir(parents=True)
    shop.app = App(shop.settings.model_copy(update={"large_values": tmp_path.as_uri()}))
    seen, letters = collect(shop, dead_letter_topic=shop.shipments), f"{shop.sink}:dead-letters"
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.observing(), await open_log(shop.settings.log) as log:
        with patch.object(Dispatcher, "execute_all", fail_twice):
            await shop.produce((b"k", "x" * 100_000), (b"k", 1))
            large, _ = await shop.jobs(2)
        [stored] = tmp_path.glob("*/large-values/*")
        stored.unlink()
        async with shop.working():
            await shop.finding(letters, f"the dead letter of {large.job_id}")
            assert await skip_output(log, shop.settings.topics, letters, large.job_id)
            await until(lambda: seen == [1])


async def test_a_sink_bounds_the_bytes_of_a_transaction(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.roles.observer.topics.sink._BATCH_BYTES", 10_000, raising=False)
    job = echo(shop, sink=Sink(shop.shipments, encode=lambda _: bytes(10_000), start="beginning"))
    await shop.create(shop.shipments)
    async with shop.working():
        await run(shop, job, 1, 2)
    async with shop.observing():
        first, second = await shop.written(2)
    assert second.offset() > first.offset() + 1  # the end of a transaction is between them


async def test_an_output_cannot_be_skipped_for_an_outage(shop: Shop, monkeypatch) -> None:
    job = echo(shop, sink=Sink(shop.shipments, start="beginning"))
    await shop.create(shop.shipments)
    monkeypatch.setattr(
        "tidelog.roles.observer.topics.sink.to_append", Mock(side_effect=LogUnavailable("no leader"))
    )
    async with shop.working(), shop.observing(), await open_log(shop.settings.log) as log:
        [job_id] = await run(shop, job, 1)
        await shop.finding(shop.sink, f"{shop.shipments}: no leader")
        assert not await skip_output(log, shop.settings.topics, shop.sink, job_id)


async def test_a_compacted_copy_of_a_change_stream_equals_its_table(shop: Shop) -> None:
    def row(after: dict | None, origin: SourceRecord) -> OutputRecord:
        return OutputRecord(
            after and orjson.dumps(after), key=origin.key, headers=origin.headers, time=origin.time
        )

    @shop.job(source=shop.orders, sink=Sink(shop.shipments, records=row))
    async def copy(change: dict | None) -> dict | None:
        return change and change["after"]

    table, changes = {}, []
    for version in range(40):
        key = orjson.dumps({"id": version % 7})
        before = table.pop(key, None)
        if before and version % 3 == 0:  # Debezium follows a deletion with a tombstone
            changes += [(key, {"op": "d", "before": before, "after": None}), (key, None)]
        else:
            table[key] = {"version": version}
            changes.append((key, {"op": "u" if before else "c", "before": before, "after": table[key]}))
    await shop.create(shop.orders, 2)
    await shop.create(shop.shipments, 3, **{"cleanup.policy": "compact"})
    await shop.start()
    await shop.produce(*changes, headers={"ce_type": "row"}, timestamp=MILLISECONDS)
    written = await shop.written(len(changes))
    newest = {each.key(): each.value() for each in written}
    assert {key: orjson.loads(text) for key, text in newest.items() if text is not None} == table
    assert len(table) < len(newest)
    assert {(each.headers()[0], each.timestamp()[1]) for each in written} == {
        (("ce_type", b"row"), MILLISECONDS)
    }


async def test_a_range_runs_again_once_and_a_plain_seek_says_that_it_runs_nothing(shop: Shop) -> None:
    async def run_until(last: int) -> None:
        await shop.produce((b"k", last))
        async with shop.observing():
            await until(lambda: last in seen)

    seen = collect(shop, start="beginning")
    await shop.create(shop.orders)
    for n in range(3):
        await shop.produce((b"k", n), timestamp=MILLISECONDS + 1_000 * n)
    await shop.stack.enter_async_context(shop.working())
    await run_until(10)
    first, end = ((HOUR_AGO + timedelta(seconds=n)).isoformat() for n in (1, 3))
    await shop.command("observers", "seek", shop.source, first, "--again", "--until", end)
    await run_until(11)
    async with await open_log(shop.settings.log) as log:  # a replay that fails leaves nothing behind
        with (
            patch.object(KafkaLog, "join", side_effect=LogUnavailable("down")),
            pytest.raises(LogUnavailable),
        ):
            await replay_source(log, shop.settings.topics, shop.source, "beginning", None)
    with shop.site.start("observers", "seek", shop.source, "beginning") as seek:
        await asyncio.to_thread(seek.expect, f"`tidelog observers seek {shop.source} beginning --again`")
    await run_until(12)
    async with await open_log(shop.settings.log) as log:
        await replay_source(log, shop.settings.topics, shop.source, datetime.fromisoformat(first), None)
    await run_until(13)
    assert seen == [0, 1, 2, 10, 1, 2, 11, 12, 1, 2, 10, 11, 12, 13]


async def test_a_sink_does_not_search_the_log_for_each_purged_job(shop: Shop, monkeypatch) -> None:
    async def counted(log: KafkaLog, offsets: dict, *more: object):
        searches.extend({tp.topic for tp in offsets} & {shop.settings.topics.transitions})
        return await reader(log, offsets, *more)

    searches, reader = [], KafkaLog.reader
    echo(shop, source=shop.orders)
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.observing(shop.source):
        await shop.produce(*((b"%d" % n, n) for n in range(60)))
        await shop.jobs(60)
    async with shop.working(), shop.app.client() as client:
        await asyncio.gather(*(client.purge(job.job_id) for job in await shop.jobs(60, states=["Succeeded"])))
    monkeypatch.setattr(KafkaLog, "reader", counted)
    monkeypatch.setattr("tidelog.roles.observer.job_lookup._FIRST_WINDOW", 10)
    async with shop.observing(shop.sink):
        assert [each.key() == each.value() for each in await shop.written(60)] == [True] * 60
    assert len(searches) < 30


def test_a_range_without_again_is_refused(site) -> None:
    with site.start("observers", "seek", "source:a", "beginning", "--until", HOUR_AGO.isoformat()) as seek:
        assert seek.end() == 2


@pytest.mark.parametrize("size", [2_000_000, pytest.param(20_000_000, marks=pytest.mark.long)])
async def test_a_dead_letter_may_be_as_large_as_its_topic_allows(shop: Shop, size: int) -> None:
    """Both topics begin with the same limit, which the letter exceeds only by the headers that it gains."""

    @shop.job(source=Source(shop.orders, dead_letter_topic=shop.shipments))
    async def ship(order: int) -> None:
        raise GiveUp(f"{order} is unknown")

    for topic in (shop.orders, shop.shipments):
        await shop.create(topic, **{"max.message.bytes": str(size + 100)})
    await shop.start()
    values = [b"1", os.urandom(size), b"2"]
    await shop.produce(*((b"k", each) for each in values))
    finding = await shop.finding(f"{shop.sink}:dead-letters", "the dead letter of")
    [advised] = re.findall(r"Set max.message.bytes of the topics to (\d+)", finding.error)
    entry = ConfigEntry("max.message.bytes", advised, incremental_operation=AlterConfigOpType.SET)
    change = ConfigResource("topic", shop.shipments, incremental_configs=[entry])
    await asyncio.wrap_future(shop.admin.incremental_alter_configs([change])[change])
    assert [each.value() for each in await shop.written(3)] == values
