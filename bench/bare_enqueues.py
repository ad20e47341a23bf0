"""What it costs an engine to complete an enqueue from its job type: `python -m bench.bare_enqueues`.

An engine takes over a backlog of the same jobs, once as Python sends them, and once as a wire name with a
payload. The two take turns, and only CPU time counts. The log is in Kafka, and then in memory.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import typer
from tests.log.conformance.cluster import Cluster, KafkaCluster, MemoryCluster
from tests.providers.kafka import running_kafka
from tests.roles.engine.house import CLIENT_ID, House

from bench.figures import MeasureFailed
from tidelog import App
from tidelog.client.building.newjob import NewJob
from tidelog.handler.type_declaration import declaration_of
from tidelog.log.command_headers import DECLARED
from tidelog.log.port import Isolation, NewRecord, TopicPartition
from tidelog.roles.engine import ProcessorSettings
from tidelog.runtime.engine_role import tune_collector
from tidelog.util.clock import wall_clock
from tidelog_events.codec import encode_command
from tidelog_events.declarations import WorkerDeclaration
from tidelog_events.identity import CLIENT_PREFIX, ClientId, CommandId, Partition, WorkerId, random_key
from tidelog_events.instants import Instant
from tidelog_events.jsontext import dumps
from tidelog_events.roster_commands import Announce

_ROUNDS, _JOBS = 5, 10_000
_CLIENT = ClientId(CLIENT_PREFIX + random_key(Instant(0), bytes(7)))

app = App()


@app.job("plain", queue="billing")
def plain(tenant: str, order: int, note: str) -> None:
    """Declares only its queue."""


@app.job(
    "keyed", queue="billing", key="charge-{order}", concurrency_key="{tenant}", tags=[{"tenant": "{tenant}"}]
)
def keyed(tenant: str, order: int, note: str) -> None:
    """Declares two keys and a tag."""


_HANDLERS = {"plain": plain, "keyed": keyed}


def _complete(wire_name: str, order: int) -> bytes:
    job = _HANDLERS[wire_name].job(f"tenant-{order % 100}", order, "x" * 60)
    return encode_command(NewJob(job).command(_CLIENT))


def _bare(wire_name: str, order: int) -> bytes:
    return dumps(
        {
            "type": "enqueue",
            "command_id": f"order-{order}",
            "reply_to": "shop-1",
            "wire_name": wire_name,
            "payload": {"tenant": f"tenant-{order % 100}", "order": order, "note": "x" * 60},
        }
    )


async def _announce(house: House) -> None:
    job_types = {each.wire_name: declaration_of(each) for each in app.registry}
    command = Announce(
        command_id=CommandId("announce"),
        reply_to=ClientId(CLIENT_ID),
        partition=Partition(0),
        worker_id=WorkerId("worker"),
        application="app",
        digest="digest",
        declaration=WorkerDeclaration(job_types=job_types),
    )
    await house.append(NewRecord(house.topics.commands, 0, None, encode_command(command)))
    await house.reply("announce")


async def _seconds(cluster: Cluster, wire_name: str, command: Callable[[str, int], bytes]) -> float:
    """The CPU time for each enqueue."""
    house = await House.build(cluster)
    house.clock = wall_clock  # type: ignore[assignment]
    events = TopicPartition(house.topics.transitions, 0)
    commands = [command(wire_name, order) for order in range(_JOBS)]
    headers = (DECLARED,) if command is _complete else ()
    records = [NewRecord(house.topics.commands, 0, b"billing", each, headers) for each in commands]
    with TemporaryDirectory() as folder:
        house.store = Path(folder)
        async with house.running():
            await _announce(house)
        end = await house.log.end_offset(events, Isolation.COMMITTED) + _JOBS
        await house.append(*records)  # while no engine runs, so that the sending does not count
        began, deadline = time.process_time(), time.monotonic() + 60
        async with house.running(processor_settings=ProcessorSettings()):
            while await house.log.end_offset(events, Isolation.COMMITTED) < end:
                if time.monotonic() > deadline:
                    raise MeasureFailed("the engine has not created all jobs")
                await asyncio.sleep(0.05)
            seconds = time.process_time() - began
    await cluster.close()
    return seconds / _JOBS


async def _compare(log: str, new_cluster: Callable[[], Cluster]) -> None:
    for name in _HANDLERS:
        pairs = [
            (await _seconds(new_cluster(), name, _complete), await _seconds(new_cluster(), name, _bare))
            for _ in range(_ROUNDS)
        ]
        complete, bare = (median(each) * 1e6 for each in zip(*pairs, strict=True))
        ratio = median(first / second for first, second in pairs)
        typer.echo(f"{log}, {name}: complete {complete:.0f} µs, bare {bare:.0f} µs, rate {ratio:.2f}")


def main() -> None:
    """Print the medians for both logs and both job types."""
    tune_collector()
    with TemporaryDirectory() as folder, running_kafka(Path(folder)) as broker:
        asyncio.run(_compare("Kafka", lambda: KafkaCluster(broker.address)))
    asyncio.run(_compare("memory", MemoryCluster))


if __name__ == "__main__":
    main()
