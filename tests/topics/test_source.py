"""Sources on Kafka. Most cases are what users of other consumers have reported."""

import asyncio
import time
from datetime import UTC, datetime
from uuid import uuid4

import confluent_kafka
import pytest
from confluent_kafka.admin import NewPartitions
from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import until
from tests.topics.shop import Shop

from tidelog import App, DefinitionError, JobContext, Retry, Source, SourceRecord
from tidelog.encryption import Encryption, Keys
from tidelog.log.address import open_log
from tidelog.log.kafka.member import KafkaMember
from tidelog.topics.groups import followed_topics

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def collect(shop: Shop, name: str | None = None, **options: object) -> list:
    """Declare a job type that notes the values of its records."""
    seen = []

    @shop.job(name, source=Source(shop.orders, **options))
    async def ship(order: int | None) -> None:
        seen.append(order)

    return seen


async def test_keys_run_in_order_and_beside_each_other_on_one_partition(shop: Shop) -> None:
    seen, all_run = {}, asyncio.Barrier(20)

    @shop.job(source=shop.orders, retry=Retry(delays=[0.05]))
    async def ship(ctx: JobContext, order: int) -> None:
        if ctx.attempt == 1 and order == 0:
            await all_run.wait()
            raise ValueError("the first of each key is retried")
        seen.setdefault(ctx.record.key, []).append(order)

    keys = [b"", b"\xff\x00", b"line\nbreak", b"k" * 5_000, "ключ".encode(), *(b"%d" % n for n in range(15))]
    await shop.create(shop.orders)
    await shop.start(concurrency=20)
    await shop.produce(*((key, order) for order in range(5) for key in keys))
    await until(lambda: sum(map(len, seen.values())) == 100)
    assert seen == {key: [0, 1, 2, 3, 4] for key in keys}
    await shop.caught_up(shop.source)


async def test_records_get_the_declared_keys_and_no_record_stops_the_source(shop: Shop) -> None:
    seen = []
    source = Source(shop.orders, dead_letter_topic=shop.shipments)
    shop.app = App(shop.settings.model_copy(update={"large_values": "postgres"}))

    @shop.job(source=source, key="{order.id}", unique_key="{order.cart}", concurrency_key="{order.tenant}")
    async def ship(order: dict[str, str]) -> None:
        seen.append(order["cart"])

    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    async with shop.app.client() as client:
        await client.pause_key(shop.name, "suspended")
        await client.enqueue("other", queue=shop.name, key="taken", delay=3_600)
    await shop.start(quarantine_after=600.0)
    good = [("1", "a", "suspended"), ("2", "a", "acme"), ("1", "b", "acme"), ("gid://3", "c", "acme")]
    good.append(("2", "e", "acme"))  # the first record with this id has created no job
    bad = [{"id": "taken", "cart": "d", "tenant": "acme"}, {"id": "4"}]
    records = [dict(zip(("id", "cart", "tenant"), each, strict=True)) for each in good]
    await shop.produce(*((None, value) for value in (*bad, *records)))
    assert sorted(await shop.values(2), key=len, reverse=True) == bad
    await until(lambda: len(seen) == 2)
    await shop.caught_up(shop.source)
    assert (sorted(seen), len(await shop.jobs(6))) == (["c", "e"], 6)


async def test_the_handler_reads_the_record_and_continues_its_trace(shop: Shop) -> None:
    seen = []

    @shop.job(source=shop.orders)
    def ship(ctx: JobContext, order: int | None) -> None:
        seen.append((order, ctx.record, ctx.trace_context))

    headers = [("a", b"1"), ("a", b"\xc3\x28"), ("empty", None), ("traceparent", TRACE.encode())]
    await shop.create(shop.orders, **{"message.timestamp.after.max.ms": str(2**63 - 1)})
    await shop.start()
    await shop.produce((b"k", None), headers=headers, timestamp=1_700_000_000_123)  # a tombstone
    await shop.produce((b"k", 7), headers={"traceparent": b"\xff"}, timestamp=1_700_000_000_123_456_789)
    await until(lambda: len(seen) == 2)
    written = datetime(2023, 11, 14, 22, 13, 20, 123_000, UTC)
    assert seen == [
        (None, SourceRecord(shop.orders, 0, 0, written, b"k", tuple(headers)), TRACE),
        (7, SourceRecord(shop.orders, 0, 1, None, b"k", (("traceparent", b"\xff"),)), None),
    ]


