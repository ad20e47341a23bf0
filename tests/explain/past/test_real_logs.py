"""Real roles on both logs: the figures equal the handlers' own ledger, and gaps are never silent."""

import asyncio
import os
import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import orjson
import pytest
from tests.at_work import BOUND
from tests.cli.running import Installation
from tests.cli.test_progress import on_terminal
from tests.log.conformance.cluster import KafkaCluster
from tests.one_process import OnRealLog, SharedLog, SharedStore
from tests.providers.waiting import until

from tidelog import App, Client, HistoryIncomplete, JobContext, Retry, Snooze, StrictContext, UnknownQueue
from tidelog.core.installation import Installation as Core
from tidelog.explain.past.answers import PastQuestion
from tidelog.explain.past.facts import facts_in
from tidelog.explain.past.reading import read_past
from tidelog.explain.past.worksheet import Worksheet
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.codec import UnknownVersion, encode_transition
from tidelog_events.commands import Cancel, Claim, Enqueue, Report, ReturnedOutcome, Success
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.transitions import Transition
from tidelog_projections.projection import Projection

DAY = 86_400
GOLDEN = Path(__file__).parents[2] / "events/golden/v1/transitions"


class Run(NamedTuple):
    """An attempt, as its handler saw it."""

    job_id: str
    key: str | None
    began: datetime
    ended: datetime
    has_failed: bool


def now():
    return datetime.now(UTC)


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
async def site(log_address, postgres_dsn):
    site = OnRealLog(log_address, postgres_dsn)
    site.ledger = []

    async def keep_ledger(ctx, call_next):
        began, has_failed = now(), False
        try:
            return await call_next()
        except ValueError:
            has_failed = True
            raise
        finally:
            site.ledger.append(Run(ctx.job_id, ctx.concurrency_key, began, now(), has_failed))

    site.app = App(site.settings, middleware=[keep_ledger])

    @site.app.job("send", queue="hooks", retry=Retry(max_attempts=2, delays=[0.01]))
    async def send(ctx: JobContext, secret: str, failures: int = 0, snoozes: bool = False) -> None:
        await asyncio.sleep(0.02)
        if snoozes and ctx.attempt == 1:
            raise Snooze(0.01)
        if ctx.attempt <= failures:
            raise ValueError(len(secret))

    @site.app.job("approve", queue="approvals")
    async def approve(ctx: StrictContext) -> None:
        await ctx.step("ask", asyncio.sleep, 0.02)
        await ctx.wait_for("answer", timeout=3_600)

    async with (
        await open_log(log_address) as site.log,
        await Projection.connect(postgres_dsn, migrate=True) as site.projection,
    ):
        await site.log.create_topics(site.topics.specs(3, 1))
        async with site.engine(), site.projector(), site.worker(), site.app.client() as site.client:
            yield site


async def send(client, tenant, **arguments):
    payload = {"secret": "swordfish", **arguments}
    return await client.enqueue("send", payload, concurrency_key=tenant, tags=[{"tenant": tenant}])


async def waiting_approval(client, tenant):
    job_id = await client.enqueue("approve", {}, concurrency_key=tenant, tags=[{"tenant": tenant}])

    async def waits():
        return (job := await client.get(job_id)) and job.wait

    await until(waits, BOUND)
    return job_id


