"""`init`, `move-log`, `restore` and `rebuild` lose and repeat no job, however they are run.

After each case every job runs once, or the command has refused and changed nothing.
"""

import os
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient
from tests.admin.move.interrupted import Run, running_fork_server
from tests.at_work import BOUND, at_work
from tests.inspection.test_replaced_topics import until_answer
from tests.projections.tables import Tables
from tests.providers.waiting import until

from tidelog.admin.move.copying import records_of
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.exchange import Exchange
from tidelog.log.address import open_log
from tidelog.log.port import Isolation, Log, NewRecord, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector import Projector, rebuild
from tidelog_events.parsing import parse_command, read_object
from tidelog_projections.projection import Projection

pytestmark = pytest.mark.long

QUEUES = ("work", "far")
"""One for each of the two partitions."""
MOVE = ("topics", "first events", "more events", "pause", "fence", "commands", "first state", "last state")
PHASES = {
    "init --move-log": (*MOVE, "switch", "replies", "close"),
    "move-log": ("first events", "switch", "close"),  # the other phases are the same code
    "restore": ("save", *(phase for phase in MOVE if phase != "pause"), "swap", "replies"),
    "rebuild": ("fill", "finish", "swap"),
    "init": ("topics",),
}
COPIES = ("init --move-log", "restore")
TARGETS = [
    # the commands, the topics that they meet, and their refusal
    (("move-log",), "live", "An engine has run"),
    (("init", "rebuild"), "live", None),
    (COPIES, "live without replies", "An engine has run"),
    (COPIES, "foreign commands", "has records"),
    (("move-log",), "foreign events", "has records"),
    (("init", "rebuild"), "foreign events", "incomplete copy"),
    (("move-log", "init"), "empty", None),  # the other copies meet empty topics after an interruption
    (("rebuild",), "empty", "never had one"),
]


def enqueue(job_id: str) -> dict[str, object]:
    return {"type": "enqueue", "job_id": job_id, "wire_name": "work"}


@asynccontextmanager
async def engine_on(log: Log, topics: Topics) -> AsyncIterator:
    """Yields a function that returns the reply to a command."""
    exchange = Exchange(lambda: nullcontext(log), topics)
    dispatcher = Dispatcher(exchange, topics.commands, 2)

    async def ask(command):
        parsed = parse_command(read_object(orjson.dumps(command)))
        return await dispatcher.execute(parsed, "a command", BOUND)

    try:
        async with at_work(Engine(log, topics)):
            yield ask
    finally:
        await exchange.close()


async def append(log: Log, topic: str, value: object) -> None:
    producer = await log.producer()
    await producer.append([NewRecord(topic, 0, b"work", orjson.dumps(value))], timeout=BOUND)
    await producer.close()


