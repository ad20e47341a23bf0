"""`tidelog move-log`: an installation moves from Postgres to Kafka while its workers run."""

import asyncio
import signal
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from uuid import uuid4

import pytest
from tests.cli.running import SECONDS, Installation, Process
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker
from tests.providers.waiting import wait_until

from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.topics import Topics

APP = """\
import time
from pathlib import Path

from tidelog import App, JobContext, ObserverContext, every

app = App()


def note(file: str, text: str) -> None:
    with open(file, "a") as lines:
        print(text, file=lines)


@app.job("work", queue="work")
def work(ctx: JobContext) -> str:
    note("done", ctx.job_id)
    return "worked"


@app.job("hold", queue="holding")
def hold(ctx: JobContext) -> str:
    note("began", ctx.job_id)
    while not Path("release").exists():
        time.sleep(0.01)
    note("done", ctx.job_id)
    return "held"


@app.observer("watch", states=["Succeeded"])
def watch(ctx: ObserverContext) -> None:
    note("observed", ctx.transition.job_id)


app.schedule("work/ticks", every(seconds=1), work.job())
"""
QUEUES = "work,holding,near,far,paused,limited"


def lines(installation: Installation, file: str) -> Counter[str]:
    path = installation.folder / file
    return Counter(path.read_text(encoding="utf-8").split()) if path.exists() else Counter()


async def keep_enqueueing(dsn: str, topics: Topics, stop: Event) -> list[str]:
    """Enqueue jobs with the old settings, one after the other. Returns those that an engine has accepted."""
    job_ids: list[str] = []
    async with await open_log(dsn) as log, Client.open(log, topics) as client:
        while not stop.is_set():
            job_ids.append(await client.enqueue("work", queue="work", timeout=SECONDS))
    return job_ids


@pytest.fixture
def processes() -> Iterator[ExitStack]:
    """Stops the processes that a test leaves behind."""
    with ExitStack() as stack:
        yield stack


