"""If a broker refuses a request again and again, the error has its answer and the setting."""

import asyncio
from collections.abc import Iterator

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import GroupCoordinatorNotAvailableError
from aiokafka.protocol.coordination import FindCoordinatorRequest
from tests.at_work import BOUND
from tests.log.conformance.cluster import append, next_values
from tests.providers.kafka_broker import JavaBroker, single_broker
from tests.providers.kafka_cluster import SIZE, Cluster
from tests.providers.ports import free_ports

from tidelog.log.address import open_log
from tidelog.log.port import LogError, LogUnavailable, Member, NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog.settings import Settings, SettingsError


@pytest.fixture
def with_defaults(java, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:  # noqa: ARG001
    """A single broker that wants three replicas of its internal topics, as Kafka does by default."""
    properties = single_broker(*free_ports(2))
    for name in ("offsets.topic", "transaction.state.log"):
        del properties[f"{name}.replication.factor"]
    broker = JavaBroker(tmp_path_factory.mktemp("defaults"), properties)
    try:
        broker.start()
        yield f"kafka://{broker.address}"
    finally:
        broker.stop()


async def until_assigned(member: Member) -> None:
    async with asyncio.timeout(60):
        while not member.assignment:
            await member.changed(timeout=0.1)


@pytest.mark.long
async def test_no_coordinators(with_defaults: str, topics: Topics) -> None:
    async def open_writer() -> None:
        with pytest.raises(
            LogUnavailable, match=r"NOT_AVAILABLE.*transaction\.state\.log\.replication\.factor"
        ):
            await log.writer("engine")

    async def join_group() -> None:
        with pytest.raises(LogUnavailable, match=r"NOT_AVAILABLE.*offsets\.topic\.replication\.factor"):
            await until_assigned(await log.join("engine", topics.commands))

    async def read_offsets() -> None:
        with pytest.raises(LogUnavailable, match=r"NOT_AVAILABLE.*offsets\.topic\.replication\.factor"):
            await log.committed("engine", topics.commands)

    async with await open_log(with_defaults) as log:
        await log.create_topics(topics.specs(1, 1))
        await asyncio.gather(open_writer(), join_group(), read_offsets())


async def test_the_setting_is_named_if_the_time_is_up_just_as_a_refusal_arrives(log, monkeypatch) -> None:
    caller, limits = asyncio.current_task(), []
    send, timeout = AIOKafkaConnection.send, asyncio.timeout

    def noted_timeout(seconds):
        limit = timeout(seconds)
        if asyncio.current_task() is caller:
            limits.append(limit)
        return limit

    async def refusing(connection, request, **options):
        response = await send(connection, request, **options)
        if isinstance(request, FindCoordinatorRequest):
            response.error_code = GroupCoordinatorNotAvailableError.errno
            if not limits[0].expired():
                limits[0].reschedule(0)
        return response

    monkeypatch.setattr(asyncio, "timeout", noted_timeout)
    monkeypatch.setattr(AIOKafkaConnection, "send", refusing)
    with pytest.raises(LogUnavailable, match=r"NOT_AVAILABLE.*transaction\.state\.log\.replication\.factor"):
        await log.writer("engine")


@pytest.mark.parametrize(("timeout", "is_accepted"), [("2s", False), ("45s", True)])
async def test_the_session_timeout(
    kafka_address: str, topics: Topics, timeout: str, is_accepted: bool
) -> None:
    settings = Settings(log=f"kafka://{kafka_address}", kafka_session_timeout=timeout)
    async with await open_log(settings.log, kafka=settings.kafka) as log:
        await log.create_topics(topics.specs(1, 1)[:1])
        member = await log.join(topics.engine_group, topics.commands)
        if is_accepted:
            await until_assigned(member)
        else:
            with pytest.raises(
                LogUnavailable, match=r"INVALID_SESSION_TIMEOUT.*TIDELOG_KAFKA_SESSION_TIMEOUT"
            ):
                await until_assigned(member)


@pytest.mark.parametrize("timeout", ["0s", "30d", "soon"])
def test_a_wrong_session_timeout(timeout: str) -> None:
    with pytest.raises(SettingsError, match=r"(?i)kafka_session_timeout"):
        Settings(log="kafka://127.0.0.1:1", kafka_session_timeout=timeout)


@pytest.mark.long
async def test_too_few_replicas(three_brokers: Cluster, topics: Topics) -> None:
    settings = Settings(log=f"kafka://{three_brokers.address}", kafka_min_insync_replicas=3)
    async with await open_log(settings.log, kafka=settings.kafka) as log:
        await log.create_topics(topics.specs(1, 1)[:1])
        await (await log.writer("first")).close()  # its internal topic needs all brokers
        await asyncio.to_thread(three_brokers.brokers[2].shut_down)
        await three_brokers.until_replaced(2)
        for appender in (await log.producer(), await log.writer("engine")):
            with pytest.raises(LogError, match=r"NOT_ENOUGH_REPLICAS.*min\.insync\.replicas"):
                await appender.append([NewRecord(topics.commands, 0, b"key", b"value")], timeout=5)


@pytest.mark.long
async def test_a_reader_of_epochs_finds_a_leader_that_has_returned(
    three_brokers: Cluster, topics: Topics
) -> None:
    """Only the new leader tells the end of an epoch."""

    async def send_and_read(value: bytes) -> None:
        await append(log, *(NewRecord(*tp, b"key", value) for tp in tps))
        for reader in readers:
            async with asyncio.timeout(BOUND):
                assert await next_values(reader) == [value.decode()]

    async with await open_log(f"kafka://{three_brokers.address}") as log:
        await log.create_topics(topics.specs(SIZE, 1)[:1])  # each broker leads one partition
        await asyncio.to_thread(three_brokers.brokers[2].shut_down)
        await three_brokers.until_replaced(2)
        tps = [TopicPartition(topics.commands, number) for number in range(SIZE)]
        readers = []
        for tp in tps:
            readers.append(await log.reader({tp: 0}))
            log.follow_epochs(readers[-1], {})
        await send_and_read(b"before")
        await asyncio.to_thread(three_brokers.brokers[2].start)
        await three_brokers.until_whole()
        await send_and_read(b"after")
