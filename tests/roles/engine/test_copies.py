"""Engines keep copies of each other's partitions, so that a takeover reads only what is new."""

import asyncio
import shutil
import time
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import asyncpg
import pytest
from aiokafka import AIOKafkaProducer
from tests.at_work import at_work
from tests.core.playing import cancel, enqueue
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.providers.waiting import until
from tests.roles.engine.faults import fail_writes
from tests.roles.engine.house import FAST, REPLY_PARTITIONS, House, on_every_log

from tidelog.admin.doctor.engines import judge_standbys
from tidelog.log.port import Copies, LogError, LogUnavailable, NewRecord, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.standbys import share_out
from tidelog.metrics.definitions import DISK_FREE, DISK_SIZE, WITHOUT_STANDBY
from tidelog.roles.engine import disk
from tidelog.roles.engine.metrics import EngineMetrics
from tidelog.roles.engine.replica import RECENT_SECONDS, Replica
from tidelog.roles.engine.store import Store, checkpoint_at_end

HOUR = 3_600
IMPATIENT = replace(FAST, cold=0)


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    monkeypatch.setattr("tidelog.roles.engine.replica._SCANNED_BYTES", 1)
    monkeypatch.setattr("tidelog.log.scan._BATCH_RECORDS", 2)


@pytest.fixture
def may_copy(monkeypatch):
    """While this event is clear, copies make no progress."""
    event, update = asyncio.Event(), Replica.update
    event.set()

    async def wait_first(replica, end, origin, *turn):
        if turn:
            await event.wait()
        await update(replica, end, origin, *turn)

    monkeypatch.setattr(Replica, "update", wait_first)
    return event


@asynccontextmanager
async def engine_on(house, folder, **fields):
    """Run an engine with a disk of its own."""
    engine = replace(await house.engine(), store=folder, **fields)
    async with at_work(engine):
        yield engine


async def end_jobs(house, *names):
    for name in names:
        await house.send(enqueue(f"q/{name}"))
        await house.ask(cancel(f"q/{name}", command_id=f"end-{name}"))


async def result_of(house, name):
    """What an enqueue with the id of an earlier job gets."""
    reply = await house.ask(enqueue(f"q/{name}", command_id=f"again-{name}"))
    return reply.get("state") or reply["result"]


async def copy_into(house, folder, partition=0):
    """Update the copy of a partition in a folder, as a standby does."""
    replica = Replica(house.log, house.topics, partition, folder)
    try:
        await replica.update(await checkpoint_at_end(house.log, replica.reader.state), None)
    finally:
        await replica.close()


async def make_older(house, folder, seconds):
    store = Store.open(folder / f"{house.topics.prefix}-0")
    store.checkpoint.saved_at -= seconds
    store.write({}, store.checkpoint)
    await store.close()


def stores(house, folder):
    return set(disk.store_sizes(folder, house.topics.prefix))


@on_every_log
async def test_a_standby_takes_over_without_reading_the_ended_jobs_again(house, tmp_path, begins):
    stop_owner, owner = asyncio.Event(), replace(await house.engine(), store=tmp_path / "owner")
    owning = asyncio.create_task(owner.run(stop_owner))
    await end_jobs(house, "early")
    async with engine_on(house, tmp_path / "standby") as standby:
        await until(lambda: not standby.is_warming)
        await end_jobs(house, "late")
        assert (owner.serving, standby.serving, standby.is_ready) == ({0}, set(), True)
        begins.clear()
        stop_owner.set()
        await owning
        assert [await result_of(house, name) for name in ("early", "late")] == ["Cancelled"] * 2
    assert begins
    assert None not in begins


@on_every_log
async def test_the_owner_serves_until_an_engine_with_an_empty_disk_has_copied(wide_house, tmp_path, may_copy):
    house = wide_house
    async with engine_on(house, tmp_path / "a") as owner:
        await until(lambda: len(owner.serving) == 4)
        may_copy.clear()
        async with engine_on(house, tmp_path / "b") as new:
            await until(lambda: new.is_at_work and len(stores(house, tmp_path / "b")) == 4)
            await end_jobs(house, "meanwhile")
            assert (len(owner.serving), new.serving, new.is_ready, new.is_warming) == (4, set(), False, True)
            may_copy.set()
            await until(lambda: len(owner.serving) == len(new.serving) == 2 and new.is_ready)
            assert await result_of(house, "meanwhile") == "Cancelled"
            assert owner.counters.failures == new.counters.failures == 0