@dataclass
class Scene:
    """The jobs that a command must keep, and the topics on Kafka where they belong afterwards."""

    command: str
    kafka: Log
    dsn: str
    tables: Tables
    folder: Path
    topics: Topics = field(default_factory=lambda: Topics(f"rule-{uuid4().hex}"))
    original: Topics = field(default_factory=lambda: Topics(f"old-{uuid4().hex}"))
    jobs: set[str] = field(default_factory=set)
    ran: Counter[str] = field(default_factory=Counter)
    runs: list[Run] = field(default_factory=list)

    async def prepare(self, *, elsewhere: bool = False) -> None:
        """Two jobs wait, and a third is unread. The source of a restore lacks a fourth."""
        if self.command == "init":
            return
        is_move = "move-log" in self.command
        topics = self.original if self.command == "restore" or elsewhere else self.topics
        async with AsyncExitStack() as stack:
            log = self.kafka
            if is_move:
                log = await stack.enter_async_context(await open_log(self.dsn, create=True))
            await log.create_topics(topics.specs(2, 1))
            self.jobs = {"work/1", "far/1", "work/unread"}
            async with engine_on(log, topics) as ask:
                for job_id in ("work/1", "far/1"):
                    await ask(enqueue(job_id))
                if self.command == "restore":
                    await self._mirror(topics)
                    await ask(enqueue("far/lost"))
                    self.jobs.add("far/lost")
            async with await Projection.connect(self.dsn, migrate=True) as projection:
                await rebuild(log, topics, projection)
            source = self.mirror if self.command == "restore" else topics
            await append(log, source.commands, enqueue("work/unread"))

    @property
    def mirror(self) -> Topics:
        return Topics(f"primary.{self.topics.prefix}")

    @property
    def broker(self) -> str:
        return self.kafka.address.removeprefix("kafka://")

    async def _mirror(self, topics: Topics) -> None:
        await self.kafka.create_topics(self.mirror.specs(2, 1)[:4])
        async with AIOKafkaProducer(bootstrap_servers=self.broker) as producer:
            for name, copy in zip(topics.partitioned, self.mirror.partitioned, strict=True):
                for tp in (TopicPartition(name, 0), TopicPartition(name, 1)):
                    end = await self.kafka.end_offset(tp, Isolation.UNCOMMITTED)
                    async for records, _ in scan(self.kafka, tp, end):
                        for one in records:
                            await producer.send(copy, one.value, one.key, tp.partition, one.written_at)

    def start(self, command: str | None = None, *interruption, **settings: str) -> Run:
        arguments = (command or self.command).split()
        variables = {"log": self.kafka.address, "postgres": self.dsn, "prefix": self.topics.prefix} | settings
        if arguments == ["move-log"]:
            arguments += [self.kafka.address, "--quiet-seconds", "1"]
            variables["log"] = self.dsn
        if arguments == ["restore"]:
            arguments.append(self.mirror.prefix)
        named = {f"TIDELOG_{name.upper()}": value for name, value in variables.items()}
        self.runs.append(
            Run.start(arguments, named | {"TIDELOG_PARTITIONS": "2"}, self.folder, *interruption)
        )
        return self.runs[-1]

    async def succeed(self, command: str | None = None) -> str:
        run = self.start(command)
        assert await run.end() == 0, run.output
        return run.output

    async def refuse(self, command: str | None, reason: str, **settings: str) -> None:
        before = await self.everything()
        run = self.start(command, **settings)
        assert (await run.end(), reason in run.output) == (1, True), run.output
        assert await self.everything() == before

    async def everything(self) -> list[object]:
        """The ends of the target's partitions, and the rows that say which jobs and logs there are."""
        found = await self.kafka.describe_topics([spec.name for spec in self.topics.specs()])
        tps = [TopicPartition(name, number) for name in found for number in range(found[name].partitions)]
        seen: list[object] = [{tp: await self.kafka.end_offset(tp, Isolation.UNCOMMITTED) for tp in tps}]
        for table in ("tidelog.jobs", "tidelog.lost_jobs", "tidelog_log.topics"):
            if await self.tables.tuples(f"SELECT to_regclass('{table}')") != [(None,)]:
                seen += await self.tables.tuples(f"SELECT t::text FROM {table} t ORDER BY 1")  # noqa: S608
        return seen

    async def delete(self, *names: str) -> None:
        admin = AIOKafkaAdminClient(bootstrap_servers=self.broker)
        await admin.start()
        await admin.delete_topics(list(names))
        await admin.close()
        await until_answer(lambda: self.kafka.topic_ids(names), lambda found: not found)

    async def end_transactions(self) -> None:
        """Release the locks of a silent process, as Postgres does after a minute."""
        await self.tables.rows(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND state = 'idle in transaction'"
        )

    async def clear_up(self, phase: str) -> None:
        """Do what the manual says before an interrupted restore is repeated."""
        if self.command == "restore" and phase not in {"save", "topics", "first events", "replies"}:
            if phase == "last state":
                for command in ("restore", "init"):
                    await self.refuse(command, "incomplete copy")
            await self.delete(*await self.kafka.topic_ids([spec.name for spec in self.topics.specs()]))

    async def finish(self) -> None:
        """Do what the manual says after an interruption in the last phase."""
        if self.command == "restore":
            await self.refuse("restore", "if-a-restore-is-interrupted")
            await self.succeed("rebuild")
        await self.succeed("init" if self.command == "restore" else None)

    async def work(self) -> None:
        """Run all jobs that wait. Each must then have run once, and have each of its events once."""
        async with engine_on(self.kafka, self.topics) as ask:
            if self.command == "restore":
                await self.succeed("enqueue-lost")
            for queue in QUEUES:
                claim = {"type": "claim", "queue": queue, "worker_id": "w", "max_jobs": 9}
                while (claimed := await ask(claim)).more_due and not claimed.jobs:
                    pass  # it was sent before the takeover
                for job in claimed.jobs:
                    self.ran[job.job_id] += 1
                    outcome = {"job_id": job.job_id, "attempt": job.attempt, "outcome": "Success"}
                    await ask({"type": "report", "worker_id": "w", "outcomes": [outcome]})
        for partition in (0, 1):
            tp = TopicPartition(self.topics.transitions, partition)
            events = [orjson.loads(record.value) async for record in records_of(self.kafka, tp)]
            assert [event["sequence"] for event in events] == list(range(len(events)))
        assert self.ran == Counter(self.jobs)