async def test_a_bad_record_fails_visibly_and_stops_only_its_key(shop: Shop) -> None:
    seen = collect(shop)
    await shop.create(shop.orders)
    await shop.start()
    await shop.produce((b"a", b"{"), (b"b", "x" * 70_000), (b"c", "text"), (b"a", 1), (b"d", 2))
    failed, advice = await shop.jobs(3, states=["Quarantined"]), "No requeue can help: skip it"
    assert [job.terminal_cause.partition(f" of {shop.orders}[0] ")[::2] for job in failed] == [
        ("the record at offset 0", "is not JSON. For other formats, give the source a `decode`"),
        (
            "the record at offset 1",
            f"has 70,003 bytes, which do not fit into the payload of a job (64 KiB). {advice}",
        ),
        ("the record at offset 2", failed[2].terminal_cause.partition("[0] ")[2]),
    ]
    assert "valid integer" in failed[2].terminal_cause
    await until(lambda: seen == [2])
    async with shop.app.client() as client:
        [waiting] = await shop.jobs(1, states=["AwaitingParent"])
        assert failed[0].job_id in str(await client.why(waiting.job_id))
        await client.skip(failed[0].job_id)
    await until(lambda: seen == [2, 1])


async def test_only_committed_records_become_jobs_and_the_lag_reaches_zero(shop: Shop) -> None:
    seen = collect(shop)
    await shop.create(shop.orders)
    await shop.start()
    producer = shop.producer(**{"transactional.id": uuid4().hex})

    def transact() -> None:
        producer.init_transactions(SECONDS)
        for value, end in ((b"1", producer.abort_transaction), (b"2", producer.commit_transaction)):
            producer.begin_transaction()
            producer.produce(shop.orders, value, b"k")
            producer.flush(SECONDS)
            end(SECONDS)

    await asyncio.to_thread(transact)

    async def is_past_the_markers() -> bool:
        return (await shop.status(shop.source)).positions[0].next_offset == 4

    await until(is_past_the_markers)
    await until(lambda: seen == [2])


async def test_records_that_are_read_again_make_no_second_job(shop: Shop, monkeypatch) -> None:
    seen, other = collect(shop), collect(shop, f"{shop.name} other/ü")
    await shop.create(shop.orders, 2)
    await shop.stack.enter_async_context(shop.working())
    with monkeypatch.context() as patch:  # as if each process crashed before its commit
        patch.setattr(KafkaMember, "commit", lambda *_, **__: asyncio.sleep(0))
        async with shop.observing():
            await shop.produce(*((b"%d" % (n % 4), n) for n in range(20)))
            await until(lambda: len(seen) == len(other) == 20)
    assert (await shop.status(shop.source)).events == 20
    async with shop.observing(shop.source), shop.observing(shop.source):
        await shop.produce(*((b"%d" % (n % 4), n) for n in range(20, 40)))
        await until(lambda: len(seen) >= 40)
        await shop.caught_up(shop.source)
    assert len(await shop.jobs(wire_name=shop.name)) == 40
    assert sorted(seen, key=lambda n: n % 4) == sorted(range(40), key=lambda n: n % 4)


@pytest.mark.parametrize(("start", "expected"), [("now", [2, 3]), ("beginning", [1, 2, 3])])
async def test_a_new_source_starts_as_declared_and_an_added_partition_at_its_beginning(
    shop: Shop, start: str, expected: list[int]
) -> None:
    seen = collect(shop, start=start)
    await shop.create(shop.orders)
    await shop.produce((b"k", 1))
    async with shop.observing():
        pass  # without a record, and perhaps before it has joined its group
    await shop.produce((b"k", 2))
    await asyncio.wrap_future(shop.admin.create_partitions([NewPartitions(shop.orders, 2)])[shop.orders])
    await until(lambda: len(shop.admin.list_topics(timeout=SECONDS).topics[shop.orders].partitions) == 2)
    await shop.produce((b"k", 3), partition=1)
    await shop.start()
    await until(lambda: {2, 3} <= set(seen))
    assert sorted(seen) == expected


async def test_a_topic_that_is_created_late_or_again_is_read_from_its_start(shop: Shop) -> None:
    seen = collect(shop)
    await shop.stack.enter_async_context(shop.working())

    async def create(*values: int) -> None:
        await shop.create(shop.orders)
        await shop.produce(*((b"k", value) for value in values), timestamp=1_700_000_000_000)

    async with shop.observing():
        await shop.finding(shop.source, f"its topic {shop.orders} does not exist")
        await create(1, 2)
        await until(lambda: seen == [1, 2])
        await shop.delete(shop.orders)
        await create(1, 2, 3)  # equal to the old ones in all but the topic's id
        await until(lambda: len(seen) == 5)
    await shop.delete(shop.orders)
    await create(4)
    async with shop.observing():
        await until(lambda: len(seen) == 6)
    assert seen == [1, 2, 1, 2, 3, 4]