async def test_with_the_setting_off_an_engine_has_only_its_own_partitions_on_disk(wide_house, tmp_path):
    house = wide_house
    async with engine_on(house, tmp_path / "a", keeps_copies=False) as first:
        await until(lambda: len(first.serving) == 4)
        async with engine_on(house, tmp_path / "b", keeps_copies=False) as second:
            await until(lambda: len(second.serving) == 2 and not second.is_warming)
            assert stores(house, tmp_path / "b") == second.serving


async def test_one_of_many_engines_keeps_two_shares(cluster, tmp_path):
    house, engines = await House.build(cluster, partitions=8), []
    async with AsyncExitStack() as stack:
        for name in "abcd":
            engine = engine_on(house, tmp_path / name, settings=replace(FAST, copy_interval=15))
            engines.append(await stack.enter_async_context(engine))
            await until(lambda: engines[-1].is_ready and not engines[-1].is_warming)
        await until(lambda: [len(engine.serving) for engine in engines] == [2] * 4)
        assert len(stores(house, tmp_path / "d")) <= 6


async def test_engines_that_share_a_folder_do_not_take_each_others_stores(house, tmp_path, begins):
    async with engine_on(house, tmp_path):
        await end_jobs(house, "early")
    async with engine_on(house, tmp_path) as a, engine_on(house, tmp_path) as b:
        await until(lambda: not a.is_warming and not b.is_warming)
        assert await result_of(house, "early") == "Cancelled"
    assert begins.count(None) == 2, "the first engine, and the second store in the folder"


async def test_of_the_stores_that_engines_have_left_in_a_folder_the_newest_is_used(house, tmp_path, begins):
    async with engine_on(house, tmp_path):
        await end_jobs(house, "early")
    (store,) = tmp_path.iterdir()
    store.rename(f"{store}-1")
    async with engine_on(house, tmp_path):
        assert await result_of(house, "early") == "Cancelled"
    assert begins[-1] is not None


@on_every_log
async def test_an_interrupted_takeover_continues_where_it_was(house, tmp_path, begins, monkeypatch):
    async with house.running():
        await end_jobs(house, *range(6))
    reached = []

    async def interrupted(*arguments, begin):
        async with aclosing(scan(*arguments, begin=begin)) as parts:
            async for records, offset in parts:
                yield records, offset
                if any(record.key == b"q/2" for record in records):
                    reached.append(offset)
                    raise LogUnavailable("The log has gone away.")

    with monkeypatch.context() as patch:
        patch.setattr("tidelog.inspection.state_reader.scan", interrupted)
        with pytest.raises(LogUnavailable):
            await house.take_over(tmp_path)
    await house.cluster.compact()
    async with engine_on(house, tmp_path):
        assert [await result_of(house, name) for name in range(6)] == ["Cancelled"] * 6
    assert begins[-1:] == reached


async def test_a_restart_does_not_read_the_remembered_keys(tmp_path, monkeypatch):
    store = Store.open(tmp_path / "store-0")
    store.write({"#1": b'{"version":1,"first":1,"at":"2026-01-01T00:00:00Z","digests":""}', "%q/s": b"{}"})
    read, real = [], Store._scan  # noqa: SLF001  only the rows that it reads show the cost

    def counted(*arguments):
        for row in real(*arguments):
            read.append(row[0])
            yield row

    monkeypatch.setattr(Store, "_scan", counted)
    assert [key for key, _ in store.entries()] == ["%q/s"]
    assert read == [b"t%q/s"]
    await store.close()