@pytest.fixture(scope="module", autouse=True)
def fork_server():
    with running_fork_server():
        yield


@pytest.fixture
async def scene(command, kafka, postgres_dsn, tmp_path) -> AsyncIterator[Scene]:
    async with await open_log(f"kafka://{kafka.address}") as log, Tables.of(postgres_dsn) as tables:
        scene = Scene(command, log, postgres_dsn, tables, tmp_path)
        try:
            yield scene
        finally:
            for run in scene.runs:
                run.process.kill()
                run.process.join()


async def twice_and_again(scene: Scene, _: None) -> None:
    await scene.prepare()
    runs = [scene.start(), scene.start()]
    codes = sorted([await run.end() for run in runs])
    allowed = {"restore": [[0, 1]], "rebuild": [[0, 0], [0, 1]]}.get(scene.command, [[0, 0]])
    assert codes in allowed, [run.output for run in runs]
    await scene.work()
    before = await scene.everything()
    await (scene.refuse(None, "An engine has run") if scene.command == "restore" else scene.succeed())
    assert (await scene.everything())[0] == before[0]
    if scene.command == "init --move-log":
        await scene.refuse(None, "Check TIDELOG_LOG, TIDELOG_PREFIX", prefix=f"{scene.topics.prefix}x")


async def killed(scene: Scene, _: None) -> None:
    """Each run gets one phase further than the one before."""
    await scene.prepare()
    for phase in PHASES[scene.command]:
        run = scene.start(None, phase)
        assert await run.end() == -signal.SIGKILL, (phase, run.output)
        await scene.end_transactions()
        await scene.clear_up(phase)
    await scene.finish()
    await scene.work()


async def frozen(scene: Scene, _: None) -> None:
    """A run freezes in each phase. They wake up after another has finished, and the jobs have run."""
    await scene.prepare()
    late = {}
    for phase in PHASES[scene.command]:
        late[phase] = scene.start(None, phase, signal.SIGSTOP)
        await until(late[phase].is_frozen)
        await scene.end_transactions()
        await scene.clear_up(phase)
    await scene.finish()
    await scene.work()
    before = await scene.everything()
    for run in late.values():
        os.kill(run.process.pid, signal.SIGCONT)
    for run in late.values():
        await run.end()
    assert await scene.everything() == before, {phase: run.output for phase, run in late.items()}


async def waiting_for_a_frozen_run(scene: Scene, phase: str) -> None:
    await scene.prepare()
    late = scene.start(None, phase, signal.SIGSTOP, 5)
    await until(late.is_frozen)
    assert "has to end first" in await scene.succeed()
    os.kill(late.process.pid, signal.SIGCONT)
    assert (await late.end(), "lost its lock" in late.output) == (1, True)
    await scene.work()


