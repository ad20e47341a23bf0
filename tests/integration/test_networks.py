"""A slow network makes Tidelog slow, not stuck. A distant log costs short commands few round trips."""

import asyncio
import os
import sys
from base64 import b64encode
from contextlib import AsyncExitStack
from subprocess import PIPE
from uuid import uuid4

import asyncpg
import pytest
from tests.at_work import BOUND, at_work
from tests.providers.proxy import Proxy
from tests.providers.waiting import until

from tidelog import App, NewJob, StrictContext
from tidelog.admin.doctor.engines import check_clocks
from tidelog.admin.doctor.findings import CheckContext
from tidelog.client.client import Client
from tidelog.inspection.lag import end_of_events, projection_lags
from tidelog.log.address import open_log
from tidelog.log.port import LogUnavailable, NewRecord, OutcomeUnknown, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector import Projector
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.roles.worker.worker import Worker
from tidelog.util.together import meanwhile
from tidelog_projections.projection import Projection
from tidelog_projections.tables.position import ProjectionPosition

TWO_MBIT = 250_000
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the progress of a transfer")


async def is_behind(log, topics, projection) -> bool:
    """Whether the tables do not catch up with the log within seconds."""
    for partition in range(await log.partitions(topics.transitions)):
        end = await end_of_events(log, topics.transitions, partition)
        if not await projection.wait_for_offset(partition, end, timeout=2):
            return True
    return False


@pytest.fixture(params=["postgres", "kafka"])
def address(request, postgres_dsn, kafka):
    return postgres_dsn if request.param == "postgres" else f"kafka://{kafka.address}"


@pytest.fixture
async def near(address):
    async with await open_log(address) as log:
        yield log


@pytest.fixture
async def proxy(address):
    async with Proxy.running(address) as proxy:
        yield proxy


async def new_topics(log, partitions):
    topics = Topics(f"t-{uuid4().hex}")
    await log.create_topics(topics.specs(partitions, 4))
    return topics


async def assert_round_trips(proxy, most, count):
    """Check the best of a few runs, because a stall of this host puts independent requests in sequence."""
    counts = []
    for _ in range(4):
        proxy.round_trips = 0
        counts.append(await count())
        if counts[-1] <= most:
            return
        proxy.delay *= 1.5
    pytest.fail(f"It took {counts} round trips.")


async def output_of(words, settings, folder):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tidelog", *words, env=os.environ | settings, cwd=folder, stdout=PIPE
    )
    return (await process.communicate())[0]


def jobs(count, size=0):
    """Jobs in many queues, with payloads that hardly compress."""
    return [NewJob("work", b64encode(os.urandom(size)).decode(), queue=f"q{n % 96}") for n in range(count)]


@on_linux
@pytest.mark.long
async def test_a_transfer_may_outlast_its_timeout_until_it_stops(near, proxy):
    tp = TopicPartition((await new_topics(near, 1)).commands, 0)
    record = NewRecord(*tp, b"key", os.urandom(990_000))
    async with await open_log(proxy.dsn) as far:
        producer = await far.producer()
        proxy.rate = 45_000
        await producer.append([record], timeout=10)
        assert (await newest_records(far, [tp], timeout=10))[tp].value == record.value
        proxy.rate, proxy.uploaded = TWO_MBIT, 0
        append = asyncio.create_task(producer.append([record], timeout=3))
        # A server that is silent earlier may not get the record.
        await until(lambda: proxy.uploaded > 10_000 or append.done(), BOUND)
        proxy.delay = 3_600
        with pytest.raises(OutcomeUnknown):
            await append


@on_linux
@pytest.mark.long
@pytest.mark.timeout(600)
async def test_an_import_its_backlog_and_a_takeover_finish_at_2_mbit(near, proxy):
    topics = await new_topics(near, 4)
    proxy.rate = TWO_MBIT
    async with await open_log(proxy.dsn) as far, Client.open(far, topics) as client:
        await client.send_many(jobs(600, 7_500))
    async with Client.open(near, topics) as client:
        for _ in range(2):  # the second engine has no store, and reads all jobs
            async with await open_log(proxy.dsn) as far, at_work(Engine(far, topics)):
                assert len(await client.enqueue_many(jobs(96), timeout=240)) == 96