@pytest.mark.parametrize("cluster", ["kafka"], indirect=True)
@pytest.mark.parametrize(
    ("hours", "is_denied", "is_used"), [(14, False, True), (24, False, False), (1, True, False)]
)
async def test_on_kafka_a_store_is_used_for_as_long_as_the_topic_keeps_tombstones(
    house, tmp_path, begins, monkeypatch, hours, is_denied, is_used
):
    async def deny(_names):
        (error := LogError("This needs DescribeConfigs.")).is_denied = True
        raise error

    async with house.running():
        await end_jobs(house, "early")
    await copy_into(house, tmp_path)
    await make_older(house, tmp_path, hours * HOUR)
    if is_denied:
        monkeypatch.setattr(house.log, "describe_topics", deny)
    await (await house.take_over(tmp_path)).close()
    assert (begins[-1] is not None) is is_used


@pytest.mark.parametrize("cluster", ["memory", "kafka"], indirect=True)
async def test_a_copy_lacks_the_entries_of_an_aborted_transaction(house, tmp_path, begins):
    async with house.running():
        await end_jobs(house, "early")
    entries = await house.state()
    records = [
        NewRecord(house.topics.state, 0, b"q/early", None),
        NewRecord(house.topics.state, 0, b"q/ghost", entries["q/early"].replace(b"early", b"ghost")),
        NewRecord(house.topics.state, 0, b"@position", entries["@position"]),
    ]
    async with open_transaction(house, records):
        copying = asyncio.create_task(copy_into(house, tmp_path))
        await until(lambda: bool(stores(house, tmp_path)))
        await (await house.log.writer(house.topics.transactional_id(0))).close()
        await copying
    async with engine_on(house, tmp_path):
        assert [await result_of(house, name) for name in ("early", "ghost")] == ["Cancelled", "Ok"]
    assert begins[-1] is not None


@asynccontextmanager
async def open_transaction(house, records):
    """Write records as an owner that dies before its commit."""
    name = house.topics.transactional_id(0)
    if not house.log.is_shared:
        house.log.store.begin(records, (name, house.log.store.open_writer(name)))
        yield
        return
    producer = AIOKafkaProducer(
        bootstrap_servers=house.log.address.removeprefix("kafka://"), transactional_id=name
    )
    await producer.start()
    try:
        await producer.begin_transaction()
        for record in records:
            await producer.send_and_wait(record.topic, record.value, record.key, partition=0)
        yield
    finally:
        await producer.stop()


async def test_a_copy_that_has_read_what_the_log_has_lost_since_is_not_continued(house, tmp_path):
    """As after a failover to an asynchronous replica. The lost transactions have no events."""
    async with house.running():
        await end_jobs(house, "early")
    state = TopicPartition(house.topics.state, 0)
    kept = await read_to_end(house.log, state.topic)
    await house.append(*[NewRecord(state.topic, 0, kept[-1].key, kept[-1].value)] * 6)
    await copy_into(house, tmp_path)
    replica = await House.build(type(house.cluster)())
    try:
        replica.topics = house.topics
        await replica.log.create_topics(house.topics.specs(1, REPLY_PARTITIONS))
        for topic in (house.topics.commands, house.topics.transitions, house.topics.state):
            records = kept if topic == state.topic else await read_to_end(house.log, topic)
            await replica.append(*(NewRecord(topic, 0, one.key, one.value) for one in records))
        async with replica.running():
            await end_jobs(replica, *range(4))
        async with engine_on(replica, tmp_path):
            assert [await result_of(replica, name) for name in range(4)] == ["Cancelled"] * 4
    finally:
        await replica.cluster.close()


async def test_an_owner_whose_store_is_lost_leaves_its_partition_to_the_standby(house, tmp_path, monkeypatch):
    async with engine_on(house, tmp_path / "a", settings=IMPATIENT) as owner:
        await end_jobs(house, "early")
        async with engine_on(house, tmp_path / "b") as standby:
            await until(lambda: not standby.is_warming)

            async def slow_from_the_start(*arguments, begin):
                if begin is None:
                    await asyncio.Event().wait()
                async for part in scan(*arguments, begin=begin):
                    yield part

            monkeypatch.setattr("tidelog.inspection.state_reader.scan", slow_from_the_start)
            shutil.rmtree(tmp_path / "a")
            await (await house.log.writer(house.topics.transactional_id(0))).close()
            assert await result_of(house, "early") == "Cancelled"
            assert (owner.serving, standby.serving) == (set(), {0})