async def test_lost_offsets_stop_it_until_an_operator_decides(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("tidelog.roles.observer.topics.consumer._FIRST_FOLLOW_SECONDS", 0.5)
    monkeypatch.setattr("tidelog.roles.observer.topics.consumer._FOLLOW_SECONDS", 0.1)
    seen, topics = collect(shop), shop.settings.topics
    await shop.create(shop.orders)
    await shop.stack.enter_async_context(shop.working())
    async with shop.observing(), await open_log(shop.settings.log) as log:
        await shop.trim(topics.observer_dead_letters, -1)  # retention deletes what says that it has run

        async def is_known() -> bool:
            return shop.source in await followed_topics(log, topics)

        await until(is_known)
    group = topics.observer_group(shop.source)
    await asyncio.wrap_future(shop.admin.delete_consumer_groups([group])[group])  # as after an idle week
    await shop.produce((b"k", 1))
    async with shop.observing():
        assert "Kafka has deleted its offsets" in (await shop.finding(shop.source, "is stopped")).advice
    with shop.site.start("observers", "seek", shop.source, "retained") as seek:
        seek.expect("does not know where it was")
        assert seek.end() != 0
    await shop.command("observers", "forget", shop.source)
    async with shop.observing():
        await shop.produce((b"k", 2))
        await until(lambda: seen == [2])


async def test_lost_records_stop_their_partition_until_an_operator_decides(shop: Shop) -> None:
    seen = collect(shop)
    await shop.create(shop.orders, 2)
    await shop.produce((None, 0), partition=1)
    async with shop.observing():
        pass
    await shop.produce((None, 1), (None, 2), partition=0)
    await shop.produce((None, 3), partition=1)
    await shop.trim(shop.orders, 1)
    await shop.stack.enter_async_context(shop.working())
    async with shop.observing():
        assert f"seek {shop.source} retained" in (await shop.finding(shop.source, "retention has")).advice
        await until(lambda: seen == [3])
    assert (await shop.command("observers", "seek", shop.source, "retained"))["next_offsets"] == [1, 2]
    async with shop.observing():
        await until(lambda: seen == [3, 2])


async def test_another_queue_waits_until_the_old_processes_have_stopped(shop: Shop, caplog) -> None:
    seen, new = [], Shop(shop.site, shop.address, shop.stack)
    collect(shop)
    new.job(shop.name, source=shop.orders)(lambda order: seen.append(order))
    await shop.create(shop.orders)
    async with shop.observing():
        await shop.produce((b"k", 1))
        await shop.jobs(1)
        await new.start()
        await until(lambda: f"Stop the processes that use the queue {shop.name}" in caplog.text)
    await shop.produce((b"k", 2))
    await until(lambda: seen == [2])


@pytest.mark.long
async def test_after_a_restore_it_stops_and_a_seek_repeats_nothing(shop: Shop, postgres_dsn: str) -> None:
    def installed(prefix: str) -> Shop:
        other = Shop(
            shop.site.having(postgres=postgres_dsn, prefix=prefix, partitions="1"), shop.address, shop.stack
        )
        other.name, other.orders, other.shipments = shop.name, shop.orders, shop.shipments
        other.job(source=shop.orders, sink=shop.shipments)(lambda order: order)
        return other

    old, new = installed(f"{shop.name}-old"), installed(f"{shop.name}-new")
    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    await old.command("init")
    with old.site.start("engine"), old.site.start("projector"):
        async with old.observing(), old.working():
            await shop.produce((b"k", 1))
            assert await shop.values(1) == [1]
    await shop.produce((b"k", 2))
    with new.site.start("restore", f"{shop.name}-old") as restore:
        assert restore.end() == 0
    async with new.observing():
        advice = (await new.finding(shop.source, "is stopped")).advice
        assert "The installation was restored" in advice
        assert "the last restored decision's time, minus its lag" in advice
    await new.command("observers", "seek", shop.source, "beginning")
    with new.site.start("engine"), new.site.start("projector"):
        async with new.observing(), new.working():
            assert await shop.values(2) == [1, 2]


async def test_it_pauses_at_its_bound_and_doctor_says_why(shop: Shop) -> None:
    seen = collect(shop, max_waiting=10)
    await shop.create(shop.orders)
    async with shop.observing():
        await shop.produce(
            (b"bad", "text"), *((b"bad", n) for n in range(9)), *((None, n) for n in range(9, 50))
        )
        assert "41 behind" in (await shop.finding(shop.source, "max_waiting=10")).message
    async with shop.observing(), shop.working():  # a new process counts the jobs of the old one
        finding = await shop.finding(shop.source, "until you requeue or skip them: 1")
        assert "Behind another job of their key: 9" in finding.message
        jobs = await shop.jobs()
        assert len(jobs) == 10
        async with shop.app.client() as client:
            await client.skip(jobs[0].job_id)
        await until(lambda: len(seen) == 50)
        await shop.caught_up(shop.source)


async def test_the_bound_holds_and_nothing_is_committed_while_other_roles_are_down(
    shop: Shop, postgres_dsn: str
) -> None:
    site = shop.site.having(postgres=postgres_dsn, prefix=shop.name, partitions="1")
    shop = Shop(site, shop.address, shop.stack)
    collect(shop, max_waiting=5)
    await shop.command("init")
    await shop.create(shop.orders)
    await shop.produce((None, -1))
    async with shop.observing():
        await shop.produce(*((None, n) for n in range(20)))
        commands = confluent_kafka.TopicPartition(shop.settings.topics.commands, 0)
        consumer = confluent_kafka.Consumer({"bootstrap.servers": shop.address, "group.id": "unused"})
        await until(lambda: consumer.get_watermark_offsets(commands)[1])
        consumer.close()
        assert (await shop.status(shop.source)).events == 20
        with site.start("engine"):
            assert "15 behind" in (await shop.finding(shop.source, "Check that a projector runs")).message


async def test_commands_show_a_source_whatever_its_records_are(shop: Shop) -> None:
    collect(shop)
    await shop.create(shop.orders, 3, **{"message.timestamp.after.max.ms": str(2**63 - 1)})
    async with shop.observing():
        pass
    await shop.produce((b"k", 1), partition=1, timestamp=1_700_000_000_123_456_789)
    await shop.produce((b"k", 2), partition=2, timestamp=int(time.time() - 3_600) * 1_000)
    [listed] = [
        each for each in (await shop.command("observers"))["observers"] if each["observer"] == shop.source
    ]
    assert (listed["lag_events"], round(listed["lag_seconds"] / 3_600, 1)) == (2, 1.0)
    with shop.site.start("retention", "90d") as retention:
        assert retention.end() == 0
    await shop.delete(shop.orders)
    await shop.finding(shop.source, f"its topic {shop.orders} does not exist")


async def test_a_topic_of_the_installation_is_refused(shop: Shop) -> None:
    shop.job(source=shop.settings.topics.transitions)(lambda event: event)
    with pytest.raises(DefinitionError, match="which is Tidelog's own"):
        await shop.start()


async def test_encryption_hides_value_key_and_headers(shop: Shop) -> None:
    shop.app = App(shop.settings, encryption=Encryption(Keys({"k1": bytes(32)})))

    @shop.job(source=Source(shop.orders, decode=bytes.decode), sink=shop.shipments)
    async def ship(ctx: JobContext, order: str) -> list[object]:
        return [order[:6], dict(ctx.record.headers)["card"].decode()]

    await shop.create(shop.orders)
    await shop.create(shop.shipments)
    await shop.start()
    await shop.produce(
        (b"secret-key", b"secret" * 8_000), (b"large", b"secret" * 8_200), headers={"card": "secret"}
    )
    [message] = await shop.written(1)
    assert (message.key(), message.value()) == (b"secret-key", b'["secret","secret"]')
    [failed] = await shop.jobs(1, states=["Quarantined"])
    assert "do not fit into the payload" in failed.terminal_cause
    shop.shipments = shop.settings.topics.transitions
    events = [message.value() for message in await shop.written() if shop.name.encode() in message.value()]
    assert len(events) >= 6
    assert not [event for event in events if b"secret" in event]


@pytest.mark.parametrize("command", ["observe", "up"])
def test_a_log_in_postgres_is_refused_at_the_start(tmp_path, command: str) -> None:
    site = Installation.at(tmp_path)
    declaration = '@app.job("ship", sink="shipments")\ndef ship() -> int:\n    return 1\n'
    (tmp_path / "shop.py").write_text(f"from tidelog import App\napp = App()\n{declaration}")
    with site.start(command, "shop:app") as process:
        assert "TIDELOG_LOG=kafka://" in process.expect("sink:ship needs the log in Kafka")
        assert process.end() != 0
    assert not (tmp_path / "postgres").exists()
