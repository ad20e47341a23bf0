"""A broker loses the end of its files, as in a power failure. Each case has its own installation."""

import asyncio
import threading
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import orjson
import pytest
from aiokafka import TopicPartition as KafkaPartition
from aiokafka.admin import AIOKafkaAdminClient, RecordsToDelete
from tests.at_work import BOUND, at_work
from tests.cli.running import Installation
from tests.inspection.test_replaced_topics import Operated, until_answer
from tests.providers.kafka_broker import JavaBroker

from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.admin.doctor.topics import check_topics
from tidelog.inspection.origin import ForeignState
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.port import Isolation, NewRecord, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine

pytestmark = pytest.mark.long

CUT = {
    "shorter": "commands",
    "longer": "commands",
    "running": "commands",
    "expired": "commands",
    "old-shorter": "commands",
    "old-longer": "commands",
    "links": "links",
    "state": "state",
    "running-state": "state",
    "events": "transitions",
    "whole": None,
    "old-whole": None,
    "idle": None,
    "old-idle": None,
}
"""The topic that each installation loses the end of.

Those named `old` were last served by release 0.4.0. Retention deletes all records of the `idle` ones.
"""
LATER = {"shorter": 2, "old-shorter": 2, "idle": 0, "old-idle": 0}
"""How many commands are sent after the failure, if not 10."""


def name_of(event) -> str:
    return orjson.loads(event.value)["wire_name"]


class Site(Operated):
    """Its commands have no ids, so each one that is decided twice creates a second job."""

    async def enqueue(self, name: str, count: int) -> None:
        topic = self.topics.links if self.topics.prefix == "links" else self.topics.commands
        commands = [{"type": "enqueue", "queue": "mail", "wire_name": f"{name}-{n}"} for n in range(count)]
        await self.append([NewRecord(topic, 0, b"mail", orjson.dumps(command)) for command in commands])

    async def jobs(self) -> Counter[str]:
        return Counter(map(name_of, await self.records(self.topics.transitions)))

    async def has_once(self, **counts: int) -> None:
        expected = Counter(f"{name}-{number}" for name, count in counts.items() for number in range(count))
        events = TopicPartition(self.topics.transitions, 0)
        reader, seen = await self.log.reader({events: await self.log.start_offset(events)}), set()
        async with asyncio.timeout(BOUND), AsyncExitStack() as stack:
            stack.push_async_callback(reader.close)
            while not seen >= expected.keys():
                seen |= {name_of(one) for one in await reader.read(max_records=100, timeout=BOUND)}
        assert await self.jobs() == expected, self.topics.prefix

    async def is_settled(self) -> bool:
        state = TopicPartition(self.topics.state, 0)
        return await self.log.end_offset(state) == await self.log.end_offset(state, Isolation.UNCOMMITTED)

    async def problems(self) -> list[tuple[Health, str]]:
        findings = await check_topics(CheckContext(self.log, self.topics, partitions=1))
        return [(one.health, one.message) for one in findings if one.health is not Health.OK]


@asynccontextmanager
async def engine_in_thread(address: str, topics: Topics, is_awake: threading.Event):
    """An engine that does nothing, not even a fetch, while `is_awake` is cleared. Yields its task."""
    stop = threading.Event()

    async def serve() -> None:
        async with await KafkaLog.open(address) as log, at_work(Engine(log, topics)) as task:
            while not (stop.is_set() or task.done()):
                is_awake.wait()
                await asyncio.sleep(0.01)

    task = asyncio.create_task(asyncio.to_thread(asyncio.run, serve()))
    try:
        yield task
    finally:
        stop.set()
        is_awake.set()
        await asyncio.wait([task])


def sizes_of(folder: Path, topic: str) -> dict[Path, int]:
    return {file: file.stat().st_size for file in folder.glob(f"data/{topic}-0/*.log")}


async def continued(name: str, site: Site, *, is_running: bool) -> None:
    jobs = {} if "idle" in name else {"kept": 3, "cut": 4, "later": LATER.get(name, 10)}
    if is_running:
        await site.has_once(**jobs)
    for again in () if is_running else ("first", "second"):  # the second one keeps the report
        async with site.engine():
            await site.enqueue(again, 1)
            jobs[again] = 1
            await site.has_once(**jobs)
    lost = f"{name}.{CUT[name]}[0] has lost its end, from offset 3 on. The records before offset 7"
    problems = [(health, lost in message) for health, message in await site.problems()]
    assert problems == ([(Health.ERROR, True)] if CUT[name] else []), name