@on_linux
@pytest.mark.long
@pytest.mark.timeout(600)
async def test_an_enqueue_of_several_chunks_finishes_at_2_mbit(near, proxy):
    topics = await new_topics(near, 4)
    proxy.rate = TWO_MBIT
    async with (
        at_work(Engine(near, topics)),
        await open_log(proxy.dsn) as far,
        Client.open(far, topics) as client,
    ):
        await client.enqueue_many(jobs(96))
        assert len(await client.enqueue_many(jobs(1_300, 7_500))) == 1_300


@on_linux
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("address", ["postgres"], indirect=True)
@pytest.mark.parametrize("command", ["record_step", "report"])
async def test_many_large_values_at_once_and_a_takeover_cause_few_repeats_at_2_mbit(near, proxy, command):
    topics, app, ran = await new_topics(near, 1), App(), []

    def fetch() -> str:
        ran.append(None)
        return b64encode(os.urandom(37_500)).decode()

    @app.job("work")
    async def work(ctx: StrictContext) -> str | None:
        if command == "report":
            return fetch()
        await ctx.step("fetch", fetch)
        return None

    proxy.rate = TWO_MBIT
    async with (
        AsyncExitStack() as engine,
        Client.open(near, topics) as client,
        await open_log(proxy.dsn) as far,
        Client.open(far, topics) as own,
    ):
        await engine.enter_async_context(at_work(Engine(near, topics)))
        await client.enqueue_many([work.job() for _ in range(200)])
        reader, succeeded = await near.reader({TopicPartition(topics.transitions, 0): 0}), 0
        options = {"registry": app.registry, "topics": topics, "settings": WorkerSettings(concurrency=100)}
        worker = Worker(open_log=lambda: open_log(proxy.dsn), client=own, **options)
        async with at_work(worker), asyncio.timeout(150):
            for count in (1, 200):
                while succeeded < count:
                    records = await reader.read(max_records=1_000, timeout=1)
                    succeeded += sum(b'"type":"succeeded"' in record.value for record in records)
                await engine.aclose()
                await engine.enter_async_context(at_work(Engine(near, topics)))
    commands, size = await near.reader({TopicPartition(topics.commands, 0): 0}), 0
    while records := await commands.read(max_records=1_000, timeout=1):
        size += sum(len(record.value) for record in records)
    assert len(ran) == 200
    assert size < 1.5 * 200 * 50_000


@pytest.mark.long
@pytest.mark.parametrize("address", ["kafka"], indirect=True)
@pytest.mark.parametrize("mbit", [4, 20])
async def test_a_series_of_short_requests_may_outlast_the_timeout(near, proxy, mbit):
    topic = (await new_topics(near, 1)).commands
    async with await open_log(proxy.dsn) as far:
        producer = await far.producer()
        proxy.rate = mbit * 125_000
        await producer.append([NewRecord(topic, 0, b"key", os.urandom(510_000))] * 2 * mbit, timeout=5)


@pytest.mark.long
@pytest.mark.parametrize("address", ["postgres"], indirect=True)
async def test_a_slow_server_gets_full_batches(near, proxy):
    tp = TopicPartition((await new_topics(near, 1)).commands, 0)
    records = [NewRecord(*tp, b"key", b"small")]
    async with await open_log(proxy.dsn) as far:
        writer, reader = await far.writer("writer"), await far.reader({tp: 0})
        await writer.append(records, timeout=60)
        proxy.delay = 1.6
        assert await reader.read(max_records=1, timeout=60)
        proxy.delay = 3.2
        await writer.append(records, timeout=60)
        proxy.delay = 0
        assert far.traffic.transactions.size >= 4 * 1024 * 1024
        assert far.traffic.reads.size >= 8 * 1024 * 1024


@on_linux
@pytest.mark.long
@pytest.mark.parametrize("address", ["postgres"], indirect=True)
async def test_a_silent_request_times_out_while_another_one_makes_progress(near, proxy, postgres_dsn):
    topic = (await new_topics(near, 1)).commands
    locker = await asyncpg.connect(postgres_dsn)
    try:
        async with await open_log(proxy.dsn) as far:
            producer = await far.producer()
            await locker.execute("BEGIN; LOCK tidelog_log.groups")
            proxy.rate = TWO_MBIT
            records = [NewRecord(topic, 0, b"key", os.urandom(900_000)) for _ in range(12)]
            async with meanwhile(producer.append(records, timeout=10)) as upload:
                with pytest.raises(LogUnavailable, match="no response within 10 s"):
                    await far.groups("")
                assert not upload.done()
                proxy.rate = float("inf")
                await upload
    finally:
        await locker.close()


