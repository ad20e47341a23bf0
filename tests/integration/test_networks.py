"""A slow network makes Tidelog slow, not stuck. A distant log costs short commands few round trips."""

from __future__ import annotations

import asyncio
import os
import sys
from base64 import b64encode
from subprocess import PIPE
from uuid import uuid4

import pytest
from tests.at_work import at_work
from tests.providers.proxy import Proxy

from tidelog import NewJob
from tidelog.client.client import Client
from tidelog.inspection.lag import wait_until_fresh
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, OutcomeUnknown, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector import Projector
from tidelog_projections.projection import Projection

TWO_MBIT = 250_000
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the progress of a transfer")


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
        proxy.rate, proxy.delay = TWO_MBIT, 3_600
        with pytest.raises(OutcomeUnknown):
            await producer.append([record], timeout=3)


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
        while await wait_until_fresh(near, topics.transitions, projection, None):
            pass
        settings = {
            "TIDELOG_LOG": proxy.dsn,
            "TIDELOG_POSTGRES": postgres_dsn if near.is_shared else proxy.dsn,
            "TIDELOG_PREFIX": topics.prefix,
            "TIDELOG_PARTITIONS": "48",
        }

        async def run(*words, expected):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "tidelog", *words, env=os.environ | settings, cwd=tmp_path, stdout=PIPE
            )
            assert expected in (await process.communicate())[0]
            return proxy.round_trips

        proxy.delay = 0.1
        await assert_round_trips(proxy, 50, lambda: run("doctor", expected=b"no pending commands"))
        await assert_round_trips(proxy, 50, lambda: run("why", job_id, expected=b"is Scheduled"))
