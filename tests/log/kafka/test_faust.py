"""Faust apps count events rightly, although each transaction leaves a gap in the offsets."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace
from tests.events.samples import LIFE
from tests.providers.kafka_cluster import Cluster
from tests.providers.ports import free_ports
from tests.providers.waiting import until

from tidelog.log.address import open_log
from tidelog.log.port import Log, NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog_events.codec import encode_transition

WAIT_SECONDS = 90.0
NO_PERIODIC_COMMITS = {"broker_commit_interval": 3600}
"""Such a commit could hide that a stop or a rebalance makes none."""
SHORT_SESSION = {"broker_session_timeout": 6, "broker_heartbeat_interval": 0.5}
"""By default, the group waits a minute for a killed worker."""
HEAD = """\
import asyncio, json, os
from tidelog.observer.faust import faust_app, transition_topic
from tidelog.settings import Settings

settings = Settings()
app = faust_app(settings, settings.prefix, topic_partitions=2, **json.loads(os.environ["OPTIONS"]))
events = transition_topic(app, settings)

def note(name, number):
    with open(name, "a") as file:
        print(number, file=file)
"""
TWO_AGENTS = """
from faust.transport.drivers.aiokafka import Consumer

async def seek_slowly(self, seek=Consumer.seek_to_committed):
    await asyncio.sleep(2)  # a busy broker; records can be fetched meanwhile
    return await seek(self)

Consumer.seek_to_committed = seek_slowly
counts = app.Table("counts", default=int)

@app.agent(events)
async def count(stream):
    async for event in stream:
        counts[str(event.partition)] += 1
        note("fast", event.sequence)
        note(f"count-{event.partition}", counts[str(event.partition)])

@app.agent(events)
async def follow(stream):
    async for event in stream:
        await asyncio.sleep(0.02)
        note("slow", event.sequence)
"""
HANGING = """
@app.agent(events, concurrency=3)
async def follow(stream):
    async for event in stream:
        if str(event.sequence) in os.environ.get("HANGS_AT", "").split():
            await asyncio.Event().wait()
        note("seen", event.sequence)
"""
COUNTING = """
counts = app.Table("counts", default=int)

@app.agent(events)
async def count(stream):
    async for event in stream:
        counts["all"] += 1
        note("seen", event.sequence)
"""
LATE_FETCH = """
from faust.transport.drivers.aiokafka import AIOKafkaConsumerThread as Thread, Consumer

async def fetch_late(*args, fetch=Thread._fetch_records, **options):
    await asyncio.sleep(2)  # the last fetch of the recovery runs after the seek
    return await fetch(*args, **options)

async def resume_late(self, seek=Consumer.seek_to_committed):
    offsets = await seek(self)
    await asyncio.sleep(4)
    return offsets

Thread._fetch_records, Consumer.seek_to_committed = fetch_late, resume_late
"""
LATE_PAUSE = """
from aiokafka.consumer.fetcher import Fetcher

async def fetch_long(self, partitions, fetch=Fetcher.fetched_records, **options):
    return await fetch(self, partitions, timeout=5)  # one fetch lasts through the rebalance

async def pause_late(revoked, assigned, rebalance=app.agents.on_rebalance):
    await asyncio.sleep(2)
    await rebalance(revoked, assigned)

Fetcher.fetched_records, app.agents.on_rebalance = fetch_long, pause_late
"""
VERSIONS = """
from aiokafka.protocol.fetch import FetchRequest

def build_and_note(request, version, build=FetchRequest.build):
    note("versions", version.API_VERSION)
    return build(request, version)

FetchRequest.build = build_and_note
"""
REFUSALS = """
from pytest import MonkeyPatch
from tests.log.kafka.refuser import Api, Code, Refuser

Refuser(MonkeyPatch()).refuse(Api.OFFSET_FETCH, Code[os.environ["REFUSAL"]], times=10)
"""
PAGE = """
@app.page("/counts/")
async def page(web, request):
    return web.json({})