async def test_the_check_of_clocks_downloads_no_commands(near, proxy):
    topics = await new_topics(near, 1)
    async with Client.open(near, topics) as client, await open_log(proxy.dsn) as far:
        await client.send_many(jobs(100, 7_500))
        await check_clocks(CheckContext(far, topics, 1))
    assert proxy.downloaded < 100_000


async def test_lagging_partitions_share_their_requests(near, proxy):
    topic = (await new_topics(near, 16)).transitions
    records = [NewRecord(topic, number % 16, b"key", b"{}") for number in range(1_600)]
    await (await near.producer()).append(records, timeout=60)
    positions = {number: ProjectionPosition(number, next_offset=1) for number in range(16)}
    async with await open_log(proxy.dsn) as far:
        proxy.delay = 0.02

        async def count():
            before = proxy.connections
            assert [lag.events for lag in await projection_lags(far, topic, positions, positions)] == [
                99
            ] * 16
            assert proxy.connections - before < 16
            return proxy.round_trips

        await assert_round_trips(proxy, 40 if near.is_shared else 15, count)


@pytest.mark.long
@pytest.mark.parametrize("address", ["postgres"], indirect=True)
async def test_doctor_and_why_work_with_few_connections(near, proxy, postgres_dsn, tmp_path):
    topics, role = await new_topics(near, 4), f"role_{uuid4().hex}"
    dsn = f"postgresql://{role}:secret@{proxy.dsn.partition('@')[2]}"
    settings = {"TIDELOG_LOG": dsn, "TIDELOG_POSTGRES": dsn, "TIDELOG_PREFIX": topics.prefix}
    admin = await asyncpg.connect(postgres_dsn)
    await admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'secret' IN ROLE CURRENT_USER")
    try:
        async with (
            await Projection.connect(postgres_dsn, migrate=True) as projection,
            at_work(Engine(near, topics)),
            at_work(Projector(near, topics, projection)),
            Client.open(near, topics) as client,
        ):
            waiting, ended = await client.enqueue_many(jobs(2), timeout=120)
            await client.cancel(ended)
            while await is_behind(near, topics, projection):
                pass
            proxy.delay = 0.02
            for limit, words, expected in [
                (2, ["why", waiting], b"is Scheduled"),
                (2, ["why", ended], b"ancelled"),
                (3, ["doctor"], b"no pending commands"),
                (9, ["doctor"], b"no pending commands"),
            ]:
                while await admin.fetch("SELECT FROM pg_stat_activity WHERE usename = $1", role):
                    pass
                await admin.execute(f"ALTER ROLE {role} CONNECTION LIMIT {limit}")
                output = await output_of(words, settings, tmp_path)
                assert expected in output
                assert b"too many" not in b" ".join(output.split())
    finally:
        await admin.execute(f"DROP ROLE {role}")
        await admin.close()


async def test_the_first_enqueue_takes_few_round_trips(near, proxy):
    topics = await new_topics(near, 1)
    async with at_work(Engine(near, topics)), Client.open(near, topics) as client:
        await client.enqueue_many(jobs(1))
        proxy.delay = 0.05

        async def enqueue():
            async with await open_log(proxy.dsn, create=False) as far, Client.open(far, topics) as first:
                await first.enqueue_many(jobs(1))
                return proxy.round_trips

        await assert_round_trips(proxy, 21 if near.is_shared else 24, enqueue)


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_doctor_and_why_take_few_round_trips_with_many_partitions(near, proxy, postgres_dsn, tmp_path):
    topics = await new_topics(near, 48)
    async with (
        await Projection.connect(postgres_dsn, migrate=True) as projection,
        at_work(Engine(near, topics)),
        at_work(Projector(near, topics, projection)),
        Client.open(near, topics) as client,
    ):
        job_id, *_ = await client.enqueue_many(jobs(96), timeout=120)
        while await is_behind(near, topics, projection):
            pass
        settings = {
            "TIDELOG_LOG": proxy.dsn,
            "TIDELOG_POSTGRES": postgres_dsn if near.is_shared else proxy.dsn,
            "TIDELOG_PREFIX": topics.prefix,
            "TIDELOG_PARTITIONS": "48",
        }

        async def run(*words, expected):
            assert expected in await output_of(words, settings, tmp_path)
            return proxy.round_trips

        proxy.delay = 0.1
        await assert_round_trips(proxy, 50, lambda: run("doctor", expected=b"no pending commands"))
        await assert_round_trips(proxy, 50, lambda: run("why", job_id, expected=b"is Scheduled"))
