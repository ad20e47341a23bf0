"""A busy installation loses its Kafka, restarts by itself, and is recovered by the runbook's commands."""

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from tests.cli.running import Installation, Process
from tests.projections.tables import Tables
from tests.providers.postgres import create_database, drop_database, in_database
from tests.providers.waiting import wait_until
from typer.testing import Result

from tidelog.admin.move.copying import records_of
from tidelog.log.address import open_log
from tidelog.log.port import Log, TopicPartition
from tidelog.log.topics import Topics

RUNBOOK = Path(__file__).parents[3] / "docs/runbooks/kafka-was-lost.md"
LARGE = 100_000
APP = """\
import os
import sys

from tidelog import App, JobContext, ObserverContext, Source, StrictContext, every

app = App()


def note(file: str, *words: object) -> None:
    with open(file, "a") as lines:
        print(*words, file=lines)


@app.job("price", queue="prices")
async def price(order: int) -> int:
    return 10 * order


@app.job("pay-out", queue="payouts")
async def pay_out(ctx: JobContext, order: int, amount: int, size: int) -> None:
    note("payouts", order, amount, size, ctx.job_id)


@app.job("close-order", queue="orders")
async def close_order(ctx: StrictContext, order: int, contract: str) -> None:
    amount = await ctx.call("price", price.job(order))
    ctx.follow_up(pay_out.job(order, amount, len(contract)))


@app.job("ship", queue="parcels", source=Source(os.environ["PARCELS"], start="beginning"))
async def ship(ctx: JobContext, parcel: dict) -> None:
    note("parcels", parcel["version"], ctx.job_id)


@app.job("refund", queue="refunds")
async def refund(ctx: StrictContext) -> None:
    approver = await ctx.wait_for("approval", str, timeout=86_400)
    await ctx.step("pay", note, "refunds", ctx.job_id, approver)


@app.job("tick", queue="ticks")
async def tick() -> None:
    pass


@app.observer("ledger", states=["Succeeded"], start="beginning")
async def ledger(ctx: ObserverContext) -> None:
    note("ledger", ctx.idempotency_key, ctx.transition.job_id)


app.schedule("ticks/each-second", every(seconds=1), tick.job())

if __name__ == "__main__":
    first, end, size, delay = map(int, sys.argv[1:])
    for order in range(first, end):
        app.sync_client().enqueue(close_order.job(order, "x" * size), key=str(order), delay=delay)
"""


