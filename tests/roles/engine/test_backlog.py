"""An engine with large jobs: its transactions and its memory stay bounded, and it warns before it is full."""

import asyncio
import logging
import os
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from tests.core.playing import cancel, claim, enqueue, pause, report, success
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog
from tests.roles.engine.house import FAST_PROCESSOR, on_every_log

from tidelog import App, NewJob, Settings, running
from tidelog.admin.doctor.engines import check_owners
from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.core.state.cold import ColdJob
from tidelog.log.port import LogUnavailable
from tidelog.roles.engine import capacity, disk
from tidelog.util.memory import memory_limit
from tidelog_events.identity import partition_of

PAYLOAD = os.urandom(10_000).hex()
SMALL = replace(FAST_PROCESSOR, decision_bytes=400_000, atomic_bytes=0, max_bytes=50_000)
IDS = [f"q/{number}" for number in range(60)]


class Appends:
    """Notes the size of each transaction. The outcome of the one that has some text is unknown, once."""

    def __init__(self, text):
        self.sizes = []
        self._texts = [text]

    def __call__(self, records):
        self.sizes.append(sum(len(record.value or b"") for record in records))
        if any(text in (record.value or b"") for text in self._texts for record in records):
            self._texts.clear()
            return Fault.UNACKNOWLEDGED
        return None


async def add_large_jobs(house, job_ids, **fields):
    await house.send(*(enqueue(one, payload=PAYLOAD, command_id=one, **fields) for one in job_ids))
    await house.reply(job_ids[-1])


@on_every_log
async def test_a_large_cascade_outlasts_a_takeover_and_lets_other_queues_pass(house, cluster):
    async with house.running():
        await house.ask(enqueue("q/parent", command_id="parent"))
        await add_large_jobs(house, IDS, parents=["q/parent"])
    await house.send(cancel("q/parent"), *(enqueue(f"other/{number}") for number in range(50)))
    appends = Appends(b'"job_id":"q/40"')
    async with house.running(FaultyLog(await cluster.connect(), appends), processor_settings=SMALL) as engine:
        await house.until_step("cancelled q/59")
    steps = await house.steps()
    assert [step for step in steps if "cancelled" in step] == [
        f"cancelled {one}" for one in ("q/parent", *IDS)
    ]
    assert steps.index("enqueued other/49") < steps.index("cancelled q/30")
    assert engine.counters.outcome_unknown == 1
    assert max(appends.sizes) < 2 * SMALL.decision_bytes < len(IDS) * len(PAYLOAD)


@pytest.mark.parametrize("obstacle", [None, "the log", "the memory"])
async def test_by_default_a_cascade_is_cut_only_if_it_cannot_commit_whole(
    house, cluster, monkeypatch, caplog, obstacle
):
    async with house.running():
        await house.ask(enqueue("q/parent", command_id="parent"))
        await add_large_jobs(house, IDS, parents=["q/parent"])
    if obstacle == "the memory":
        monkeypatch.setattr(capacity, "memory_limit", lambda: capacity.resident_bytes() + 1_000_000)
    sizes = []

    def refuse_large(records):
        sizes.append(sum(len(record.value or b"") for record in records))
        return Fault.LOST if obstacle == "the log" and sizes[-1] > 1_000_000 else None

    settings = replace(SMALL, atomic_bytes=FAST_PROCESSOR.atomic_bytes)
    async with house.running(FaultyLog(await cluster.connect(), refuse_large), processor_settings=settings):
        await house.send(cancel("q/parent"))
        await house.until_step("cancelled q/59")
    parts = sum(size > 20_000 for size in sizes)
    assert parts == 1 if obstacle is None else parts > 3
    assert sum(size > 1_000_000 for size in sizes) == (obstacle != "the memory")
    assert ("TIDELOG_SMALL_TRANSACTIONS" in caplog.text) == (obstacle == "the log")


@pytest.mark.long
@pytest.mark.parametrize("is_small", [False, True])
async def test_only_the_setting_cuts_a_cascade_of_40_mb(postgres_dsn, tmp_path, is_small):
    where = {"log": postgres_dsn, "postgres": postgres_dsn, "store": str(tmp_path)}
    app = App(Settings(**where, partitions=1, small_transactions=is_small))
    work = app.job("work")(lambda text: text)
    async with running(app) as client:
        parent = await client.enqueue(work.job(""), delay=3_600)
        children = [NewJob("work", {"text": PAYLOAD * 3}, parents=[parent]) for _ in range(700)]
        ids = await client.enqueue_many(children, timeout=100)
        await client.cancel(parent, timeout=100)
        first, last = [await client.wait(one, timeout=100) for one in (ids[0], ids[-1])]
    assert (first.state, last.state) == ("Cancelled", "Cancelled")
    assert (first.terminal_at != last.terminal_at) == is_small


@pytest.mark.parametrize("lost_at", [None, 30])
async def test_a_large_report_takes_several_transactions(house, cluster, lost_at):
    async with house.running():
        await add_large_jobs(house, IDS)
        await house.ask(claim("q", "w", max_jobs=60, command_id="claim"))
    appends = Appends(f'"job_id":"q/{lost_at}"'.encode())
    async with house.running(FaultyLog(await cluster.connect(), appends), processor_settings=SMALL):
        reply = await house.ask(report("w", *map(success, IDS), command_id="report"))
    assert (await house.steps())[-60:] == [f"succeeded {one}" for one in IDS]
    repeats = 0 if lost_at is None else 32
    assert reply["results"] == ["StaleLease"] * repeats + ["Applied"] * (60 - repeats)
    assert (await house.reply_counts())["report"] == 1
    assert max(appends.sizes) < 100_000


