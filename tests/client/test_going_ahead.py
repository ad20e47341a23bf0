"""An enqueue that no state can refuse returns once the log has it, and reads still find its job."""

import asyncio
import logging
import time
from contextlib import suppress

import pytest
from tests.at_work import BOUND
from tests.client.stalling import BESIDE, FAR, HOUR, NEAR, PARTITIONS, Site
from tests.providers.waiting import until

from tidelog import (
    InvalidCommand,
    JobContext,
    ObserverContext,
    PayloadTooLarge,
    ProjectionBehind,
    ReplyTimeout,
    Signal,
)
from tidelog.client.sending import unconfirmed
from tidelog.core.rules import creation
from tidelog.inspection import lag
from tidelog.inspection.undecided import UndecidedWrites
from tidelog.log.command_headers import CAN_WAIT
from tidelog.log.port import LogUnavailable, TopicPartition
from tidelog.roles.engine import intake
from tidelog_events.identity import partition_of
from tidelog_projections.projection import Projection


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.fixture
def long_lead(monkeypatch):
    """A busy machine can take more than the default second from one line of a test to the next."""
    monkeypatch.setattr(unconfirmed, "_MAX_LEAD_SECONDS", HOUR)


@pytest.fixture
async def site(postgres_dsn, long_lead):  # noqa: ARG001
    async with Site(postgres_dsn, postgres_dsn).running(PARTITIONS) as running, running.projector():
        yield running


@pytest.fixture
async def on_each_log(log_address, postgres_dsn):
    async with Site(log_address, postgres_dsn).running(PARTITIONS) as running, running.projector():
        yield running


async def ids_of(jobs):
    return {job.job_id async for job in jobs}


@pytest.mark.main_path
async def test_a_plain_enqueue_returns_beside_a_frozen_engine_but_not_for_long(on_each_log):
    site, returned = on_each_log, {}

    async def enqueue_until_one_waits():
        async with site.frozen():
            frozen_at = time.monotonic()
            with suppress(ReplyTimeout, LogUnavailable):
                while True:
                    lead = time.monotonic() - frozen_at
                    returned[await site.client.enqueue("plain", queue=NEAR, timeout=1)] = lead
                    assert lead < 1
        return returned

    await until(enqueue_until_one_waits, BOUND)  # a busy machine may let the whole second pass
    assert await ids_of(site.client.jobs(wire_name="plain")) >= returned.keys()


async def test_only_an_enqueue_that_no_state_can_refuse_goes_ahead(site):
    client = site.client
    parent = await client.enqueue("parent", queue=NEAR)
    batch = await client.enqueue("batch", queue=NEAR, batch=True)
    refusable = [
        {"key": "invoice-1"},
        {"unique_key": "invoice"},
        {"parents": [parent]},
        {"member_of": batch},
        {"batch": True},
        {"command_id": "first"},
    ]
    plain = [
        {},
        {"delay": HOUR, "tags": ["a"], "priority": "high", "actor": "ann", "concurrency_key": "tenant"},
        {"order_key": "line", "expires_in": HOUR},
        {"signal": Signal()},
    ]
    async with site.frozen():
        waiting = [asyncio.create_task(client.enqueue("job", queue=NEAR, **each)) for each in refusable]
        returned = [await client.enqueue("job", queue=NEAR, **each) for each in plain]
        await until(lambda: client.pending == len(refusable), BOUND)
        assert not any(task.done() for task in waiting)
    returned += await asyncio.gather(*waiting)
    assert await ids_of(client.jobs(wire_name="job")) == {*returned}


async def test_concurrent_enqueues_by_name_share_one_lookup_and_keep_their_order(site, monkeypatch):
    lookups, look_up = [], Projection.job_types

    async def slow_at_first(tables, wire_name):
        lookups.append(wire_name)
        await asyncio.sleep(0.1 if len(lookups) == 1 else 0)
        return await look_up(tables, wire_name)

    monkeypatch.setattr(Projection, "job_types", slow_at_first)
    calls = [site.client.enqueue("entry", queue=NEAR, order_key="account") for _ in range(20)]
    jobs = [await site.client.get(job_id) for job_id in await asyncio.gather(*calls)]
    assert jobs == sorted(jobs, key=lambda job: job.enqueue_sequence)
    assert lookups == ["entry"]


