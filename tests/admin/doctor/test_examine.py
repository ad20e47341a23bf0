"""What the doctor finds in real installations."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from uuid import uuid4

from tests.admin.doctor.local import PARTITIONS, QUEUES, LocalInstallation, of, problems
from tests.log.memory import MemoryLog
from tests.projections.story import Story, records_of
from tests.providers.postgres import in_database
from tests.providers.waiting import until

from tidelog.admin.doctor import engines
from tidelog.admin.doctor.examine import NAMES, Target, examine
from tidelog.admin.doctor.findings import Finding, Health
from tidelog.log.port import Cleanup, Log, NewRecord, TopicPartition, TopicSpec
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import Inspection
from tidelog_projections.tables.position import EventBatch, LoggedEvent, Mark


async def the(local: LocalInstallation, check: str) -> Finding:
    """The one finding of a check."""
    (finding,) = of(await local.examine(check), check)
    return finding


def later(local: LocalInstallation, seconds: float) -> LocalInstallation:
    """The same, for a doctor whose clock is ahead."""
    return replace(local, clock=lambda: Instant(wall_clock() + round(seconds * SECOND)))


async def test_a_healthy_installation(on_kafka: LocalInstallation) -> None:
    await on_kafka.initialise()
    async with on_kafka.engine(), on_kafka.projector() as projector:
        await on_kafka.enqueue(2, delay=3_600)  # a due job without a worker is soon a problem
        await until(lambda: projector.counters.records >= 2 * PARTITIONS)
        findings = await on_kafka.examine()
    assert problems(findings) == []
    assert [name for name in NAMES if not of(findings, name)] == ["values"]  # only the command writes
    owners = [finding.message for finding in of(findings, "owners")]
    assert [message.partition(" ")[0] for message in owners] == ["engine", "projector"]
    assert all("partitions 0-2" in message for message in owners)


async def test_without_an_engine_commands_are_pending(local: LocalInstallation) -> None:
    await local.initialise()
    findings = await local.examine()
    assert [(finding.check, finding.unreachable) for finding in problems(findings)] == [("owners", False)] * 2
    assert of(findings, "owners")[0].message == "no engine runs, so jobs cannot start or end"

    async with await local.connect() as log:
        producer = await log.producer()
        claim = b'{"type": "claim", "worker_id": "w", "queue": "q", "wait_seconds": 50}'
        await producer.append([NewRecord(local.topics.commands, 2, b"q", claim)], timeout=30)
        assert (await the(local, "lag")).message == "engine: no pending commands", "an engine would park it"
        command = NewRecord(local.topics.commands, 1, b"q", b"{}")
        await producer.append([command._replace(value=claim), command, command], timeout=30)
    lag = await the(later(local, 51), "lag")
    assert lag.health is Health.ERROR
    assert "up to 4 pending records of commands, and no progress in partitions 1" in lag.message

    async with local.engine():
        while (lag := await the(local, "lag")).message != "engine: no pending commands":
            assert lag.health is Health.OK
    rejects = (await local.examine("rejects"))[0]
    assert rejects.health is Health.WARNING
    assert "2 invalid commands. The newest, " in rejects.message


async def test_an_engine_that_makes_progress_but_stays_behind_gets_a_warning(local, monkeypatch):
    await local.initialise()
    read_progress, readings = engines.engine_progress, count()

    async def slow_progress(context, partitions):
        commands = TopicPartition(local.topics.commands, 1)
        found = await read_progress(context, partitions)
        return found | {1: replace(found[1], next_offsets={commands: min(next(readings), 1)})}

    async with await local.connect() as log:
        producer = await log.producer()
        await producer.append([NewRecord(local.topics.commands, 1, b"q", b"[]")] * 3, timeout=30)
    monkeypatch.setattr(engines, "engine_progress", slow_progress)
    monkeypatch.setattr(engines, "_STUCK_SECONDS", 0.3)
    lag = await the(local, "lag")
    assert lag.health is Health.WARNING
    assert lag.message.endswith("3 pending records of commands, and more than 0.3 s behind in partition 1")


async def test_a_projector_that_lags(local: LocalInstallation) -> None:
    await local.initialise()
    async with local.engine():
        async with local.projector() as projector:
            await local.enqueue()
            await until(lambda: projector.counters.records >= PARTITIONS)
        assert (await the(local, "projection")).message == "Postgres is up to date"
        await local.enqueue(4)
    for seconds, health in ((0, Health.OK), (30, Health.WARNING), (100, Health.ERROR)):
        found = await the(later(local, seconds), "projection")
        assert found.health is health
        assert f"Postgres is {4 * PARTITIONS} events (" in found.message
        assert "behind the log in partitions 0-2" in found.message


async def test_rows_from_another_log(local: LocalInstallation) -> None:
    await local.initialise()
    (event,) = Story(Partition(1)).enqueue()
    async with await local.connect() as log:
        await (await log.producer()).append(records_of([event], local.topics), timeout=30)
    async with await Projection.connect(local.dsn, migrate=True) as projection:
        last = Mark(0, b"of another log")
        await projection.apply(EventBatch(event.partition, [LoggedEvent(0, event)], 1, last))
    found = await the(local, "projection")
    assert found.health is Health.ERROR
    assert found.message == "partition 1: the rows in Postgres come from another log than this one"
    assert found.advice is not None
    advice = found.advice
    assert (
        0 < advice.find("TIDELOG_LOG") < advice.find("`tidelog restore`") < advice.find("`tidelog rebuild`")
    )

    without_topics = await replace(local, topics=Topics("lost")).examine("topics", "projection")
    assert of(without_topics, "projection") == [found]
    advice = of(without_topics, "topics")[0].advice or ""
    assert 0 < advice.find("`tidelog restore`") < advice.find("`tidelog init`")


async def test_topics_with_wrong_settings(local: LocalInstallation) -> None:
    commands, state = local.topics.commands, local.topics.state
    await local.initialise(
        TopicSpec(commands, PARTITIONS + 1, retention_seconds=3_600),
        TopicSpec(state, PARTITIONS, Cleanup.DELETE),
    )
    found = of(await local.examine("topics"), "topics")
    assert [(finding.health, finding.message) for finding in found] == [
        (Health.ERROR, f"{commands}: partitions is {PARTITIONS + 1}, not {PARTITIONS}"),
        (Health.ERROR, f"{state}: cleanup.policy is delete, not compact"),
        (Health.WARNING, f"{commands}: retention.ms is 3600000, not 604800000"),
    ]


async def test_missing_topics_and_a_missing_schema(local: LocalInstallation) -> None:
    findings = await local.examine()
    for finding in (of(findings, "topics")[0], of(findings, "postgres")[0]):
        assert finding.health is Health.ERROR
        assert "tidelog init" in (finding.advice or "")
    assert not any(finding.unreachable for finding in findings)


async def test_other_checks_run_when_postgres_is_down(local: LocalInstallation) -> None:
    await local.initialise()
    away = replace(local, dsn="postgresql://ann:s3cret@127.0.0.1:1/jobs")
    findings = await away.examine()
    (postgres,) = of(findings, "postgres")
    assert postgres.unreachable
    assert "ann@127.0.0.1:1/jobs" in postgres.message
    assert "s3cret" not in postgres.message
    assert of(findings, "topics")[0].health is Health.OK
    assert of(findings, "projection") == []
    assert of(await away.examine("projection"), "postgres") == [postgres]
    without_database = replace(local, dsn=in_database(local.dsn, "missing"))
    assert (await the(without_database, "postgres")).unreachable


async def test_overdue_jobs_without_a_worker(local: LocalInstallation) -> None:
    await local.initialise()
    async with local.engine(), local.projector() as projector:
        await local.enqueue()
        await until(lambda: projector.counters.records >= PARTITIONS)
        for seconds, health in ((2, Health.WARNING), (70, Health.ERROR)):
            findings = await later(local, seconds).examine("queues")
            assert [(finding.health, finding.message.partition(";")[0]) for finding in findings] == [
                (health, f"queue {queue}: 1 due job, but no worker asks for them") for queue in sorted(QUEUES)
            ]


async def test_the_lag_of_other_consumer_groups(on_kafka: LocalInstallation) -> None:
    """Only of groups that read Tidelog's topics."""
    await on_kafka.initialise()
    name, transitions = f"billing-{uuid4().hex}", on_kafka.topics.transitions
    async with await on_kafka.connect() as log:
        await log.create_topics([TopicSpec(name, 1)])
        for group, topic in ((name, transitions), (f"{name}-other", name)):
            member = await log.join(group, topic)
            await member.changed(timeout=30)
            await member.commit(dict.fromkeys(member.assignment, 0), timeout=30)
            await member.close()
    async with on_kafka.engine():
        await on_kafka.enqueue(2)
    [found] = [finding for finding in await on_kafka.examine("lag") if f"group {name}" in finding.message]
    assert found.health is Health.WARNING
    assert f"group {name}: {2 * PARTITIONS} records behind (" in found.message
    assert found.message.endswith(", and no consumer is running")


async def test_it_ends_although_the_services_hang() -> None:
    never = asyncio.Event()

    @asynccontextmanager
    async def hanging_log() -> AsyncIterator[Log]:
        await never.wait()
        yield MemoryLog()

    async def hanging_postgres() -> Inspection:
        await never.wait()
        raise AssertionError

    target = Target(hanging_log, hanging_postgres, Topics(), 1, None, service_seconds=0.05)
    found = await examine(target, NAMES)
    assert [(finding.check, finding.unreachable) for finding in found] == [("log", True), ("postgres", True)]