@pytest.mark.long
def test_everything_continues_on_kafka(
    tmp_path: Path, postgres_dsn: str, kafka: Broker | GivenBroker, processes: ExitStack
) -> None:
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    threads = processes.enter_context(ThreadPoolExecutor())
    old = Installation(tmp_path).having(
        log=postgres_dsn, postgres=postgres_dsn, partitions="3", prefix=f"move-{uuid4().hex}"
    )
    address = f"kafka://{kafka.address}"
    new = old.having(log=address)
    assert old.run("init").exit_code == 0

    def roles(installation: Installation) -> list[Process]:
        commands = (
            ["engine"],
            ["projector"],
            ["observe", "shop:app"],
            ["worker", "shop:app", "--queues", QUEUES],
        )
        return [processes.enter_context(installation.start(*command)) for command in commands]

    old_roles = roles(old)
    wait_until(lambda: lines(old, "done"))  # the first tick of the schedule
    old.enqueue("work", "work/ended")
    old.ended("work/ended")
    old.enqueue("hold", "holding/held")
    old.enqueue("work", "near/child", None, "--parent", "holding/held")
    old.enqueue("work", "far/child", None, "--parent", "holding/held")
    old.enqueue("work", "work/later", None, "--delay", "3600")
    assert old.run("pause", "paused").exit_code == 0
    old.enqueue("work", "paused/waits")
    assert old.run("limit", "limited", "1").exit_code == 0
    assert old.run("keys", "--all-queues", "--key", "acme", "--pause").exit_code == 0
    assert old.run("keys", "work", "--key", "acme", "--limit", "2").exit_code == 0
    wait_until(lambda: lines(old, "began"))
    stop = Event()
    topics = Topics(old.variables["TIDELOG_PREFIX"])
    processes.callback(stop.set)
    enqueueing = threads.submit(asyncio.run, keep_enqueueing(postgres_dsn, topics, stop))

    with old.start("move-log", address) as moving:
        moving.expect("Now set TIDELOG_LOG")
        moving.signal(signal.SIGKILL)
        moving.end()
    with old.start("move-log", address, "--quiet-seconds", "8") as moving:
        moving.expect("Now set TIDELOG_LOG")
        new_roles = roles(new)
        # The old worker reports through the command, to the new engine.
        (tmp_path / "release").touch()
        assert new.ended("holding/held")["attempt"] == 1
        for process in old_roles:
            process.signal(signal.SIGTERM)
        stop.set()
        accepted = enqueueing.result(SECONDS)
        assert new.ended("near/child")["state"] == new.ended("far/child")["state"] == "Succeeded"
        assert moving.end() == 0
    refused = old.run("enqueue", "work", "--queue", "work")
    assert refused.exit_code == 3
    assert f"Set TIDELOG_LOG={address}" in refused.output

    assert new.job("work/later")["state"] == "Scheduled"
    assert new.job("work/ended")["output"] == "worked"
    queues = {queue["queue"]: queue for queue in new.json("queues")["queues"]}
    assert queues["limited"]["concurrency_limit"] == 1
    assert new.job("paused/waits")["state"] == "Scheduled"
    new.enqueue("work", "work/suspended", None, "--concurrency-key", "acme")
    new.enqueue("work", "work/behind")
    new.ended("work/behind")
    [acme] = new.json("keys", "work")["keys"]
    assert (acme["due"], acme["limit"], len(acme["pauses"])) == (1, 2, 1)
    assert new.run("keys", "--all-queues", "--key", "acme", "--resume").exit_code == 0
    assert new.ended("work/suspended")["state"] == "Succeeded"
    assert new.run("resume", "paused").exit_code == 0
    assert new.ended("paused/waits")["state"] == "Succeeded"
    wait_until(lambda: set(accepted) <= set(lines(new, "done")))
    ticks = len(lines(new, "done"))
    wait_until(lambda: len(lines(new, "done")) > ticks)  # the schedule continues
    for process in new_roles:
        process.stop()
    assert set(lines(new, "done").values()) == {1}
    assert {"work/ended", "holding/held", "near/child", "far/child", "paused/waits"} <= set(
        lines(new, "observed")
    )
    rebuilt = new.run("rebuild")
    assert rebuilt.exit_code == 0, rebuilt.output
    assert new.job("work/ended")["output"] == "worked"


@pytest.mark.long
def test_an_installation_that_runs_tidelog_up_moves(
    tmp_path: Path, postgres_dsn: str, kafka: Broker | GivenBroker
) -> None:
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    old = Installation(tmp_path).having(
        log=postgres_dsn, postgres=postgres_dsn, partitions="1", prefix=f"move-{uuid4().hex}"
    )
    address = f"kafka://{kafka.address}"
    new = old.having(log=address)
    up = ("up", "shop:app", "--no-monitor")
    with old.start(*up) as before:
        before.expect("Tidelog is up")
        assert old.run("retention", "90d").exit_code == 0
        old.enqueue("hold", "holding/held")
        wait_until(lambda: lines(old, "began"))
        too_early = new.run("init")
        assert (too_early.exit_code, "tidelog move-log" in too_early.output) == (3, True)
        with new.start(*up) as impatient:
            impatient.expect("Waiting for the move")
            impatient.stop()
        with new.start(*up) as after:
            after.expect("Waiting for the move")
            with old.start("move-log", address) as moving:
                after.expect("Tidelog is up")
                (tmp_path / "release").touch()
                held = new.ended("holding/held")
                assert (held["state"], held["attempt"]) == ("Succeeded", 1)
                assert before.end() == 3
                moving.stop()
            assert new.run("outbox").exit_code == 0
            kept = new.json("retention")["retention_seconds"]
            assert kept[f"{new.variables['TIDELOG_PREFIX']}.transitions"] == 90 * 86_400
            after.stop()
