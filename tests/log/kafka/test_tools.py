"""What Kafka's own tools and plain consumers see: offsets of groups, headers, and durations."""

import asyncio

import orjson
import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, KafkaCluster, own_id, read_to_end
from tests.roles.engine.house import House

from tidelog.log.port import Isolation, TopicPartition
from tidelog.roles.projector import Projector
from tidelog_events.identity import partition_of
from tidelog_projections.projection import Projection

TRACE = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
OTHER_TRACE = TRACE.replace(b"0af7", b"1111")


def enqueue(name: str, **fields: object) -> dict:
    return {"type": "enqueue", "wire_name": "greet", "job_id": f"mail/{name}", "command_id": name, **fields}


async def test_events_have_their_type_and_trace_as_headers(cluster: KafkaCluster) -> None:
    house = await House.build(cluster, partitions=2)
    home = partition_of("mail", 2)
    sent = [
        (enqueue("header"), home, TRACE),
        (enqueue("field", trace_context=OTHER_TRACE.decode()), home, TRACE),
        (enqueue("text", trace_context="not\na trace"), home, TRACE),
        (enqueue("bad"), home, TRACE + b"\xff\n"),
        (enqueue("forwarded"), 1 - home, TRACE),
    ]
    async with house.running():
        await house.append(
            *(
                house.record_of(command, partition=partition)._replace(headers=(("traceparent", header),))
                for command, partition, header in sent
            )
        )
        await house.reply("forwarded")
        await house.ask({"type": "cancel", "job_id": "mail/header", "actor": "ann", "command_id": "cancel"})
        await house.ask({"type": "pause_queue", "queue": "mail", "actor": "ann", "command_id": "pause"})
    records = await read_to_end(house.log, house.topics.transitions, home)
    assert all(dict(one.headers)["type"].decode() == orjson.loads(one.value)["type"] for one in records)
    assert {(one.key, *(value for _, value in one.headers)) for one in records} == {
        (b"mail/header", b"enqueued", TRACE),
        (b"mail/field", b"enqueued", OTHER_TRACE),
        (b"mail/text", b"enqueued"),
        (b"mail/bad", b"enqueued"),
        (b"mail/forwarded", b"enqueued", TRACE),
        (b"mail/header", b"cancelled", TRACE),
        (b"mail", b"queue_paused"),
    }


@pytest.mark.long
async def test_the_lag_of_engines_and_projectors_reaches_zero(
    cluster: KafkaCluster, postgres_dsn: str
) -> None:
    house = await House.build(cluster)
    log, topics = house.log, house.topics
    sources = {topics.engine_group: topics.commands, topics.projector_group: topics.transitions}

    async def has_no_lag(name: str) -> bool:
        tp = TopicPartition(sources[name], 0)
        end = await log.end_offset(tp, Isolation.UNCOMMITTED)
        return [group.committed for group in await log.groups(name)] == [{tp: end}]

    async with (
        await Projection.connect(postgres_dsn, migrate=True) as projection,
        house.running(),
        at_work(Projector(log, topics, projection)),
        asyncio.timeout(SECONDS),
    ):
        writer = await log.writer(own_id("client"))  # its marker comes after the last command
        await writer.append([house.record_of(enqueue("first"))], timeout=SECONDS)
        await house.reply("first")
        for name in sources:
            while not await has_no_lag(name):  # noqa: ASYNC110  Kafka has no event for it
                await asyncio.sleep(0.1)

    # Resetting the group's offsets skips nothing.
    await house.send(enqueue("second"))
    member = await log.join(topics.engine_group, topics.commands)
    await member.changed(timeout=SECONDS)
    await member.commit({0: await log.end_offset(TopicPartition(topics.commands, 0))}, timeout=SECONDS)
    await member.close()
    async with house.running():
        assert (await house.reply("second"))["result"] == "Ok"