async def against(scene: Scene, target: tuple[str, str | None]) -> None:
    (kind, refusal), kafka, topics = target, scene.kafka, scene.topics
    await scene.prepare(elsewhere=scene.command == "rebuild")
    if scene.command == "init":  # a used log without its tables is refused
        await (await Projection.connect(scene.dsn, migrate=True)).close()
    specs = topics.specs(2, 1)
    await kafka.create_topics([spec for spec in specs if "live" in kind or spec.name != topics.replies])
    if "live" in kind:
        async with engine_on(kafka, topics) as ask:
            await ask(enqueue("work/theirs"))
        scene.jobs = {"work/theirs"}
    if kind == "live without replies":
        await scene.delete(topics.replies)
    if "foreign" in kind:
        await append(kafka, topics.commands if "commands" in kind else topics.transitions, enqueue("work/x"))
    await (scene.refuse(None, refusal) if refusal else scene.succeed())
    if kind == "live without replies":
        assert "move-log" not in await scene.succeed("init")
    if "live" in kind or not refusal:
        await scene.work()


async def after_a_new_start(scene: Scene, _: None) -> None:
    """The installation has left its log in Postgres behind, and retention has begun to delete that."""
    await scene.prepare()
    await scene.kafka.create_topics(scene.topics.specs(2, 1))
    async with engine_on(scene.kafka, scene.topics) as ask:
        await ask(enqueue("work/new"))
    await scene.succeed("rebuild")
    await scene.tables.rows("UPDATE tidelog_log.progress SET start_offset = 1")
    before = await scene.everything()
    assert "Nothing was moved" in await scene.succeed()
    assert await scene.everything() == before


async def on_topics_of_the_team(scene: Scene, _: None) -> None:
    """All topics exist beforehand, including `replies`."""
    await scene.prepare()
    await scene.kafka.create_topics(scene.topics.specs(2, 1))
    if scene.command == "restore":
        await scene.refuse("init --finish-move", "tidelog restore")
        assert await scene.start(None, "last state").end() == -signal.SIGKILL
        await scene.end_transactions()
        for command in ("init", "rebuild", "engine"):
            await scene.refuse(command, "incomplete copy")
        return
    early = scene.start("init")
    assert (await early.end(), "tidelog move-log" in early.output) == (3, True), early.output
    roles = [scene.start(role) for role in ("engine", "projector")]
    await until(lambda: all("Waiting for the move to Kafka" in role.output for role in roles))
    await scene.succeed()
    await until(lambda: "Engine started" in roles[0].output and "Projector started" in roles[1].output)
    for role in roles:
        role.process.terminate()
        assert await role.end() == 0, role.output
    await scene.work()


async def beside_a_projector(scene: Scene, _: None) -> None:
    """The projector is idle, and reads other topics than the restore."""
    await scene.prepare()
    async with await Projection.connect(scene.dsn) as tables:
        projector = Projector(scene.kafka, scene.original, tables)
        async with at_work(projector):
            await until(lambda: projector.complete_until is not None)
            await scene.refuse(None, "set TIDELOG_POSTGRES to another database")
    await scene.succeed()
    await scene.work()


CASES = [
    *((command, case, None) for command in PHASES for case in (twice_and_again, killed, frozen)),
    *((name, against, target) for names, *target in TARGETS for name in names),
    ("init --move-log", waiting_for_a_frozen_run, "fence"),
    ("init --move-log", after_a_new_start, None),
    ("move-log", on_topics_of_the_team, None),
    ("restore", on_topics_of_the_team, None),
    ("restore", beside_a_projector, None),
]


@pytest.mark.parametrize(
    ("command", "case", "detail"),
    CASES,
    ids=lambda value: value[0] if isinstance(value, list) else getattr(value, "__name__", str(value)),
)
async def test_every_job_runs_once(scene: Scene, case, detail) -> None:
    await case(scene, detail)
