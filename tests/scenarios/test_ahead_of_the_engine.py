"""Steps that go ahead and extra jobs, with the default settings on real logs."""

import asyncio
import signal
from collections import Counter
from contextlib import closing
from uuid import uuid4

import orjson
import pytest
from tests.at_work import at_work
from tests.cli.running import SECONDS, Installation
from tests.one_process import OnRealLog
from tests.providers.waiting import until
from tests.roles.engine.faults import FaultyLog

from tidelog import App, JobContext, NewJob, StrictContext
from tidelog.roles.engine import Engine
from tidelog.settings import Settings

SLOTS = 10
"""The default."""


class Watched(OnRealLog):
    """Keeps the events of each transaction that its engine begins."""

    def __init__(self, log, postgres):
        super().__init__(log, postgres)
        self.transactions = []

    def engine(self):
        return at_work(Engine(FaultyLog(self.log, self._note), self.topics))

    def _note(self, records):
        if events := [orjson.loads(each.value) for each in records if each.topic == self.topics.transitions]:
            self.transactions.append(events)

    def events(self, kind):
        return [event for events in self.transactions for event in events if event["type"] == kind]


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
async def site(log_address, postgres_dsn):
    async with Watched(log_address, postgres_dsn).running() as site:
        yield site


@pytest.mark.main_path
async def test_a_chain_of_steps_needs_few_transactions(site, monkeypatch):
    # Without these two limits of time, the count does not depend on the speed of the machine.
    monkeypatch.setattr("tidelog.handler.durable.lead.wall_clock", lambda: 0)
    monkeypatch.setattr("tidelog.roles.engine.commit_batch._LINGER_SECONDS", 3_600)

    @site.app.job("chain")
    async def chain(ctx: StrictContext) -> int:
        return sum([await ctx.step(f"s{number}", asyncio.sleep, 0, number) for number in range(120)])

    async with site.worker():
        await site.client.enqueue(chain.job())
        [succeeded] = await until(lambda: site.events("succeeded"))
    assert succeeded["output"] == sum(range(120))
    assert [event["name"] for event in site.events("step_recorded")] == [f"s{n}" for n in range(120)]
    assert len([each for each in site.transactions if any("job_id" in event for event in each)]) <= 6


@pytest.mark.parametrize("change", ["pause", "limit"])
async def test_no_extra_job_starts_after_a_pause_or_a_limit_has_returned(site, change):
    """All slots are stuck while the call is made, and are free the moment that it returns."""
    attempts, stuck, is_open = [], [], asyncio.Event()

    @site.app.job("work")
    async def work(ctx: JobContext, is_stuck: bool) -> None:
        attempts.append(ctx.attempt)
        if is_stuck and not is_open.is_set():
            stuck.append(ctx.job_id)
            await is_open.wait()

    def running():
        ends = len(site.events("succeeded")) + len(site.events("returned"))
        return len(site.events("leased")) - ends

    has_met_extra_jobs = False
    async with asyncio.timeout(4 * SECONDS), site.worker():
        while not has_met_extra_jobs:
            stuck.clear()
            is_open.clear()
            await site.client.enqueue_many([work.job(is_stuck=number >= 150) for number in range(200)])
            await until(lambda: len(stuck) == SLOTS, pause=0.001)
            released = len(site.events("returned"))
            if change == "pause":
                await site.client.pause_queue("default")
            else:
                await site.client.set_concurrency_limit("default", 1)
            leases = len(site.events("leased"))
            started = len(attempts)
            is_open.set()
            if change == "pause":
                await until(lambda: running() == 0)
                assert len(attempts) == started
                await site.client.resume_queue("default")
            await until(lambda: len(site.events("succeeded")) == len(site.events("enqueued")))
            assert len(attempts) - started == len(site.events("leased")) - leases, "each under a new lease"
            has_met_extra_jobs = len(site.events("returned")) > released
            await site.client.set_concurrency_limit("default", None)
    assert attempts == [1] * len(site.events("enqueued"))


DEADLY = """\
import os
import signal
from pathlib import Path

from tidelog import App, StrictContext
from tidelog.handler.durable import lead

lead.wall_clock = lambda: 0  # or a busy machine would make the steps wait for the engine
app = App()


def note(text, *, dies):
    with open("ran", "a") as file:
        print(text, file=file)
    if dies and not os.path.exists("died"):
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def step(number):
    if number == 0:
        os.kill(int(Path("engine").read_text()), signal.SIGSTOP)
    note(number, dies=number == 20)
    return number


@app.job("chain", queue="a")
def chain(ctx: StrictContext) -> int:
    return sum(ctx.step_blocking(f"s{number}", step, number) for number in range(30))


@app.job("short", queue="b")
async def short(key: str, dies: bool) -> None:
    note(key, dies=dies)
"""


@pytest.fixture
def installation(tmp_path, log_address, postgres_dsn):
    (tmp_path / "deadly.py").write_text(DEADLY, encoding="utf-8")
    settings = {"log": log_address, "postgres": postgres_dsn, "prefix": f"test-{uuid4().hex}"}
    installation = Installation.at(tmp_path).having(**settings, partitions="2")
    assert installation.run("init").exit_code == 0
    return installation, App(Settings(**settings))


def ran(installation):
    return Counter((installation.folder / "ran").read_text().split())


def test_no_recorded_step_runs_again_after_a_kill_beside_a_frozen_engine(installation):
    installation, _ = installation
    with installation.start("engine") as engine, installation.start("projector"):
        (installation.folder / "engine").write_text(str(engine.popen.pid))
        installation.enqueue("chain", "a/job", {})
        try:
            with installation.start("worker", "deadly:app") as worker:
                assert worker.end() == -signal.SIGKILL
        finally:
            engine.signal(signal.SIGCONT)
        with installation.start("worker", "deadly:app"):
            job = installation.ended("a/job")
    assert (job["state"], job["output"], job["attempt"]) == ("Succeeded", sum(range(30)), 2)
    assert ran(installation) == Counter(map(str, [*range(30), 20]))


def test_a_kill_in_a_backlog_of_several_queues_charges_and_repeats_at_most_the_slots(installation):
    installation, app = installation
    jobs = [
        NewJob("short", {"key": f"{queue}{number}", "dies": number == 250}, queue=queue)
        for number in range(400)
        for queue in "bc"
    ]
    serve = ("worker", "deadly:app", "--weights", "b=1,c=1")
    with installation.start("engine"), installation.start("projector"), closing(app.sync_client()) as client:
        ids = client.enqueue_many(jobs, timeout=SECONDS)
        with installation.start(*serve) as worker:
            assert worker.end() == -signal.SIGKILL
        with installation.start(*serve):
            ended = [client.wait(job_id, timeout=2 * SECONDS) for job_id in ids]
    assert {job.state for job in ended} == {"Succeeded"}
    charged = [job for job in ended if job.attempt - job.returned > 1]
    assert 0 < len(charged) <= SLOTS
    assert len(ran(installation)) == len(jobs)
    assert ran(installation).total() - len(jobs) <= SLOTS