async def test_an_owner_that_has_just_begun_to_read_keeps_its_partition(house, tmp_path, monkeypatch):
    async with house.running():
        await end_jobs(house, "early")
    reading, may_read = asyncio.Event(), asyncio.Event()

    async def first_read_waits(*arguments, begin):
        if not reading.is_set():
            reading.set()
            await may_read.wait()
        async for part in scan(*arguments, begin=begin):
            yield part

    monkeypatch.setattr("tidelog.inspection.state_reader.scan", first_read_waits)
    async with engine_on(house, tmp_path / "a", settings=replace(FAST, cold=HOUR)) as owner:
        await until(reading.is_set)
        async with engine_on(house, tmp_path / "b") as standby:
            await until(lambda: not standby.is_warming)
            may_read.set()
            await until(lambda: owner.serving | standby.serving == {0})
            assert (owner.serving, standby.counters.takeovers) == ({0}, 0)


async def test_a_damaged_copy_is_read_again(house, tmp_path, monkeypatch, begins, caplog):
    damage = tmp_path / f"b/{house.topics.prefix}-0/damage"
    fail_writes(monkeypatch, damage, "Corruption: block checksum mismatch")
    async with AsyncExitStack() as owning:
        await owning.enter_async_context(engine_on(house, tmp_path / "a"))
        await end_jobs(house, "early")
        async with engine_on(house, tmp_path / "b") as standby:
            await until(lambda: not standby.is_warming)
            begins.clear()
            damage.touch()
            await until(lambda: None in begins)
            await owning.aclose()
            assert await result_of(house, "early") == "Cancelled"
    assert "no recent copy of partition 0" in caplog.text


@pytest.mark.parametrize("cluster", ["memory", "postgres", "kafka"], indirect=True)
async def test_a_copy_gives_way_on_a_short_disk_and_the_operator_is_told(
    cluster, tmp_path, monkeypatch, caplog
):
    house, free = await House.build(cluster, partitions=2), 2**40
    monkeypatch.setattr(
        disk, "room", lambda folder: disk.DiskSpace(free if folder.name == "b" else 2**40, 2**40)
    )
    monkeypatch.setattr("tidelog.roles.engine.copies._LARGE_BYTES", 1)

    async def until_doctor_says(*messages):
        async with asyncio.timeout(SECONDS):
            while True:
                (group,) = await house.log.groups(house.topics.engine_group)
                found = [finding.message.partition(",")[0] for finding in judge_standbys(group)]
                assert {(each.check, each.name) for each in judge_standbys(group)} <= {("owners", "standbys")}
                metric = [value for name, _, value in EngineMetrics(owner).read() if name is WITHOUT_STANDBY]
                if group.is_stable and (found, metric) == (list(messages), [len(messages)]):
                    return
                await asyncio.sleep(0.02)

    async with engine_on(house, tmp_path / "a") as owner:
        await end_jobs(house, "early")
        async with engine_on(house, tmp_path / "b") as standby:
            await until(lambda: not standby.is_warming and len(standby.serving) == len(owner.serving) == 1)
            free = 100
            await until_doctor_says(f"no other engine has a recent copy of partition {min(owner.serving)}")
            await until(lambda: "MB are free on the disk of" in caplog.text)
            await until(lambda: stores(house, tmp_path / "b") == standby.serving)
            gauges = list(EngineMetrics(standby).read())
            assert (DISK_FREE, (), 100) in gauges
            assert (DISK_SIZE, (), 2**40) in gauges
            free = 2**40
            await until_doctor_says()
            assert stores(house, tmp_path / "b") == {0, 1}


async def test_a_copy_from_before_a_restart_gives_way_too(cluster, tmp_path, monkeypatch):
    house, folder = await House.build(cluster, partitions=2), tmp_path / "b"
    async with engine_on(house, tmp_path / "a") as other:
        await until(lambda: len(other.serving) == 2)
        for partition in range(2):
            await copy_into(house, folder, partition)
        monkeypatch.setattr(disk, "room", lambda _: disk.DiskSpace(100, 2**40))
        async with engine_on(house, folder) as again:
            await until(lambda: len(again.serving) == 1 and stores(house, folder) == again.serving)