async def abandoned_job(site, tenant):
    """The test is a worker that claims a job, and dies."""
    options = {"queue": "foreign", "concurrency_key": tenant, "retry": Retry(max_attempts=1)}
    job_id = await site.client.enqueue("foreign", key="k", **options)
    await site.client.execute(Claim(worker_id="mortal", queue="foreign", lease_seconds=Micros(SECOND // 10)))
    site.ledger.append(Run(job_id, tenant, now(), now(), has_failed=True))
    return job_id


async def run_command(installation, *arguments):
    """Run a command in another process, since the roles need this one's event loop."""
    command, environment = [sys.executable, "-m", "tidelog", *arguments], os.environ | installation.variables
    return await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)


async def test_the_figures_equal_the_ledger_of_the_handlers(site, tmp_path):
    client = site.client

    async def ended(*job_ids):
        return {job_id: (await client.wait(job_id, timeout=BOUND)).state for job_id in job_ids}

    old_failure, old_approval = (
        await send(client, "acme", failures=9),
        await waiting_approval(client, "zenith"),
    )
    await ended(old_failure, await send(client, "acme"))

    since = now()
    await client.requeue(old_failure)
    await client.signal_job(old_approval, "answer")
    kinds = ({}, {"failures": 1}, {"failures": 9}, {"snoozes": True})
    sent = [await send(client, tenant, **kind) for tenant in ("acme", "zenith", "acme") for kind in kinds]
    states = await ended(old_failure, old_approval, *sent, await abandoned_job(site, "acme"))
    late_approval = await waiting_approval(client, "acme")
    states[late_approval] = "Scheduled"
    period = {"since": since, "until": now()}

    await client.signal_job(late_approval, "answer")
    await ended(late_approval, await send(client, "acme"))
    await client.jobs(states=["Succeeded", "DeadLettered"]).purge()

    runs = [run for run in site.ledger if period["since"] <= run.ended < period["until"]]
    jobs = [job async for job in client.past_jobs(**period)]
    assert {job.job_id: job.state for job in jobs} == states
    for job in jobs:
        own = [run for run in runs if run.job_id == job.job_id]
        assert (job.concurrency_key, job.attempts) == (own[0].key, len(own))
        assert job.failed_attempts == sum(run.has_failed for run in own)
        handled = sum((run.ended - run.began).total_seconds() for run in own)
        last = period["until"] if job.terminal_at is None else job.terminal_at.to_datetime()
        lifetime = (last - max(since, job.enqueued_at.to_datetime())).total_seconds()
        assert job.work_seconds <= lifetime
        if job.wire_name == "send":  # the ledger of a durable handler includes its waits for the engine
            assert handled - 1e-4 <= job.work_seconds <= handled + 0.25
    usage = {(each.queue, each.concurrency_key): each async for each in client.key_usage(**period)}
    attempts = Counter((run.job_id.partition("/")[0], run.key) for run in runs)
    assert {name: each.attempts for name, each in usage.items()} == attempts
    acme = usage["hooks", "acme"]
    assert (acme.jobs, acme.succeeded, acme.failed, acme.failed_attempts) == (8, 6, 3, 8)

    settings = {name: getattr(site.settings, name) for name in ("log", "postgres", "prefix")}
    installation = Installation(tmp_path).having(**settings)
    asking = "history", "--since", since.isoformat(), "--until", period["until"].isoformat()
    lines = await run_command(installation, *asking, "--tag", "tenant=zenith", "--json")
    rows = [orjson.loads(line) for line in lines.stdout.splitlines()]
    assert [row["job_id"] for row in rows] == [old_approval, *sent[4:8]]
    assert (rows[0]["tags"], "swordfish" in lines.stdout) == ([{"tenant": "zenith"}], False)
    table = await run_command(installation, *asking, "--queue", "hooks", "--key", "acme", "--by-key")
    assert (table.returncode, table.stderr) == (0, "")
    assert table.stdout.splitlines()[1].split()[:8] == ["hooks", "acme", "8", "6", "3", "0", "16", "8"]
    misspelt = await run_command(installation, *asking, "--queue", "hoks", "--by-key", "--json")
    assert (misspelt.returncode, "There is no queue hoks" in misspelt.stderr) == (1, True)
    later = period["until"] + timedelta(days=1)
    assert [each async for each in client.key_usage(since=later, queue="hooks")] == []
    with pytest.raises(UnknownQueue):
        await anext(client.key_usage(since=later, queue="hoks"))
    assert "Reading the log" in await asyncio.to_thread(on_terminal, installation, *asking)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "--since 7d"),
        (("--tag", "tenant=acme"), "--since 7d"),
        (("hooks/1", "--since", "1d"), "not both"),
        (("--since", "1d", "--key", ""), "not empty"),
        (("--since", "1d", "--until", "2d"), "period is empty"),
    ],
)
def test_the_command_names_what_is_wrong(tmp_path, arguments, message):
    result = Installation(tmp_path).run("history", *arguments)
    assert (result.exit_code > 0, message in result.stderr) == (True, True), result.output


def as_of_0_12(event):
    """An event without the fields that 0.12.0 did not write."""
    new = {"enqueued_at", "enqueue_sequence", "wait_seconds", "work_seconds", "arrived_at"}
    if event.TYPE != "enqueued":
        new.add("concurrency_key")
    fields = orjson.loads(encode_transition(event))
    return orjson.dumps({name: value for name, value in fields.items() if name not in new})