@pytest.fixture
def broker(java, tmp_path: Path):  # noqa: ARG001
    broker = JavaBroker(tmp_path)
    broker.start()
    yield broker
    broker.stop()


async def test_no_command_is_skipped_or_repeated(
    broker: JavaBroker, tmp_path: Path, postgres_dsn: str
) -> None:
    sizes: dict[Path, int] = {}
    is_awake = threading.Event()
    is_awake.set()

    async def at_once(phase, names) -> None:
        async with asyncio.TaskGroup() as group:
            for name in names:
                group.create_task(phase(name, sites[name]))

    async def before(name: str, site: Site) -> None:
        await site.log.create_topics(site.topics.specs(1, 1))
        async with AsyncExitStack() as own:
            if name in ("running", "running-state", "whole"):
                engine = engine_in_thread(broker.address, site.topics, is_awake)
                running[name] = await stack.enter_async_context(engine)
            else:
                await own.enter_async_context(site.engine())
            if name == "state":  # its commands lose more than its state, so no saved offset is valid
                await site.enqueue("early", 1)
                sizes.update(sizes_of(tmp_path, site.topics.commands))
            await site.enqueue("kept", 3)
            await site.has_once(early=name == "state", kept=3)
            await until_answer(site.is_settled, bool)
            sizes.update(sizes_of(tmp_path, f"{name}.{CUT[name]}"))
            await site.enqueue("cut", 4)
            await site.has_once(early=name == "state", kept=3, cut=4)
        if name.startswith("old"):
            state = TopicPartition(site.topics.state, 0)
            position = (await newest_records(site.log, [state], timeout=BOUND))[state]
            await site.append([NewRecord(*state, position.key, position.value)])

    async def after(name: str, site: Site) -> None:
        if name == "running-state":
            with pytest.raises(ForeignState, match=r"running-state.state\[0\] has lost its end"):
                await asyncio.wait_for(asyncio.shield(running[name]), BOUND)
        elif name in ("old-shorter", "old-longer"):
            assert "it is not known which of its records are new" in await site.refusal()
        elif name in ("state", "events"):
            await restored(name, site)
        else:
            await continued(name, site, is_running=name in running)

    async def restored(name: str, site: Site) -> None:
        events = "4 to 7" if name == "state" else "3 to 6"
        lost = f"{name}.{CUT[name]}[0] has lost its end, with what it had of the events {events}"
        assert lost in await site.refusal()
        ((health, message),) = await site.problems()
        assert (health, lost in message) == (Health.ERROR, True)
        settings = {"TIDELOG_LOG": log.address, "TIDELOG_POSTGRES": postgres_dsn, "TIDELOG_PARTITIONS": "1"}
        installation = Installation(tmp_path, settings | {"TIDELOG_PREFIX": f"new-{name}"})
        async with database:
            with installation.start("restore", name) as restore:
                assert await asyncio.to_thread(restore.popen.wait, 4 * BOUND) == 0, restore.said
        site = Site(log, Topics(f"new-{name}"), None, tmp_path / "stores")
        async with site.engine():
            await site.has_once(early=name == "state", kept=3, cut=0 if name == "state" else 4, later=10)

    async with AsyncExitStack() as stack:
        running, database = {}, asyncio.Lock()
        log = await stack.enter_async_context(await KafkaLog.open(broker.address))
        sites = {name: Site(log, Topics(name), None, tmp_path / "stores") for name in CUT}
        await at_once(before, CUT)
        is_awake.clear()
        broker.kill()
        for file, size in sizes.items():
            with file.open("r+b") as opened:
                opened.truncate(size)
        await asyncio.to_thread(broker.start)
        await at_once(lambda name, site: site.enqueue("later", LATER.get(name, 10)), CUT)
        is_awake.set()

        admin = AIOKafkaAdminClient(bootstrap_servers=broker.address)
        await admin.start()
        stack.push_async_callback(admin.close)
        deleted = {KafkaPartition("expired.commands", 0): RecordsToDelete(3)}
        for topic in ("idle.commands", "idle.transitions", "old-idle.commands", "old-idle.transitions"):
            deleted[KafkaPartition(topic, 0)] = RecordsToDelete(-1)
        await admin.delete_records(deleted)
        await at_once(after, CUT)
