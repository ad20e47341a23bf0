"""Follows one job through the topics, with a worker whose result comes too late."""

from collections.abc import Mapping
from typing import Any, Final

from tidelog import Client
from tidelog.cli.console import print_line, print_table
from tidelog.log.port import Log, NewRecord, Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.settings import Settings
from tidelog_events.commands import Claim, Report, Success
from tidelog_events.identity import JobId, QueueName, WorkerId, partition_of
from tidelog_events.instants import SECOND, Micros
from tidelog_events.jsontext import dumps, loads
from tidelog_events.replies import ClaimReply, ReportReply, RowResult

JOB_ID: Final = JobId("mail/welcome")
_QUEUE: Final = QueueName("mail")
_SLOW: Final = WorkerId("slow-worker")
_SECONDS: Final = 30.0
_CLAIMS: Final = 5
_ENQUEUE: Final = dumps(
    {
        "type": "enqueue",
        "job_id": JOB_ID,
        "wire_name": "greet",
        "payload": {"name": "Ann"},
        "retry": {"delays": [0]},
    }
)


def kafka_options(settings: Settings) -> Mapping[str, object] | None:
    """How a plain client reaches the brokers. None if the log is not in Kafka."""
    if settings.kafka is None:
        return None
    from tidelog.log.kafka.connection import Connection
    from tidelog.log.kafka.options import KAFKA_SCHEME

    return Connection(settings.log.removeprefix(KAFKA_SCHEME), settings.kafka.security).options()


async def enqueue(log: Log, settings: Settings) -> None:
    """Write the job's command as a record, without Tidelog's client."""
    topic, key = settings.topics.commands, _QUEUE.encode()
    if (options := kafka_options(settings)) is not None:
        from tidelog.demo.plain_kafka import produce

        await produce(options, topic, key, _ENQUEUE)
        return
    producer = await log.producer()
    record = NewRecord(topic, partition_of(_QUEUE, settings.partitions), key, _ENQUEUE)
    await producer.append([record], timeout=_SECONDS)
    await producer.close()


async def claim(client: Client) -> None:
    """Lease the job to the slow worker. Call this before other workers run."""
    command = Claim(worker_id=_SLOW, queue=_QUEUE, lease_seconds=Micros(SECOND))
    for _ in range(_CLAIMS):  # an engine grants nothing to a claim that was sent before its takeover
        reply = await client.execute(command, timeout=_SECONDS)
        if isinstance(reply, ClaimReply) and reply.jobs:
            return


async def report_late(client: Client, log: Log, settings: Settings) -> tuple[str, bool]:
    """Send the slow worker's result, and print what the topics have. Returns a check of the fence."""
    late = Success(job_id=JOB_ID, attempt=1, output=dumps("too late"))
    reply = await client.execute(Report(worker_id=_SLOW, outcomes=[late]), timeout=_SECONDS)
    result = reply.results[0] if isinstance(reply, ReportReply) else reply.result

    topics = settings.topics
    command, *_ = await _records(log, topics.commands, settings.partitions)
    writer = "" if settings.kafka is None else ", from a plain Kafka producer"
    print_line("")
    print_line(f"One more command, as it stands on {topics.commands}{writer}")
    print_line(f"  partition {command.partition}, offset {command.offset}, key {_QUEUE}")
    print_line(f"  {(command.value or b'').decode()}")
    records = await _records(log, topics.transitions, settings.partitions)
    events: list[Any] = [loads(each.value) for each in records if each.value and each.key == JOB_ID.encode()]
    print_line("")
    print_line(f"Its events on {topics.transitions}, between those of other jobs")
    columns = ("sequence", "type", "state", "attempt", "worker_id", "output")
    print_table(
        columns,
        [[str(event.get(name, "")) for name in columns] for event in events],
        right=("sequence", "attempt"),
    )
    print_line("")
    print_line(f"The demonstration played {_SLOW}: it claimed the job and sent no heartbeat.")
    print_line(f"Now it reports the output {late.output.decode()}. The engine replies: {result.value}")
    story = [(event["type"], event.get("worker_id") == _SLOW, event.get("output")) for event in events]
    had_lease = ("leased", True, None) in story
    is_fenced = (
        had_lease and result is RowResult.STALE_LEASE and story[-1] == ("succeeded", False, "Hello, Ann")
    )
    return "The fence rejects a late result, and that of the next attempt stays", is_fenced


async def _records(log: Log, topic: str, partitions: int) -> list[Record]:
    source = TopicPartition(topic, partition_of(_QUEUE, partitions))
    return [record async for read, _ in scan(log, source, await log.end_offset(source)) for record in read]