async def test_partitions_share_one_budget_for_the_jobs_that_are_not_written(wide_house):
    """The clock stands still, so only their size makes the engine write them."""
    house, queues = wide_house, "abcdefghijkl"

    def whole_bytes():
        jobs = (job for state in engine.states for job in state.jobs.values())
        return sum(len(job.payload) for job in jobs if type(job) is not ColdJob)

    async with house.running(processor_settings=replace(FAST_PROCESSOR, dirty_bytes=1_000_000)) as engine:
        await add_large_jobs(house, ["a/first"])
        assert "a/first" not in await house.state(next(each.partition for each in engine.states if each.jobs))
        for number in range(5):
            for queue in queues:
                await add_large_jobs(house, [f"{queue}/{number}"])
        assert min(len(state.jobs) for state in engine.states) > 0
        await until(lambda: whole_bytes() < 500_000)
        grants = await house.ask(claim("a", "w", command_id="claim"))
    assert grants["jobs"][0]["payload"] == PAYLOAD


async def test_a_partition_may_use_the_whole_budget_while_the_others_need_none(wide_house):
    house = wide_house
    async with house.running(processor_settings=replace(FAST_PROCESSOR, dirty_bytes=1_000_000)) as engine:
        (state,) = (each for each in engine.states if each.partition == partition_of("q", 4))
        for job_id in IDS:
            await add_large_jobs(house, [job_id])
            if state.dirty.size > 700_000:
                break
        await house.ask(pause("q", command_id="later"))
        assert [key for key in await house.state(state.partition) if key in IDS] == []


async def warnings_of_doctor(house, count):
    """Wait until `doctor` has so many warnings."""
    async with asyncio.timeout(30):
        while True:
            findings = await check_owners(CheckContext(house.log, house.topics, partitions=1))
            if len(found := [each for each in findings if each.health is Health.WARNING]) == count:
                return found
            await asyncio.sleep(0.01)


async def test_a_backlog_that_fills_the_memory_is_named_until_it_is_cancelled(house, monkeypatch, caplog):
    monkeypatch.setattr(capacity, "_CHECK_SECONDS", 0)
    monkeypatch.setattr(capacity, "resident_bytes", lambda: 80_000)
    monkeypatch.setattr(capacity, "memory_limit", lambda: 100_000)
    async with house.running():
        await house.ask(enqueue("other/a", command_id="other"))
        await house.send(*(enqueue(one) for one in IDS))
        await until(lambda: "unfinished jobs" in caplog.text)
        await house.ask(pause("q", command_id="pause"))
        [finding] = await warnings_of_doctor(house, 1)
        assert "of memory, with about 61 unfinished jobs, 60 of them in the queue q" in finding.message
        assert finding.runbook.endswith("#an-engine-is-short-of-memory")
        assert (finding.check, finding.name) == ("owners", "memory")
        await house.send(*map(cancel, IDS))
        await warnings_of_doctor(house, 0)
    assert logging.WARNING in [each.levelno for each in caplog.records if "unfinished jobs" in each.message]


async def test_doctor_names_the_owners_although_it_cannot_read_the_state(house, monkeypatch):
    async with house.running():
        await house.ask(pause("q", command_id="pause"))
        monkeypatch.setattr(house.log, "reader", AsyncMock(side_effect=LogUnavailable("not authorized")))
        engines, _ = await check_owners(CheckContext(house.log, house.topics, partitions=1))
    assert (engines.health, house.log.reader.called) == (Health.OK, True)


@pytest.mark.parametrize(("ends", "cause"), [(False, "60 of them in the queue q"), (True, "for ended jobs")])
async def test_a_full_disk_is_named_with_its_cause(house, monkeypatch, tmp_path, ends, cause):
    house.store = tmp_path
    monkeypatch.setattr(capacity, "_CHECK_SECONDS", 0)
    async with house.running():
        await add_large_jobs(house, IDS)
        for one in IDS if ends else ():
            await house.ask(cancel(one, command_id=f"cancel-{one}"))
    async with house.running():
        await house.ask(pause("q", command_id="pause"))
        await warnings_of_doctor(house, 0)
        monkeypatch.setattr(disk, "room", lambda _: disk.DiskSpace(100_000, 10**9))
        [finding] = await warnings_of_doctor(house, 1)
    assert cause in finding.message
    assert (finding.check, finding.name) == ("owners", "disk")


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/", {"memory.max": "5000\n"}, 5_000),
        ("0::/a/b", {"a/b/memory.max": "max\n", "a/memory.max": "6000\n"}, 6_000),
        ("5:cpu,cpuacct:/\n4:memory:/docker/abc", {"memory/memory.limit_in_bytes": "7000\n"}, 7_000),
        ("0::/", {"memory.max": "max\n"}, None),
    ],
)
def test_the_memory_limit_is_that_of_the_container(tmp_path, membership, files, limit):
    for name, text in {"membership": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    of_host = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert memory_limit(tmp_path, tmp_path / "membership") == (limit or of_host)