async def test_a_failure_of_the_log_is_not_blamed_on_the_engine(site, monkeypatch):
    async def refuse(*_):
        raise LogUnavailable("The log refuses connections.")

    monkeypatch.setattr(UndecidedWrites, "wait", refuse)
    with pytest.raises(LogUnavailable, match="refuses connections"):
        await site.client.get(f"{NEAR}/missing")


async def test_the_first_enqueue_of_a_client_in_each_partition_waits(site):
    async with site.app.client() as second, site.frozen():
        await second.enqueue("plain", queue=FAR)
        first = asyncio.create_task(second.enqueue("plain", queue=NEAR))
        await until(lambda: second.pending or first.done(), BOUND)
        assert not first.done()
        first.cancel()


async def by_get(client, job_id):
    return await client.get(job_id) is not None


async def in_its_queue(client, job_id):
    return job_id in await ids_of(client.jobs(queue=NEAR))


async def among_all(client, job_id):
    return job_id in await ids_of(client.jobs())


async def by_dry_run(client, _):
    return (await client.jobs(wire_name="plain").cancel(dry_run=True)).matched == 1


async def by_why(client, job_id):
    return (await client.why(job_id)).state == "Scheduled"


async def by_timeline(client, job_id):
    return await client.timeline(job_id) is not None


async def by_rerun(client, job_id):
    with pytest.raises(InvalidCommand) as refusal:
        await client.rerun(job_id)
    return "does not exist" not in str(refusal.value)


@pytest.mark.parametrize("read", [by_get, in_its_queue, among_all, by_dry_run, by_why, by_timeline, by_rerun])
async def test_a_caller_reads_its_own_enqueue(site, read, monkeypatch):
    monkeypatch.setattr(lag, "FRESH_SECONDS", BOUND)
    async with site.frozen():
        job_id = await site.client.enqueue("plain", queue=NEAR)
        finding = await site.started(read(site.client, job_id))
    assert await finding


async def test_a_sync_client_reads_its_own_enqueue(site):
    client = site.app.sync_client()
    try:
        await asyncio.to_thread(client.enqueue, "awaited", queue=NEAR)
        async with site.frozen():
            job_id = await asyncio.to_thread(client.enqueue, "plain", queue=NEAR)
            getting = await site.started(asyncio.to_thread(client.get, job_id))
        assert (await getting).state == "Scheduled"
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.usefixtures("long_lead")
@pytest.mark.parametrize("read", [by_get, among_all])
async def test_a_caller_reads_its_own_enqueue_even_if_the_reply_was_lost(log_address, postgres_dsn, read):
    async with Site(log_address, postgres_dsn).running(PARTITIONS) as site:
        async with site.projector():
            await site.client.get(await site.client.enqueue("awaited", queue=NEAR))
        site.loses_replies = True
        job_id = await site.client.enqueue("plain", queue=NEAR)

        async def is_created():
            return job_id in str(await site.values(site.topics.transitions))

        await until(is_created, BOUND)
        site.loses_replies = False
        finding = await site.started(read(site.client, job_id))
        async with site.projector():
            assert await finding
            async with site.frozen():
                assert await read(site.client, job_id), "the client no longer waits for that reply"


async def test_only_reads_that_may_lack_an_own_job_need_the_engine(site):
    client = site.client
    earlier = await client.enqueue("earlier", queue=NEAR)
    beside = await client.enqueue("earlier", queue=BESIDE)
    far = await client.enqueue("earlier", queue=FAR)
    async with site.frozen():
        job_id = await client.enqueue("plain", queue=NEAR)

        assert (await client.get(earlier)).state == "Scheduled"
        assert await client.get(f"{FAR}/missing") is None
        assert await ids_of(client.jobs(queue=FAR)) == {far}
        assert await ids_of(client.jobs(queue=BESIDE)) == {beside}
        assert (await client.jobs(queue=BESIDE).cancel(dry_run=True)).matched == 1
        assert (await client.why(job_id)).state is None, "it explains instead of raising"
        for read in (client.get(job_id, timeout=0.1), client.jobs().page(timeout=0.1)):
            with pytest.raises(ProjectionBehind, match="Check that an engine runs"):
                await read


def refuse_payloads(patch):
    patch.setattr(creation, "MAX_PAYLOAD_BYTES", 4)
    return PayloadTooLarge