class OldLog:
    """A log with the events of the last 100 days. `busy` and `idle` are in two partitions."""

    def __init__(self, log, topics):
        self.log, self.topics, self.today = log, topics, wall_clock()
        self.core = Core(4, now=self.ago(100))
        self.is_of_0_12 = False
        assert partition_of("busy", 4) != partition_of("idle", 4)

    def ago(self, days):
        return Instant(self.today - round(days * DAY * SECOND))

    def partition(self, queue):
        return TopicPartition(self.topics.transitions, partition_of(queue, 4))

    async def decide(self, days_ago, *commands):
        outputs = list(self.core.pass_time(self.ago(days_ago)))
        outputs += (output for command in commands for output in self.core.command(command, ()))
        events = [each for each in outputs if isinstance(each, Transition)]
        encode = as_of_0_12 if self.is_of_0_12 else encode_transition
        await self.append(*((each.partition, each.record_key, encode(each)) for each in events))

    async def append(self, *records):
        new = [
            NewRecord(self.topics.transitions, number, key.encode(), value) for number, key, value in records
        ]
        await (await self.log.producer()).append(new, timeout=1)

    async def delete_all_of(self, queue):
        self.log.store.delete_before(self.partition(queue), await self.log.end_offset(self.partition(queue)))

    async def jobs(self, days, **options):
        async with Client.open(self.log, self.topics) as client:
            return [job async for job in client.past_jobs(since=self.ago(days).to_datetime(), **options)]


@pytest.fixture
async def old():
    old = OldLog(SharedLog(SharedStore()), Topics())
    async with old.log:
        await old.log.create_topics(old.topics.specs(4, 1))
        yield old


def enqueue(job_id, key="acme"):
    return Enqueue(job_id=job_id, wire_name="send", concurrency_key=key)


async def test_a_question_reads_only_its_period(old):
    await old.decide(90, *(enqueue(f"busy/{name}", "other") for name in ("first", "second")))
    await old.decide(50, *(enqueue(f"busy/{number}") for number in range(50)))
    await old.decide(2, enqueue("busy/new"), Cancel(job_id="busy/second"), Cancel(job_id="busy/first"))
    progress = []
    jobs = await old.jobs(7, on_progress=lambda *done: progress.append(done))
    assert progress[-1] == (3, 3)
    assert [(job.job_id, job.concurrency_key, job.enqueued_at) for job in jobs] == [
        ("busy/first", "other", old.ago(90)),
        ("busy/second", "other", old.ago(90)),
        ("busy/new", "acme", old.ago(2)),
    ]


async def test_a_job_keeps_its_key_after_the_log_has_lost_its_enqueue(old):
    await old.decide(20, enqueue("busy/lost"), enqueue("busy/keyless", None))
    await old.delete_all_of("busy")
    await old.decide(10, enqueue("busy/kept"))
    await old.decide(2, Cancel(job_id="busy/lost"), Cancel(job_id="busy/keyless"))
    assert [job.concurrency_key for job in await old.jobs(7)] == ["acme", None]


async def test_the_key_of_an_old_event_is_found_long_before_the_period(old):
    old.is_of_0_12 = True
    await old.decide(90, enqueue("busy/renewal", "former owner"), Cancel(job_id="busy/renewal"))
    await old.decide(80, enqueue("busy/renewal"))
    await old.decide(50, *(enqueue(f"busy/{number}", "other") for number in range(2_500)))
    await old.decide(2, Cancel(job_id="busy/renewal"))
    (job,) = await old.jobs(7, concurrency_key="acme")
    assert (job.job_id, job.state, job.enqueued_at) == ("busy/renewal", "Cancelled", old.ago(80))


async def test_the_jobs_of_another_queue_do_not_send_the_reader_back(old):
    old.is_of_0_12 = True
    other = next(name for name in map(str, range(99)) if partition_of(name, 4) == partition_of("busy", 4))
    await old.decide(50, *(enqueue(f"busy/{number}") for number in range(50)))
    await old.decide(2, enqueue("busy/new"), enqueue(f"{other}/new"), Cancel(job_id=f"{other}/new"))
    progress = []
    with Worksheet(PastQuestion(since=old.ago(7), until=old.today, queue="busy")) as sheet:
        await read_past(old.log, old.topics.transitions, sheet, lambda *done: progress.append(done))
    assert progress[-1] == (3, 3)