async def test_a_copy_that_is_read_again_does_not_count_as_ready(house, tmp_path, monkeypatch):
    reading = asyncio.Event()

    async def never_ends(*_, begin):
        assert begin is None
        reading.set()
        yield await asyncio.Future()

    async def ready_engines():
        (group,) = await house.log.groups(house.topics.engine_group)
        return sum(0 in member.copies.ready for member in group.members)

    async with engine_on(house, tmp_path / "a"):
        await end_jobs(house, "early")
        async with engine_on(house, tmp_path / "b") as standby:
            await until(lambda: not standby.is_warming)
            assert await ready_engines() == 2
            monkeypatch.setattr(Replica, "_is_usable", AsyncMock(return_value=False))
            monkeypatch.setattr("tidelog.inspection.state_reader.scan", never_ends)
            await end_jobs(house, "late")
            await until(reading.is_set)
            async with asyncio.timeout(RECENT_SECONDS / 2):  # after that, any copy is too old
                while await ready_engines() == 2:  # noqa: ASYNC110  the log has no event to wait for
                    await asyncio.sleep(0.01)
            assert await ready_engines() == 1


async def test_after_a_crash_an_engine_keeps_its_only_store_on_a_short_disk(
    house, tmp_path, monkeypatch, begins
):
    async with engine_on(house, tmp_path):
        await end_jobs(house, "early")
    monkeypatch.setattr(disk, "room", lambda _: disk.DiskSpace(100, 2**40))
    dead = await house.log.join_with_copies(
        house.topics.engine_group, house.topics.commands, Copies(frozenset({0}))
    )
    async with engine_on(house, tmp_path) as engine:
        await until(lambda: not engine.is_warming)
        await dead.close()
        assert await result_of(house, "early") == "Cancelled"
    assert begins.count(None) == 1


async def test_an_owner_whose_store_is_far_behind_leaves_its_partition_to_a_ready_engine(
    house, tmp_path, monkeypatch
):
    async with engine_on(house, tmp_path / "behind"):
        await end_jobs(house, "early")
    await make_older(house, tmp_path / "behind", 600)
    async with engine_on(house, tmp_path / "recent"):
        await end_jobs(house, *range(4))
    reading = asyncio.Event()

    async def first_read_is_slow(*arguments, begin):
        is_first = not reading.is_set()
        async with aclosing(scan(*arguments, begin=begin)) as parts:
            async for part in parts:
                yield part
                if is_first and any(record.key == b"q/1" for record in part[0]):
                    reading.set()
                    await asyncio.Event().wait()

    monkeypatch.setattr("tidelog.inspection.state_reader.scan", first_read_is_slow)
    async with engine_on(house, tmp_path / "behind", settings=IMPATIENT):
        await until(reading.is_set)
        async with engine_on(house, tmp_path / "recent"):
            assert await result_of(house, 3) == "Cancelled"


async def test_a_copy_that_takes_longer_than_the_tombstones_last_is_reported(
    house, tmp_path, monkeypatch, caplog
):
    async def long_ago(log, source):
        end = await checkpoint_at_end(log, source)
        end.saved_at -= 0.6 * HOUR
        return end

    monkeypatch.setattr("tidelog.roles.engine.copies.checkpoint_at_end", long_ago)
    monkeypatch.setattr("tidelog.roles.engine.replica._check_not_suspended", lambda _: 0)
    async with engine_on(house, tmp_path / "a"):
        await end_jobs(house, "early")
        async with engine_on(house, tmp_path / "b"):
            await until(lambda: "36 minutes behind when the read ended" in caplog.text)