"""


@dataclass
class Stream:
    """A Faust app in a folder, and the topic that it reads."""

    log: Log
    topics: Topics
    folder: Path
    options: dict[str, float] = field(default_factory=dict)
    """What a test changes of Faust's defaults."""

    async def write(self, numbers: range, partitions: int = 2) -> None:
        """Write an event with each number, in a transaction of its own."""
        writer = await self.log.writer(self.topics.transactional_id(0))
        for number in numbers:
            event = replace(LIFE[0], sequence=number, partition=number % partitions)
            record = NewRecord(self.topics.transitions, event.partition, b"key", encode_transition(event))
            await writer.append([record], timeout=30)
        await writer.close()

    @contextmanager
    def worker(self, agents: str, *options: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        (self.folder / "stream.py").write_text(HEAD + agents, encoding="utf-8")
        settings = {"TIDELOG_LOG": self.log.address, "TIDELOG_PREFIX": self.topics.prefix}
        settings["OPTIONS"] = json.dumps(self.options)
        command = [sys.executable, "-m", "faust", "-A", "stream", "worker", *options]
        with subprocess.Popen(command, cwd=self.folder, env=os.environ | settings | variables) as worker:
            try:
                yield worker
            finally:
                worker.kill()

    def seen(self, name: str) -> list[int]:
        file = self.folder / name
        return sorted(map(int, file.read_text().split())) if file.exists() else []

    async def committed(self, partition: int) -> int:
        tp = TopicPartition(self.topics.transitions, partition)
        return sum(group.committed.get(tp, 0) for group in await self.log.groups(self.topics.prefix))

    async def wait_for_members(self, count: int) -> None:
        async with asyncio.timeout(90):
            while True:
                groups = await self.log.groups(self.topics.prefix)
                if any(group.is_stable and len(group.members) == count for group in groups):
                    return
                await asyncio.sleep(0.1)


async def stop(worker: subprocess.Popen[bytes]) -> None:
    worker.terminate()
    await until(lambda: worker.poll() is not None, WAIT_SECONDS)


@pytest.fixture
async def stream(log: Log, topics: Topics, tmp_path: Path) -> Stream:
    await log.create_topics(topics.specs(2, 1))
    return Stream(log, topics, tmp_path)


@pytest.mark.parametrize(
    ("no_cython", "options"),
    [
        pytest.param("", {}, marks=pytest.mark.main_path),
        pytest.param("", NO_PERIODIC_COMMITS, marks=pytest.mark.long),
        pytest.param("1", NO_PERIODIC_COMMITS, marks=pytest.mark.long),
    ],
)
async def test_a_clean_restart_repeats_nothing(stream: Stream, no_cython: str, options, monkeypatch) -> None:
    stream.options = options
    monkeypatch.setenv("NO_CYTHON", no_cython)
    await stream.write(range(100))
    with stream.worker(TWO_AGENTS) as worker:
        await until(lambda: stream.seen("slow"), WAIT_SECONDS)  # the other agent is ahead
        await stop(worker)
    await stream.write(range(100, 110))
    with stream.worker(TWO_AGENTS) as worker:
        await until(lambda: {108, 109} <= set(stream.seen("slow")), WAIT_SECONDS)
        await stop(worker)
    assert stream.seen("fast") == stream.seen("slow") == list(range(110))
    assert stream.seen("count-0") == stream.seen("count-1") == list(range(1, 56))


@pytest.mark.long
async def test_a_restart_misses_no_event_while_a_table_is_recovered(stream: Stream) -> None:
    (port,) = free_ports(1)
    await stream.write(range(4))
    with stream.worker(on_port(port) + COUNTING + PAGE) as worker:
        await until(lambda: len(stream.seen("seen")) == 4, WAIT_SECONDS)
        await until(lambda: ports_of(worker) == [port], WAIT_SECONDS)  # an app with a page needs no option
        await stop(worker)
    await stream.write(range(4, 8))
    with stream.worker(COUNTING + LATE_FETCH):
        await until(lambda: len(stream.seen("seen")) == 8, WAIT_SECONDS)
    assert stream.seen("seen") == list(range(8))


@pytest.mark.long
async def test_a_takeover_misses_no_event_of_a_partition_without_a_commit(stream: Stream) -> None:
    stream.options = NO_PERIODIC_COMMITS | SHORT_SESSION
    with stream.worker(HANGING + LATE_PAUSE):
        with stream.worker(HANGING + LATE_PAUSE):
            await stream.wait_for_members(2)
        await stream.write(range(4))  # the killed worker still has its partition
        await until(lambda: len(stream.seen("seen")) == 4, WAIT_SECONDS)
    assert stream.seen("seen") == list(range(4))


@pytest.mark.long
async def test_a_refusal_of_its_offsets_repeats_nothing(stream: Stream, capfd) -> None:
    root = str(Path(__file__).parents[3])
    await stream.write(range(4))
    with stream.worker(HANGING) as worker:
        await until(lambda: len(stream.seen("seen")) == 4, WAIT_SECONDS)
        await stop(worker)
    await stream.write(range(4, 8))
    with stream.worker(HANGING + REFUSALS, PYTHONPATH=root, REFUSAL="COORDINATOR_LOAD_IN_PROGRESS") as worker:
        await until(lambda: {6, 7} <= set(stream.seen("seen")), WAIT_SECONDS)
        await stop(worker)
    assert stream.seen("seen") == list(range(8))
    with stream.worker(HANGING + REFUSALS, PYTHONPATH=root, REFUSAL="GROUP_AUTHORIZATION_FAILED") as worker:
        await until(lambda: worker.poll() is not None, WAIT_SECONDS)
    assert "GroupAuthorizationFailedError" in capfd.readouterr().err
    assert stream.seen("seen") == list(range(8))


def on_port(port: int) -> str:
    return f'app.conf.web_port, app.conf.web_bind = {port}, "127.0.0.1"\n'


def ports_of(worker: subprocess.Popen[bytes]) -> list[int]:
    connections = psutil.Process(worker.pid).net_connections()
    return [one.laddr.port for one in connections if one.status == psutil.CONN_LISTEN]


@pytest.mark.long
async def test_a_rebalance_repeats_nothing_and_a_port_is_opened_only_on_request(stream: Stream) -> None:
    stream.options = NO_PERIODIC_COMMITS
    (port,) = free_ports(1)
    await stream.write(range(20))
    with stream.worker(on_port(port) + HANGING) as first:
        await until(lambda: len(stream.seen("seen")) == 20, WAIT_SECONDS)
        assert ports_of(first) == []
        with stream.worker(on_port(port) + HANGING, "--with-web") as second:
            await stream.wait_for_members(2)
            await stream.write(range(20, 30))
            await until(lambda: {28, 29} <= set(stream.seen("seen")), WAIT_SECONDS)
            await until(lambda: ports_of(second) == [port], WAIT_SECONDS)
            await stop(second)
        await stop(first)
    assert stream.seen("seen") == list(range(30))


@pytest.mark.long
async def test_a_kill_misses_no_event_in_progress(log: Log, topics: Topics, tmp_path: Path) -> None:
    """Partition 0 hangs at its first event, partition 1 at its sixth, and partition 2 at none."""
    await log.create_topics(topics.specs(3, 1))
    stream = Stream(log, topics, tmp_path, SHORT_SESSION)
    await stream.write(range(45), partitions=3)
    with stream.worker(HANGING, HANGS_AT="0 16"):
        await until(lambda: len(stream.seen("seen")) == 43, WAIT_SECONDS)
        async with asyncio.timeout(60):
            while await stream.committed(2) < 29:  # noqa: ASYNC110  15 events, and the markers between them
                await asyncio.sleep(0.05)
    assert await stream.committed(0) == 0
    assert await stream.committed(1) <= 10  # an event and its marker take two offsets
    with stream.worker(HANGING):
        await until(lambda: set(stream.seen("seen")) == set(range(45)), WAIT_SECONDS)


@pytest.mark.long
async def test_its_fetches_have_the_version_that_only_a_leader_answers(stream: Stream) -> None:
    await stream.write(range(2))
    with stream.worker(HANGING + VERSIONS):
        await until(lambda: len(stream.seen("seen")) == 2, WAIT_SECONDS)
    assert set(stream.seen("versions")) == {10}


@pytest.mark.long
async def test_a_changelog_has_the_replication_of_the_log(
    three_brokers: Cluster, topics: Topics, tmp_path
) -> None:
    async with await open_log(f"kafka://{three_brokers.address}") as log:
        await log.create_topics(topics.specs(2, 1))
        stream, name = Stream(log, topics, tmp_path), f"{topics.prefix}-counts-changelog"
        await stream.write(range(10))
        with stream.worker(TWO_AGENTS):
            await until(lambda: len(stream.seen("fast")) == 10, WAIT_SECONDS)
        replicas = (await log.describe_topics([name]))[name].replicas
    assert (replicas.factor, replicas.min_insync) == (3, 2)
