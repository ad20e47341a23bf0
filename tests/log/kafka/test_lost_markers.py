"""A killed broker has written the marker of an engine's transaction to all its partitions but one.

In that transaction, a job succeeds with a follow-up in another partition, and a worker gets the next job.
"""

import asyncio
import os
import struct
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from tests.admin.doctor.local import PARTITIONS, QUEUES, LocalInstallation
from tests.at_work import at_work
from tests.inspection.test_transactions import held
from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.providers.kafka_authorizer import running_authorizer
from tests.providers.kafka_broker import JavaBroker
from tests.providers.postgres import create_database
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog

from tidelog.admin.doctor.findings import Health
from tidelog.admin.doctor.transactions import with_open
from tidelog.log.address import open_log
from tidelog.log.kafka.patches.requests import LIST_TRANSACTIONS
from tidelog.log.port import Log, NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog_events.states import JobState
from tidelog_projections.projection import Projection

pytestmark = pytest.mark.long

FIRST, SECOND, FOLLOW_UP = f"{QUEUES[0]}/first", f"{QUEUES[0]}/second", f"{QUEUES[1]}/follow-up"
TOPICS = ["state", "transitions", "links", "replies"]
CLAIM = {"type": "claim", "queue": QUEUES[0], "lease_seconds": 3_600}
_BATCH = struct.Struct(">8xi9xh")
"""The length of a batch of records, after its first 12 bytes, and its attributes."""
_IS_MARKER = 0x20


@dataclass
class Torn:
    """An installation, and the partition that lacks the marker."""

    local: LocalInstallation
    tp: TopicPartition


async def send(log: Log, local: LocalInstallation, *commands: dict) -> None:
    record = NewRecord(local.topics.commands, 0, QUEUES[0].encode(), orjson.dumps(commands))
    await (await log.producer()).append([record], timeout=SECONDS)


async def values_in(log: Log, topic: str, partition: int) -> list[dict]:
    return [orjson.loads(record.value) for record in await read_to_end(log, topic, partition)]


async def until_completed(log: Log, topics: list[str]) -> None:
    """Wait until the coordinator has recorded all markers as written, or a restart would repeat them."""
    assert await log.open_transactions(topics, SECONDS) == []
    client = log._client  # noqa: SLF001  the port has no such request
    (broker,) = client.cluster.brokers()

    async def has_completed() -> bool:
        request = LIST_TRANSACTIONS(["PrepareCommit", "PrepareAbort"], [])
        return not (await client.send(broker.nodeId, request)).transactions

    await until(has_completed)


async def write_the_transaction(local: LocalInstallation, *, commit: bool) -> None:
    """Run an engine that can write nothing after that transaction, and then dies."""
    ended = asyncio.Event()
    end = AIOKafkaProducer.commit_transaction if commit else AIOKafkaProducer.abort_transaction
    written: list[NewRecord] = []

    async def end_last(producer: AIOKafkaProducer) -> None:
        await end(producer)
        ended.set()

    def on_append(records) -> Fault | None:
        if written:
            return Fault.REFUSED
        if any(record.topic == local.topics.links for record in records):
            written.extend(records)
            patch.setattr(AIOKafkaProducer, "commit_transaction", end_last)
        return None

    follow_ups = [{"wire_name": "work", "job_id": FOLLOW_UP}]
    success = {"job_id": FIRST, "attempt": 1, "outcome": "Success", "follow_ups": follow_ups}
    with pytest.MonkeyPatch.context() as patch:
        async with await local.connect() as log:
            await log.create_topics(local.topics.specs(PARTITIONS, 1))
            engine = Engine(FaultyLog(log, on_append), local.topics)
            async with at_work(engine) as running:
                await until(lambda: len(engine.serving) == PARTITIONS)
                enqueues = [
                    {"type": "enqueue", "wire_name": "work", "job_id": id_} for id_ in (FIRST, SECOND)
                ]
                await send(log, local, *enqueues, CLAIM | {"worker_id": "ann"})
                await until(lambda: values_in(log, local.topics.transitions, 0))
                await send(
                    log,
                    local,
                    {"type": "report", "worker_id": "ann", "outcomes": [success]},
                    CLAIM | {"worker_id": "bob", "command_id": "claim", "reply_to": "bob"},
                )
                await asyncio.wait_for(ended.wait(), SECONDS)
                running.cancel()
            assert {record.topic for record in written} == {getattr(local.topics, name) for name in TOPICS}
            await until_completed(log, [record.topic for record in written])


def remove_last_marker(broker: JavaBroker, tp: TopicPartition) -> None:
    (file,) = broker.log_file.parent.glob(f"data/{tp.topic}-{tp.partition}/*.log")
    data = file.read_bytes()
    begin = 0
    while (end := begin + 12 + _BATCH.unpack_from(data, begin)[0]) < len(data):
        begin = end
    assert _BATCH.unpack_from(data, begin)[1] & _IS_MARKER
    os.truncate(file, begin)


async def tear(broker: JavaBroker, postgres: str, cases: list[tuple[str, bool]]) -> list[Torn]:
    """An installation for each topic and outcome. They share one restart of the broker."""
    torn = []
    for topic, commit in cases:
        local = LocalInstallation.on_kafka(broker.address, await create_database(postgres))
        await write_the_transaction(local, commit=commit)
        torn.append(Torn(local, TopicPartition(getattr(local.topics, topic), 1 if topic == "links" else 0)))
    broker.kill()
    for each in torn:
        remove_last_marker(broker, each.tp)
    await asyncio.to_thread(broker.start)
    for each in torn:
        async with await each.local.connect() as log:
            await log.create_topics(each.local.topics.specs(PARTITIONS, 1))  # waits for their leaders
    return torn