@pytest.mark.parametrize("cluster", ["postgres"], indirect=True)
async def test_postgres_keeps_the_tombstones_for_a_copy_that_takes_hours(
    house, tmp_path, monkeypatch, begins
):
    async with house.running():
        await end_jobs(house, *range(60))
    database, producer, passed = await asyncpg.connect(house.log.address), await house.log.producer(), 0
    clock = SimpleNamespace(time=lambda: time.time() + passed, monotonic=time.monotonic, sleep=time.sleep)
    for module in ("replica", "store"):
        monkeypatch.setattr(f"tidelog.roles.engine.{module}.time", clock)

    @asynccontextmanager
    async def slow_turn():
        """Each part takes five minutes. The first job is purged once the copy has read it."""
        nonlocal passed
        yield
        if replica.store.find("q/0") is not None and not purges:
            purges.append(NewRecord(house.topics.state, 0, b"q/0", None))
            await producer.append(purges, timeout=SECONDS)
        passed += 300
        await database.execute("UPDATE tidelog_log.packing SET horizon_at = horizon_at - 300000")
        await house.log.clean()

    replica, purges = Replica(house.log, house.topics, 0, tmp_path), []
    async with AsyncExitStack() as stack:
        stack.push_async_callback(database.close)
        stack.push_async_callback(replica.close)
        await replica.update(await checkpoint_at_end(house.log, replica.reader.state), None, slow_turn)
        assert passed > 2 * HOUR
        await replica.update(await checkpoint_at_end(house.log, replica.reader.state), None)
        assert begins[-1] is not None
        assert [replica.store.find(job_id) is None for job_id in ("q/0", "q/1")] == [True, False]


@pytest.mark.parametrize(("behind", "is_cold"), [(60, False), (600, True)])
async def test_a_store_turns_cold_only_if_it_is_minutes_behind(house, tmp_path, behind, is_cold):
    async with house.running():
        await end_jobs(house, "early")
        await copy_into(house, tmp_path)
        await end_jobs(house, "late")
    await make_older(house, tmp_path, behind)
    replica, seen = Replica(house.log, house.topics, 0, tmp_path), set()
    end = await checkpoint_at_end(house.log, replica.reader.state)
    await replica.update(end, None, lambda: nullcontext(seen.add(replica.is_cold)))
    await replica.close()
    assert seen == {is_cold}


async def test_a_copy_outlasts_the_takeovers_of_an_owner_that_keeps_failing(house, tmp_path, begins):
    async with house.running():
        await end_jobs(house, "early")
    await copy_into(house, tmp_path)
    for _ in range(6):
        async with house.running():
            pass
    await copy_into(house, tmp_path)
    assert begins[-1] is not None


async def test_an_engine_that_gets_nothing_at_first_keeps_its_old_stores(house, tmp_path, monkeypatch):
    """A broker that has just started reports no topics, so the group has no partitions to assign."""
    async with engine_on(house, tmp_path):
        await end_jobs(house, "early")
    monkeypatch.setattr("tidelog.roles.engine.reserve._UNUSED_SECONDS", 0.0)
    monkeypatch.setattr("tests.log.memory.store.share_out", lambda _, members, __: share_out([], members, {}))
    async with engine_on(house, tmp_path) as engine:
        await until(lambda: engine.is_ready)
    assert stores(house, tmp_path) == {0}


async def test_small_copies_are_kept_on_a_disk_with_little_room(wide_house, tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "room", lambda _: disk.DiskSpace(100 * 2**20, 2**40))
    async with engine_on(wide_house, tmp_path / "a") as a, engine_on(wide_house, tmp_path / "b") as b:
        await until(lambda: len(a.serving) == len(b.serving) == 2 and not b.is_warming)
        assert len(stores(wide_house, tmp_path / "b")) == 4


async def test_copies_wait_while_the_event_loop_is_busy(house, tmp_path, monkeypatch):
    is_busy, looks = True, []

    def thread_time():
        looks.append(time.monotonic())
        return 2 * looks[-1] if is_busy else 0.0

    async with house.running():
        await end_jobs(house, *range(6))
        monkeypatch.setattr("tidelog.roles.engine.cpu_share.thread_time", thread_time)
        monkeypatch.setattr("tidelog.roles.engine.cpu_share._LOOK_SECONDS", 1e-9)
        async with engine_on(house, tmp_path) as standby:
            await until(lambda: len(looks) > 100)
            assert standby.is_warming
            is_busy = False
            await until(lambda: not standby.is_warming)