@pytest.mark.parametrize(
    "old_days", [(), (9, 8, 7, 6, 3), (9, 8, 7), (6, 3)], ids=["new", "old", "upgrade", "rollback"]
)
async def test_a_job_waits_until_its_handler_begins(old, old_days):
    claim = Claim(worker_id="w", queue="busy", lease_seconds=Micros(9 * DAY * SECOND))
    unstarted = ReturnedOutcome(job_id="busy/1", attempt=1, unstarted=True)
    held_for_a_day = Success(job_id="busy/1", attempt=2, waited=Micros(DAY * SECOND))
    for day, command in (
        (9, enqueue("busy/1")),
        (8, claim),
        (7, Report(worker_id="w", outcomes=[unstarted])),
        (6, claim),
        (3, Report(worker_id="w", outcomes=[held_for_a_day])),
    ):
        old.is_of_0_12 = day in old_days
        await old.decide(day, command)
    for days in (10, 4):
        (job,) = await old.jobs(days)
        assert (job.attempts, job.wait_seconds, job.work_seconds) == (1, 4 * DAY, 2 * DAY)


async def test_a_period_that_the_log_has_lost_is_refused(old):
    await old.decide(20, enqueue("busy/lost"))
    await old.delete_all_of("busy")
    await old.decide(10, enqueue("busy/kept"), enqueue("idle/kept"))
    with pytest.raises(HistoryIncomplete, match="no longer has the whole period") as raised:
        await old.jobs(30)
    assert raised.value.complete_since == old.ago(10) + 1
    assert {job.job_id for job in await old.jobs(30, allow_gaps=True)} == {"busy/kept", "idle/kept"}
    assert [job.job_id for job in await old.jobs(30, queue="idle")] == ["idle/kept"]
    assert await old.jobs(9) == []


async def test_the_command_prints_what_is_left_and_then_fails(kafka, postgres_dsn, tmp_path):
    log_address, prefix = f"kafka://{kafka.address}", f"test-{uuid4().hex}"
    async with await open_log(log_address) as log:
        old = OldLog(log, Topics(prefix))
        await log.create_topics(old.topics.specs(4, 1))
        await old.decide(20, enqueue("busy/lost"))
        cluster = KafkaCluster(kafka.address)
        await cluster.expire(old.topics.transitions)
        await cluster.close()
        await old.decide(10, enqueue("busy/kept"))
        installation = Installation(tmp_path).having(log=log_address, postgres=postgres_dsn, prefix=prefix)
        result = await run_command(installation, "history", "--since", "30d")
    assert [line.split()[0] for line in result.stdout.splitlines()] == ["id", "busy/kept"]
    assert (result.returncode, "no longer has the whole period" in result.stderr) == (1, True)


async def test_a_restored_log_without_its_first_events_has_a_gap_too(old):
    list(old.core.command(enqueue("busy/not-mirrored"), ()))
    await old.decide(10, enqueue("busy/kept"))
    with pytest.raises(HistoryIncomplete):
        await old.jobs(30)


def test_the_events_of_every_release_count():
    events = [file.read_bytes() for file in GOLDEN.iterdir()]
    assert len(events) > 30
    assert [event for event in events if facts_in(event) is None] == []


async def test_an_old_event_whose_enqueue_is_lost_may_belong_to_any_key(old):
    old.is_of_0_12 = True
    await old.decide(20, enqueue("busy/lost"))
    await old.delete_all_of("busy")
    await old.decide(10, enqueue("busy/kept"))
    await old.decide(2, Cancel(job_id="busy/lost"))
    with pytest.raises(HistoryIncomplete, match="enqueue of 1 job"):
        await old.jobs(7, concurrency_key="acme")
    assert await old.jobs(7, tags=["other"]) == []
    (job,) = await old.jobs(7, allow_gaps=True)
    assert (job.job_id, job.enqueued_at, job.concurrency_key) == ("busy/lost", None, None)


async def test_an_expired_quiet_partition_is_no_gap_but_a_raised_retention_restores_nothing(old):
    await old.decide(60, enqueue("idle/lost"))
    await old.delete_all_of("idle")
    await old.decide(29, enqueue("busy/oldest"))
    await old.decide(1, enqueue("busy/new"))
    await old.log.set_retention(old.topics.transitions, timedelta(days=30).total_seconds())
    assert [job.job_id for job in await old.jobs(7)] == ["busy/new"]
    await old.log.set_retention(old.topics.transitions, timedelta(days=90).total_seconds())
    with pytest.raises(HistoryIncomplete):
        await old.jobs(70)


async def test_foreign_records_are_skipped_but_a_later_version_stops_the_answer(old):
    partition = old.partition("busy").partition
    await old.decide(3, enqueue("busy/1"))
    await old.append((partition, "busy/1", b"\xff"), (partition, "busy/1", None))
    assert len(await old.jobs(7)) == 1
    await old.append((partition, "busy/1", b'{"type": "succeeded", "version": 2}'))
    with pytest.raises(UnknownVersion):
        await old.jobs(7)