async def end_transactions(topics: Topics, folder: Path, **settings: str) -> tuple[int, str]:
    """The exit code and the output of the command."""
    variables = {f"TIDELOG_{name.upper()}": value for name, value in settings.items()}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tidelog", "end-transactions"),
        cwd=folder,
        env=os.environ | variables | {"TIDELOG_PREFIX": topics.prefix},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return await process.wait(), output.decode()


async def check_that_all_happens_once(log: Log, local: LocalInstallation) -> None:
    """Needs an engine."""
    async with local.projector(), await Projection.connect(local.dsn) as projection:

        async def state_of(job_id: str) -> JobState | None:
            job = await projection.job(job_id)
            return job and job.state

        async def has_states(states: dict[str, JobState]) -> bool:
            return {job_id: await state_of(job_id) for job_id in states} == states

        await until(lambda: has_states({FIRST: JobState.SUCCEEDED, FOLLOW_UP: JobState.SCHEDULED}), pause=0.2)
        # After an abort, the claim may be too old for the next engine. Another worker then gets the job.
        await send(log, local, CLAIM | {"worker_id": "eve", "command_id": "claim", "reply_to": "eve"})
        await until(lambda: has_states({SECOND: JobState.LEASED}), pause=0.2)
    sequences = [event["sequence"] for event in await values_in(log, local.topics.transitions, 0)]
    assert sequences == list(range(sequences[0], sequences[-1] + 1))
    assert len(await values_in(log, local.topics.links, 1)) == 1
    replies = await values_in(log, local.topics.replies, 0)
    assert [grant["job_id"] for reply in replies for grant in reply.get("jobs", ())] == [SECOND]


async def test_the_advised_command_keeps_the_transaction_atomic(broker, postgres_server, tmp_path, caplog):
    cases = [(topic, commit) for commit in (True, False) for topic in TOPICS]
    healing, *torn = await tear(broker, postgres_server, [("replies", True), *cases])

    async def repair(each: Torn, topic: str, *, commit: bool) -> None:
        local = each.local
        async with await local.connect() as log, AsyncExitStack() as stack:
            (finding,) = with_open("lag", await log.open_transactions([each.tp.topic], 1), [])
            assert finding.health is Health.ERROR
            assert "Run `tidelog end-transactions`" in finding.advice
            engine = at_work(Engine(log, local.topics))
            heals_itself = commit and topic == "replies"
            if not heals_itself:
                await stack.enter_async_context(engine)
            if not commit and topic in {"links", "replies"}:
                refusal = (
                    f"was aborted, but an open transaction holds back all later records of {each.tp.topic}"
                )
                await until(lambda: refusal in caplog.text, pause=0.5)

            code, output = await end_transactions(local.topics, tmp_path, log=f"kafka://{broker.address}")
            assert code == 0, output
            assert f": {'committed' if commit else 'aborted'}\n" in output

            if heals_itself:
                await stack.enter_async_context(engine)
            await check_that_all_happens_once(log, local)

    async with asyncio.TaskGroup() as repairs:
        for each, (topic, commit) in zip(torn, cases, strict=True):
            repairs.create_task(repair(each, topic, commit=commit))
    # The engine's next commit in a partition replaces a lost commit, so it must not wait for an operator.
    async with healing.local.engine(), await healing.local.connect() as log:
        await check_that_all_happens_once(log, healing.local)


@pytest.mark.usefixtures("java")
async def test_the_rights_in_the_runbook_end_only_what_hangs(topics, tmp_path):
    with running_authorizer(tmp_path, ["root"]) as authorizer:
        address = f"kafka://{authorizer.address}"
        async with await open_log(address) as log:
            await log.create_topics(topics.specs(2, 1))
            batch = [NewRecord(topics.commands, partition, None, b"batch") for partition in range(2)]
            await (await log.writer("bätch-𝄞")).append(batch, timeout=SECONDS)
            await until_completed(log, [topics.commands])
        authorizer.broker.kill()
        remove_last_marker(authorizer.broker, TopicPartition(topics.commands, 0))
        await asyncio.to_thread(authorizer.broker.start)

        def allow(*options: str) -> None:
            authorizer.allow("root", "--operation", *options)

        allow("Read", "--topic", topics.prefix, "--resource-pattern-type", "prefixed")
        allow("Read", "--operation", "DescribeConfigs", "--topic", "__transaction_state")
        allow("Describe", "--transactional-id", "*")
        code, output = await end_transactions(topics, tmp_path, **authorizer.login("root"))
        assert (code, "ClusterAuthorizationFailed" in output) == (3, True), output

        allow("ClusterAction", "--cluster")
        async with await open_log(address) as log, held(authorizer.address, "stream", (topics.commands, 1)):
            code, output = await end_transactions(topics, tmp_path, **authorizer.login("root"))
            assert (code, "It is not known to hang" in output) == (1, True), output
            assert [record.value for record in await read_to_end(log, topics.commands)] == [b"batch"]
            (running,) = await log.open_transactions([topics.commands], 0)
            assert running.transactional_id == "stream"
