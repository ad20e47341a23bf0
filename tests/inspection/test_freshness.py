"""A command warns if Postgres is behind the log, and only then."""

from uuid import uuid4

import pytest
from aiokafka import AIOKafkaProducer
from tests.at_work import BOUND, at_work
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker

from tidelog.cli.common import open_tables
from tidelog.inspection.lag import seconds_behind
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord
from tidelog.roles.projector.projector import Projector
from tidelog.settings import Settings
from tidelog_events.identity import Partition
from tidelog_events.instants import Instant, parse_instant
from tidelog_projections.projection import Projection
from tidelog_projections.tables.position import EventBatch

EVENT = b'{"sequence": 0, "at": "2026-01-01T00:00:00Z"}'


async def find_lag(settings: Settings, projection: Projection) -> float:
    """How many seconds Postgres is behind, ten seconds after the event."""
    now = Instant(parse_instant("2026-01-01T00:00:10Z"))
    async with await open_log(settings.log) as log:
        return await seconds_behind(log, settings.topics.transitions, await projection.positions(), now)


async def read_as_a_command(settings: Settings) -> None:
    async with open_tables(settings):
        pass


async def write_event(settings: Settings) -> None:
    """Write a record in a transaction, as an engine does."""
    async with await open_log(settings.log) as log:
        writer = await log.writer(settings.topics.transactional_id(0))
        await writer.append([NewRecord(settings.topics.transitions, 0, b"q/k", EVENT)], timeout=30)


async def abort_a_transaction(settings: Settings) -> None:
    """Write records that no reader sees, and their marker."""
    producer = AIOKafkaProducer(
        bootstrap_servers=settings.log.removeprefix("kafka://"), transactional_id=uuid4().hex
    )
    await producer.start()
    try:
        await producer.begin_transaction()
        for _ in range(20):
            await producer.send_and_wait(settings.topics.transitions, b"{}", partition=0)
        await producer.abort_transaction()
    finally:
        await producer.stop()


async def test_only_missing_events_are_reported(
    kafka: Broker | GivenBroker, postgres_dsn: str, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = Settings(log=f"kafka://{kafka.address}", postgres=postgres_dsn, prefix=f"test-{uuid4().hex}")
    async with await open_log(settings.log) as log:
        await log.create_topics(settings.topics.specs(2))
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await abort_a_transaction(settings)
        async with await open_log(settings.log) as log, at_work(Projector(log, settings.topics, projection)):
            await projection.wait_for_offset(Partition(0), 21, timeout=BOUND)
            await read_as_a_command(settings)
        assert capsys.readouterr().err == ""
        await write_event(settings)
        past_the_event = EventBatch(Partition(0), [], next_offset=22)  # before its marker
        await projection.apply(past_the_event)
        await abort_a_transaction(settings)
        assert await find_lag(settings, projection) == 0
        await write_event(settings)
        await abort_a_transaction(settings)
        await read_as_a_command(settings)
        assert await find_lag(settings, projection) == 10
    assert f"behind the log {settings.log} (partition 0)" in capsys.readouterr().err