def commands_of(section: str) -> Iterator[str]:
    """The lines of the `bash` blocks in a section of the runbook."""
    text = RUNBOOK.read_text(encoding="utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    for block in re.findall(r"```bash\n(.*?)```", text, re.DOTALL):
        yield from map(str.strip, block.strip().splitlines())


@dataclass
class Shop:
    """An installation and its mirror, on one broker."""

    site: Installation
    dsn: str
    broker: str
    topics: Topics
    processes: ExitStack

    def on_kafka(self, work: Callable[[Log, AIOKafkaAdminClient, AIOKafkaProducer], Awaitable[Any]]) -> None:
        async def run() -> None:
            admin = AIOKafkaAdminClient(bootstrap_servers=self.broker)
            async with (
                await open_log(f"kafka://{self.broker}") as log,
                AsyncExitStack() as stack,
                AIOKafkaProducer(bootstrap_servers=self.broker) as producer,
            ):
                stack.push_async_callback(admin.close)
                await admin.start()
                await work(log, admin, producer)

        asyncio.run(run())

    def send(self, *versions: int) -> None:
        async def send(_, __, producer) -> None:
            for version in versions:
                value = orjson.dumps({"version": version})
                await producer.send_and_wait(self.site.variables["PARCELS"], value, b"parcel")

        self.on_kafka(send)

    def mirror(self) -> None:
        """Copy the committed records one topic after the other, while the engine writes more."""
        mirror = Topics(f"primary.{self.topics.prefix}")
        names = [(*each.partitioned, each.observer_dead_letters) for each in (self.topics, mirror)]

        async def copy(log, _, producer) -> None:
            await log.create_topics([spec for spec in mirror.specs(2, 1) if spec.name in names[1]])
            for name, target in reversed([*zip(*names, strict=True)]):
                for number in range(await log.partitions(name)):
                    async for one in records_of(log, TopicPartition(name, number)):
                        await producer.send(
                            target, one.value, one.key, number, one.written_at, [*one.headers]
                        )

        self.on_kafka(copy)

    def delete_topics(self) -> None:
        async def delete(log, admin, _) -> None:
            names = [spec.name for spec in self.topics.specs()]
            await admin.delete_topics(names)
            async with asyncio.timeout(60):
                while await log.topic_ids(names):  # noqa: ASYNC110  there is no event to wait for
                    await asyncio.sleep(0.05)

        self.on_kafka(delete)

    def order(self, first: int, end: int, *, delay: int = 0) -> None:
        command = [sys.executable, "shop.py", *map(str, (first, end, LARGE, delay))]
        subprocess.run(command, cwd=self.site.folder, env=os.environ | self.site.variables, check=True)

    def start(self, *arguments: str) -> Process:
        return self.processes.enter_context(self.site.start(*arguments))

    def up(self) -> Process:
        process = self.start("up", "shop:app", "--no-monitor", "--lease-seconds", "5")
        process.expect("Tidelog is up")
        return process

    def run(self, *arguments: str, exit_code: int = 0) -> Result:
        result = self.site.run(*arguments)
        assert result.exit_code == exit_code, result.output
        return result

    def follow(self, line: str, exit_code: int = 0, **examples: str) -> str:
        """Run a line of the runbook, with this installation's names in place of its examples."""
        line = line.replace("backup.example:9092", self.broker)
        line = line.replace("primary.tidelog", f"primary.{self.topics.prefix}")
        for example, own in examples.items():
            line = line.replace(example, own)
        program, *words = shlex.split(line)
        if program == "tidelog":
            return self.run(*words, exit_code=exit_code).output
        assert program == "export"
        self.site = Installation(
            self.site.folder, {**self.site.variables, **dict(w.split("=", 1) for w in words)}
        )
        return ""

    def jobs(self) -> dict[str, str]:
        """The state of each job in the tables."""

        async def read() -> dict[str, str]:
            async with Tables.of(self.dsn) as tables:
                return dict(await tables.tuples("SELECT job_id, state::text FROM tidelog.jobs"))

        return asyncio.run(read())

    def wait_for(self, queue: str, **counts: int) -> None:
        wanted = sorted(state for state, count in counts.items() for _ in range(count))

        def states() -> list[str]:
            return sorted(state for job_id, state in self.jobs().items() if job_id.startswith(queue))

        with suppress(AssertionError):  # the next line says more
            wait_until(lambda: states() == wanted)
        assert states() == wanted

    def notes(self, file: str) -> list[list[str]]:
        return [line.split() for line in (self.site.folder / file).read_text(encoding="utf-8").splitlines()]


@pytest.fixture
def shop(tmp_path: Path, postgres_dsn: str, kafka) -> Iterator[Shop]:
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    prefix = uuid4().hex
    site = Installation(tmp_path, {"PARCELS": f"parcels-{prefix}"}).having(
        log=f"kafka://{kafka.address}",
        postgres=postgres_dsn,
        prefix=prefix,
        partitions="2",
        large_values="postgres",
    )
    with ExitStack() as processes:
        shop = Shop(site, postgres_dsn, kafka.address, Topics(prefix), processes)
        shop.on_kafka(lambda _, admin, __: admin.create_topics([NewTopic(f"parcels-{prefix}", 1, 1)]))
        yield shop


@pytest.fixture
async def another_dsn(postgres_server: str) -> AsyncIterator[str]:
    dsn = await create_database(postgres_server)
    yield dsn
    await drop_database(postgres_server, dsn)


def work_until_the_loss(shop: Shop) -> None:
    """The orders 0 to 2 are paid. The mirror has 3 to 5 as waiting, and lacks their payouts and 6 to 8.

    It also lacks all that becomes of three refunds.
    """
    running = shop.up()
    shop.order(0, 3)
    shop.send(1)
    shop.wait_for("payouts", Succeeded=3)
    shop.wait_for("parcels", Succeeded=1)
    for queue in ("orders", "payouts"):
        shop.run("pause", queue)
    shop.order(3, 6)
    for key in ("approved", "cancelled", "paused"):
        shop.run("enqueue", "refund", "--queue", "refunds", "--key", key, "--payload", "{}")
        wait_until(lambda key=key: shop.site.job(f"refunds/{key}").get("wait"))
    shop.mirror()

    shop.run("cancel", "refunds/cancelled")
    shop.run("pause", "refunds/paused")
    for key in ("approved", "paused"):
        shop.run("signal-job", f"refunds/{key}", "approval", "--payload", '"ann"')
    shop.wait_for("refunds", Succeeded=1, Cancelled=1, Scheduled=1)
    shop.run("resume", "orders")
    shop.send(2, 3)
    shop.wait_for("payouts", Succeeded=3, Scheduled=3)
    shop.wait_for("parcels", Succeeded=3)
    for queue in ("prices", "parcels"):
        shop.run("pause", queue)
    shop.order(6, 9)
    shop.send(4, 5)
    shop.wait_for("prices", Succeeded=6, Scheduled=3)
    wait_until(lambda: sum(job_id.startswith("parcels") for job_id in shop.jobs()) == 5)
    running.signal(signal.SIGKILL)
    running.end()
    shop.delete_topics()


def restart_on_empty_topics(shop: Shop) -> Process:
    """Another tool creates the topics, and the engine accepts the order 9. Returns the engine."""
    shop.on_kafka(lambda log, *_: log.create_topics(shop.topics.specs(2, 1)))
    assert "has nothing in" in shop.run("init", exit_code=1).stderr
    engine, projector = shop.start("engine"), shop.start("projector")
    shop.order(9, 10)
    warning = shop.run("init").stderr
    assert "unfinished jobs of another log" in warning
    assert projector.end() == 1
    for advice in (
        warning,
        "".join(projector.said),
        shop.run("doctor", "--only", "projection", exit_code=1).stdout,
    ):
        assert 0 < advice.find("`tidelog restore`") < advice.find("`tidelog rebuild`")
    return engine


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_job_is_finished_or_named_and_no_work_has_two_ids(shop: Shop) -> None:
    work_until_the_loss(shop)
    known = shop.jobs()
    engine = restart_on_empty_topics(shop)

    assert "saved for `tidelog enqueue-lost`" in shop.run("rebuild").output
    engine.stop()
    shop.delete_topics()
    export, restore, seek, enqueue_lost, repeat_lost, list_changes, doctor = commands_of("Restore")
    shop.follow(export)
    report = shop.follow(restore)
    earliest = datetime.fromisoformat(min(re.findall(r"\d{4}-\d\d-\d\dT\S+Z", report)))
    shop.follow(seek, **{seek.split()[-1]: (earliest - timedelta(minutes=2)).isoformat()})
    assert re.search(
        r"cancel 1, end \d+, pause_job 1, pause_queue 2, resume_queue 1, signal_job 2, step 4\.", report
    )
    roles = shop.start("engine"), shop.start("projector")
    shop.run("resume", "unused", "--timeout", "120")  # waits for the engine
    named = set(re.findall(r"(\S+) stays in tidelog\.lost_jobs", shop.follow(enqueue_lost, exit_code=1)))
    assert shop.follow(repeat_lost) == "Repeated 7 commands.\n"
    done = [line.split() for line in shop.follow(list_changes).splitlines() if "refunds/approved" in line]
    assert [words[1:] for words in done] == [["step", "pay"], ["end", "Succeeded"]]
    shop.run("pause", "refunds/approved")  # it must not pay again
    for role in roles:
        role.stop()
    running = shop.up()
    paused = {each["queue"] for each in shop.site.json("queues")["queues"] if each["paused"]}
    assert paused == {"payouts", "prices", "parcels"}
    assert shop.site.job("refunds/paused")["paused"]
    for target in (*paused, "refunds/paused"):
        shop.run("resume", target)

    shop.wait_for("refunds", Succeeded=1, Cancelled=1, Scheduled=1)
    assert shop.notes("refunds") == [["refunds/approved", "ann"], ["refunds/paused", "ann"]]
    shop.wait_for("orders", Succeeded=10)
    shop.wait_for("prices", Succeeded=10)
    shop.wait_for("payouts", Succeeded=10)
    shop.wait_for("parcels", Succeeded=5)
    unfinished = {job_id for job_id, state in known.items() if state not in ("Succeeded", "Cancelled")}
    assert {job_id.partition("/")[0] for job_id in named} - {"ticks"} == {"payouts", "prices", "parcels"}
    wait_until(lambda: all(shop.jobs().get(job_id) == "Succeeded" for job_id in unfinished - named))
    paid = sorted(tuple(map(int, words[:3])) for words in {*map(tuple, shop.notes("payouts"))})
    assert paid == [(order, 10 * order, LARGE) for order in range(10)]
    parcels = shop.notes("parcels")
    assert [version for version, _ in parcels] == ["1", "2", "3", "2", "3", "4", "5"]
    assert len({job_id for _, job_id in parcels}) == 5

    succeeded = {job_id for job_id, state in shop.jobs().items() if state == "Succeeded"}
    wait_until(lambda: succeeded <= {job_id for _, job_id in shop.notes("ledger")})
    jobs_of_events = defaultdict(set)
    for event_id, job_id in shop.notes("ledger"):
        jobs_of_events[event_id].add(job_id)
    assert max(map(len, jobs_of_events.values())) == 1
    shop.follow(doctor)
    running.stop()


@pytest.mark.long
def test_without_a_mirror_the_unfinished_jobs_come_from_the_tables(shop: Shop) -> None:
    work_until_the_loss(shop)
    assert "tidelog init --anew" in shop.run("init", exit_code=1).stderr
    shop.run("init", "--anew")
    running = shop.up()
    named = re.findall(r"(\w+)/\S+ stays", shop.run("enqueue-lost", "--all", exit_code=1).output)
    # The schedule and the source may have been quicker to create their jobs again, with the same ids.
    assert [queue for queue in named if queue not in {"ticks", "parcels"}] == ["refunds", *["prices"] * 3]
    shop.wait_for("payouts", Succeeded=6)
    assert sorted(int(words[0]) for words in shop.notes("payouts")) == list(range(9))
    running.stop()


@pytest.mark.long
def test_a_rehearsal_leaves_production_alone(shop: Shop, another_dsn: str, pgbouncer: str) -> None:
    shop.site = shop.site.having(postgres=in_database(pgbouncer, urlsplit(shop.dsn).path[1:]))
    running = shop.up()
    shop.order(0, 1, delay=3_600)
    shop.mirror()
    shop.order(1, 2, delay=3_600)
    careless = shop.site.having(prefix=uuid4().hex).run("restore", f"primary.{shop.topics.prefix}")
    assert (careless.exit_code, "A projector" in careless.output) == (1, True), careless.output
    rehearsal = replace(shop)
    examples = {"postgresql://db.example/rehearsal": another_dsn, "=rehearsal": f"={uuid4().hex}"}
    *_, listed = (rehearsal.follow(line, **examples) for line in commands_of("Rehearse a restore"))
    assert ("orders/0" in listed, "orders/1" in listed) == (True, False)
    shop.order(2, 3)
    shop.wait_for("orders", Scheduled=2, Succeeded=1)
    running.stop()
