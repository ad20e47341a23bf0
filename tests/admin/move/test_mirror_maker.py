"""The manual's restore, with MirrorMaker 2 between two brokers. The first one is killed under load."""

import asyncio
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from threading import Event

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from tests.admin.move.test_move_log import APP, QUEUES, lines
from tests.cli.running import Installation, Process
from tests.providers.kafka_broker import JavaBroker
from tests.providers.mirror_maker import running_mirror
from tests.providers.waiting import wait_until

from tidelog.admin.move.copying import records_of
from tidelog.log.address import open_log
from tidelog.log.port import LogError, NewRecord, Record, TopicPartition
from tidelog_events.identity import partition_of

MANUAL = Path(__file__).parents[3] / "docs/runbooks/kafka-was-lost.md"
PARTITIONS = 3
SECONDS = 180.0
"""Three Java processes start on a busy machine."""


def read(address: str, topic: str) -> list[Record]:
    async def run() -> list[Record]:
        async with await open_log(address) as log:
            tps = [TopicPartition(topic, partition) for partition in range(PARTITIONS)]
            return [record for tp in tps async for record in records_of(log, tp)]

    return asyncio.run(run())


def enqueue_command(job_id: str) -> bytes:
    return orjson.dumps({"type": "enqueue", "job_id": job_id, "wire_name": "work"})


async def keep_sending(address: str, stop: Event) -> list[str]:
    """Send jobs until the broker is gone. Returns those that it has accepted."""
    accepted: list[str] = []
    async with await open_log(address) as log:
        producer = await log.producer()
        with suppress(LogError):
            for number in count():
                queue = ("work", "near", "far")[number % 3]
                job_id, partition = f"{queue}/load-{number}", partition_of(queue, PARTITIONS)
                record = NewRecord("tidelog.commands", partition, queue.encode(), enqueue_command(job_id))
                await producer.append([record], timeout=5)
                accepted.append(job_id)
                if await asyncio.to_thread(stop.wait, 0.02):  # 50 jobs a second at most
                    break
    return accepted


async def abort_transaction(broker: str) -> None:
    """Write what must never count: a command, a second event 0, and the end of a pause."""
    work, paused = (partition_of(queue, PARTITIONS) for queue in ("work", "paused"))
    async with AIOKafkaProducer(bootstrap_servers=broker, transactional_id="aborting") as producer:
        await producer.begin_transaction()
        await producer.send_and_wait("tidelog.commands", enqueue_command("work/aborted"), b"work", work)
        event = orjson.dumps({"type": "aborted", "sequence": 0, "at": "2026-01-01T00:00:00Z"})
        await producer.send_and_wait("tidelog.transitions", event, b"work", work)
        await producer.send_and_wait("tidelog.state", None, b"paused", paused)
        await producer.abort_transaction()


async def has_observer_offsets(address: str) -> bool:
    async with await open_log(address) as log:
        return any(any(group.committed.values()) for group in await log.groups("tidelog-observer-"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_an_installation_continues_from_its_mirror(tmp_path: Path, postgres_dsn: str) -> None:
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor())
        for name in ("primary", "backup"):
            (tmp_path / name).mkdir()
        primary, backup = brokers = [*threads.map(JavaBroker, (tmp_path / "primary", tmp_path / "backup"))]
        for broker in brokers:
            stack.callback(broker.stop)
        [*threads.map(JavaBroker.start, brokers)]
        source, target = (f"kafka://{broker.address}" for broker in brokers)
        (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
        old = Installation(tmp_path).having(log=source, postgres=postgres_dsn, partitions=str(PARTITIONS))
        new = old.having(log=target)
        assert old.run("init").exit_code == 0
        (properties,) = re.findall(
            r"```text\n([^`]*primary\.example:9092.*?)```", MANUAL.read_text("utf-8"), re.DOTALL
        )
        properties = properties.replace("primary.example:9092", primary.address)
        properties = properties.replace("backup.example:9092", backup.address)

        def roles(installation: Installation) -> list[Process]:
            worker = ["worker", "shop:app", "--queues", QUEUES, "--lease-seconds", "5"]
            commands = (["engine"], ["projector"], ["observe", "shop:app"], worker)
            return [stack.enter_context(installation.start(*command)) for command in commands]

        old_roles = roles(old)
        wait_until(lambda: lines(old, "observed"), SECONDS)  # a tick of the schedule
        first_observed = set(lines(old, "observed"))
        with running_mirror(tmp_path, properties):
            old.enqueue("work", "work/ended")
            old.enqueue("hold", "holding/held")
            old.enqueue("work", "far/child", None, "--parent", "holding/held")
            assert old.run("pause", "paused").exit_code == 0
            old.enqueue("work", "paused/waits")
            asyncio.run(abort_transaction(primary.address))
            stop = Event()
            stack.callback(stop.set)
            wait_until(lambda: read(target, "primary.tidelog.state"), SECONDS)
            sending = threads.submit(asyncio.run, keep_sending(source, stop))
            wait_until(lambda: asyncio.run(has_observer_offsets(target)), SECONDS)
            wait_until(
                lambda: any(r.key == b"work/load-300" for r in read(target, "primary.tidelog.state")), SECONDS
            )
            primary.kill()
            for process in old_roles:
                process.signal(signal.SIGKILL)
                process.end()
            accepted = sending.result(SECONDS)

        with new.having(prefix="primary.tidelog").start("init") as creating:
            assert creating.end() == 0
        with new.having(prefix="primary.tidelog").start("engine") as engine:
            engine.expect("tidelog restore primary.tidelog")
            assert engine.end() == 1

        restored = new.run("restore", "primary.tidelog")
        assert restored.exit_code == 0, restored.output
        assert "Observers that continue: watch" in restored.stdout
        (tmp_path / "release").touch()
        roles(new)

        mirrored = b"".join(
            record.value or b"" for record in read(target, "primary.tidelog.commands")
        ).decode()
        kept = {job_id for job_id in accepted if f'"{job_id}"' in mirrored}
        assert len(kept) > 100

        def succeeded() -> list[str]:
            events = [orjson.loads(record.value or b"") for record in read(target, "tidelog.transitions")]
            return [event["job_id"] for event in events if event["type"] == "succeeded"]

        wait_until(lambda: {*kept, "holding/held", "far/child"} <= set(succeeded()), SECONDS)
        ended = succeeded()
        assert len(ended) == len(set(ended))
        ticks = {job_id for job_id in ended if job_id.startswith("work/ticks")}
        before_the_observer = {job_id for job_id in ticks if job_id < min(first_observed)}
        wait_until(lambda: set(ended) - before_the_observer <= set(lines(new, "observed")), SECONDS)
        assert new.ended("far/child")["state"] == "Succeeded"
        new.run("enqueue", "work", "--queue", "work", "--key", "ended")
        assert new.events("work/ended").count("enqueued") == lines(new, "done")["work/ended"] == 1
        assert new.job("paused/waits")["state"] == "Scheduled"
        assert {"paused/waits", "work/aborted"}.isdisjoint(lines(new, "done"))
        assert new.run("resume", "paused").exit_code == 0
        assert new.ended("paused/waits")["state"] == "Succeeded"
        doctor = new.run("doctor", "--only", "topics,owners,lag,projection,rejects")
        assert doctor.exit_code == 0, doctor.output