def refuse_as_invalid(patch):
    parse = intake.parse_command
    patch.setattr(intake, "parse_command", lambda given: parse(given | {"priority": "unheard of"}))
    return InvalidCommand


@pytest.mark.parametrize("refuse", [refuse_payloads, refuse_as_invalid])
async def test_after_a_late_refusal_the_job_is_in_rejects_and_the_client_waits(
    site, monkeypatch, caplog, refuse
):
    await site.client.enqueue("awaited", queue=NEAR)
    with monkeypatch.context() as patch:
        error = refuse(patch)  # as an engine of another release might
        job_id = await site.client.enqueue("plain", "refused late", queue=NEAR)

        assert await site.client.get(job_id) is None
        [logged] = [each for each in caplog.records if each.levelno == logging.ERROR]
        assert job_id in logged.getMessage()
        with pytest.raises(error):
            await site.client.enqueue("plain", "refused in time", queue=NEAR)
    [rejected] = await site.values(site.topics.rejects)
    assert (rejected["job_id"], rejected["payload"]) == (job_id, "refused late")


@pytest.mark.usefixtures("long_lead")
async def test_an_action_finds_what_another_client_has_just_enqueued(on_each_log):
    site = on_each_log
    async with site.app.client() as second:
        jobs = second.jobs(tags=["order-7"])
        async with site.frozen():
            job_id = await site.client.enqueue("remind", queue=NEAR, delay=HOUR, tags=["order-7"])
            assert (await jobs.cancel(dry_run=True)).matched == 0
            assert await site.pings() == 0, "a dry run needs no engine"
            cancelling = await site.started(jobs.cancel())
        assert (await cancelling).done == 1
        assert (await second.get(job_id)).state == "Cancelled"


async def test_an_action_says_that_it_may_have_missed_jobs_without_an_engine(site):
    await site.client.enqueue("remind", queue=FAR, key="known", tags=["order-7"])
    async with site.app.client() as second, site.frozen():
        await site.client.enqueue("remind", queue=NEAR, tags=["order-7"])
        with pytest.raises(ProjectionBehind, match=r"may have missed jobs.*an engine runs"):
            await second.jobs(queue=NEAR).purge(timeout=0.5)
        assert (await second.jobs(queue=FAR).cancel()).done == 1


@pytest.mark.parametrize("read", [by_get, in_its_queue, among_all])
async def test_a_handler_finds_a_job_that_was_enqueued_just_before_its_own(site, read):
    found = asyncio.Future()

    @site.app.job("read", queue=FAR)
    async def handler(ctx: JobContext, job_id: str) -> None:
        found.set_result(await read(ctx.client, job_id))

    async def enqueue_and_run(job_id):
        await site.client.enqueue(handler.job(job_id))
        return await found

    async with site.worker():
        async with site.frozen():
            job_id = await site.client.enqueue("plain", queue=NEAR)
            finding = await site.started(enqueue_and_run(job_id))
        assert await finding


async def test_the_reads_of_an_observer_send_no_command(site):
    seen = []

    @site.app.observer("read", states=["Scheduled"], start="beginning")
    async def observe(_: ObserverContext) -> None:
        async with site.app.client() as client:
            seen.append((await client.get(f"{NEAR}/missing"), await ids_of(client.jobs())))

    job_id = await site.client.enqueue("plain", queue=NEAR)
    async with site.observer("read"):
        await until(lambda: seen, BOUND)
    assert seen == [(None, {job_id})]
    assert [each["type"] for each in await site.values(site.topics.commands)] == ["enqueue"]


async def test_only_the_enqueues_of_a_tight_loop_let_the_engine_defer_its_commit(site, monkeypatch):
    monkeypatch.setattr(unconfirmed, "_STREAM_SECONDS", HOUR)
    await site.client.enqueue("awaited", queue=NEAR, key="awaited", delay=HOUR)
    ids = [await site.client.enqueue("plain", queue=NEAR, delay=HOUR) for _ in range(15)]
    assert await site.client.get(ids[-1]) is not None
    reader = await site.log.reader({TopicPartition(site.topics.commands, partition_of(NEAR, PARTITIONS)): 1})
    records = await reader.read(max_records=len(ids), timeout=BOUND)
    await reader.close()
    assert [CAN_WAIT in record.headers for record in records] == [False] * 10 + [True] * 5
