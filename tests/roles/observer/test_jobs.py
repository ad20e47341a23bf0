"""`ObserverContext.job`, with events that a real engine wrote."""

import asyncio
import sqlite3
import tracemalloc
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest
from tests.core.playing import claim, dead, report, success
from tests.log.conformance.cluster import MemoryCluster, read_to_end
from tests.providers.waiting import until
from tests.roles.engine.house import House
from tests.roles.observer.stage import Stage

from tidelog.log.port import LogUnavailable
from tidelog.log.scan import scan_events
from tidelog.observer.context import ObserverContext
from tidelog.roles.observer.job_lookup import PartitionJobs
from tidelog.roles.observer.known_jobs import KnownJobs
from tidelog_events.codec import decode_transition
from tidelog_events.identity import JobId
from tidelog_events.record import RECORD_FIELDS, JobRecord
from tidelog_events.transitions import Enqueued, JobEvent, Transition

RETENTION_SECONDS = 24 * 3_600


@pytest.fixture
async def house() -> AsyncIterator[House]:
    """An engine with one partition, whose transitions may expire."""
    cluster = MemoryCluster()
    house = await House.build(cluster, event_seconds=3_600)
    async with house.running():
        yield house
    await cluster.close()


@pytest.fixture
def stage(house: House) -> Stage:
    return Stage(house.cluster, house.log, house.topics)


async def expected(house: House) -> dict[int, JobRecord]:
    """The record of the job after each event about one, from the whole log."""
    records: dict[str, JobRecord] = {}
    found: dict[int, JobRecord] = {}
    for entry in await read_to_end(house.log, house.topics.transitions):
        event = decode_transition(entry.value)
        if isinstance(event, Enqueued):
            records[event.job_id] = JobRecord.created(event)
        elif isinstance(event, JobEvent):
            records[event.job_id].apply(event)
        if isinstance(event, JobEvent):
            found[event.sequence] = JobRecord(
                **{name: getattr(records[event.job_id], name) for name in RECORD_FIELDS}
            )
    return found


async def enqueue(house: House, *keys: str, due_time: str | None = None) -> None:
    for key in keys:
        command = {"type": "enqueue", "command_id": f"{key}-{house.clock()}", "wire_name": "w"}
        details = {"job_id": f"q/{key}", "payload": {"key": key}, "tags": ["first"], "due_time": due_time}
        assert (await house.ask({**command, **details}))["result"] == "Ok"


async def run_all(house: House, mark: str, *, fail: bool = False) -> None:
    """Claim what is due and report it, with a tag."""
    claim = {"type": "claim", "command_id": f"claim-{mark}", "worker_id": "w", "queue": "q", "max_jobs": 100}
    granted = await house.ask(claim)
    outcome = {"outcome": "Failure", "error": "no"} if fail else {"outcome": "Success"}
    outcomes = [
        {"job_id": job["job_id"], "attempt": job["attempt"], "add_tags": [mark], **outcome}
        for job in granted["jobs"]
    ]
    report = {"type": "report", "command_id": f"report-{mark}", "worker_id": "w", "outcomes": outcomes}
    await house.ask(report)


class Found(dict[int, JobRecord | None]):
    """The jobs that a handler found, by the event's sequence."""

    async def find(self, context: ObserverContext) -> None:
        self[context.sequence] = await context.job()

    def find_in_thread(self, context: ObserverContext) -> None:
        self[context.sequence] = context.job_sync()


async def test_each_delivery_finds_its_job_as_the_event_left_it(house: House, stage: Stage) -> None:
    found, in_thread = Found(), Found()
    await enqueue(house, "a", "b")
    async with (
        stage.observing(found.find, share=1),
        stage.observing(in_thread.find_in_thread, "thread", share=1),
    ):
        await until(lambda: len(found) == len(in_thread) == 2)
        await run_all(house, "second", fail=True)
        house.clock.advance(10)
        await run_all(house, "third")
        await enqueue(house, "late")
        records = await expected(house)
        await until(lambda: len(found) == len(in_thread) == len(records))
    assert found == in_thread == records
    assert records[max(records) - 1].tags == ("first", "second", "third")


async def test_an_observer_that_is_behind_finds_each_job_as_it_was(house: House, stage: Stage) -> None:
    await enqueue(house, "a")
    await run_all(house, "done")
    found = Found()
    async with stage.observing(found.find, share=1):
        await until(lambda: len(found) == 3)
    assert [job and job.state for job in found.values()] == ["Scheduled", "Leased", "Succeeded"]
    assert found == await expected(house)


async def test_an_observer_that_starts_late_finds_all_jobs(house: House, stage: Stage) -> None:
    """Some have changed since, some have not, some are purged, and one has the id of a purged job."""
    await enqueue(house, "unchanged", due_time="2026-01-03T12:00:00Z")
    await enqueue(house, "reused", "purged", "failing")
    first, rest = Found(), Found()
    async with stage.observing(first.find, share=1):
        await until(lambda: len(first) == 4)
    await run_all(house, "one", fail=True)
    house.clock.advance(10)
    await run_all(house, "two")
    house.clock.advance(RETENTION_SECONDS + 1)
    await enqueue(house, "reused")
    assert "purged q/purged" in await house.steps()
    house.clock.advance(86_400)
    await run_all(house, "three")
    records = await expected(house)
    async with stage.observing(rest.find, share=1):
        await until(lambda: len(rest) == len(records) - 4)
    assert first | rest == records


async def test_a_purge_finds_its_job_and_other_events_find_none(house: House, stage: Stage) -> None:
    await enqueue(house, "a")
    await run_all(house, "done")
    await house.ask({"type": "pause_queue", "command_id": "pause", "queue": "q"})
    house.clock.advance(RETENTION_SECONDS + 1)
    await enqueue(house, "b")
    found = Found()
    async with stage.observing(found.find, share=1, types=["purged", "queue_paused"]):
        await until(lambda: len(found) == 2)
    nothing, job = found.values()
    assert nothing is None
    assert job is not None
    assert (job.job_id, job.payload_value, tuple(job.tags)) == ("q/a", {"key": "a"}, ("first", "done"))


async def test_jobs_older_than_the_log_are_found_in_the_changelog(house: House, stage: Stage) -> None:
    await enqueue(house, "a")
    await house.cluster.expire(house.topics.transitions)
    await run_all(house, "done")
    found = Found()
    async with stage.observing(found.find, share=1):
        await until(lambda: len(found) == 2)
    assert [job and job.payload_value for job in found.values()] == 2 * [{"key": "a"}]


async def test_jobs_of_one_claim_are_found_with_their_leases(house: House, stage: Stage) -> None:
    await enqueue(house, *"abcd")
    house.clock.advance(60)
    await house.until_entry("q/a")
    await house.cluster.expire(house.topics.transitions)
    claim = {"type": "claim", "command_id": "claim", "worker_id": "w", "queue": "q", "max_jobs": 100}
    await house.ask(claim)
    found = Found()
    async with stage.observing(found.find, share=1):
        await until(lambda: len(found) == 4)
    assert [job and (job.payload_value, job.lease_owner) for job in found.values()] == [
        ({"key": key}, "w") for key in "abcd"
    ]


async def test_jobs_may_change_while_they_are_loaded(
    house: House, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await enqueue(house, "a")
    house.clock.advance(60)
    await house.until_entry("q/a")
    await enqueue(house, "b")  # its entry comes later

    async def change_first(*arguments: Any) -> AsyncGenerator[list[Transition]]:
        await run_all(house, "failed", fail=True)
        house.clock.advance(3_600)
        await house.ask(
            {"type": "claim", "command_id": "last", "worker_id": "w", "queue": "q", "max_jobs": 9}
        )
        async for events in scan_events(*arguments):
            yield events

    monkeypatch.setattr("tidelog.inspection.state_reader.scan_events", change_first)
    found = Found()
    async with stage.observing(found.find, share=1):
        await until(lambda: len(found) == 8)
    records = await expected(house)
    assert list(found.values()) == [job and records[job.sequence] for job in found.values()]


async def test_an_ended_job_is_kept_for_its_last_event(house: House, stage: Stage) -> None:
    """Its first event has expired, and its lease is among the events that are read after the changelog."""
    await enqueue(house, "a")
    house.clock.advance(60)
    await house.until_entry("q/a")
    await house.cluster.expire(house.topics.transitions)
    await enqueue(house, "b", due_time="2100-01-01T00:00:00Z")  # its entry comes later
    await run_all(house, "done")
    found = Found()
    async with stage.observing(found.find, share=1, types=["succeeded"]):
        await until(lambda: len(found) == 1)
    assert [job and job.payload_value for job in found.values()] == [{"key": "a"}]


async def test_purged_jobs_are_not_loaded(
    house: House, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would stay in memory."""
    await enqueue(house, "waits", due_time="2100-01-01T00:00:00Z")  # its entry comes later
    await enqueue(house, "purged")
    await house.ask(claim("q", "w", command_id="claim"))
    await house.ask(report("w", dead("q/purged"), command_id="report"))
    await house.ask({"type": "purge", "command_id": "purge", "job_id": "q/purged"})
    await enqueue(house, "last")
    load, loaded = PartitionJobs._load, list[str]()  # noqa: SLF001

    async def recorded(jobs: PartitionJobs) -> dict[JobId, JobRecord]:
        found = await load(jobs)
        loaded.extend(found)
        return found

    async def ask_late(context: ObserverContext) -> None:
        if context.transition.record_key == "q/last":
            await context.job()

    monkeypatch.setattr(PartitionJobs, "_load", recorded)
    async with stage.observing(ask_late, share=1):
        await until(lambda: len(loaded) > 1)
    assert loaded == ["q/waits", "q/last"]


async def test_a_load_that_fails_at_once_is_tried_again(
    house: House, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With eager tasks, it fails before `create_task` has returned."""

    async def fail_once(_jobs: PartitionJobs) -> None:
        patch.undo()
        raise LogUnavailable("the log is closed")

    async def ask_twice(context: ObserverContext) -> None:
        with pytest.raises(LogUnavailable):
            await context.job()
        await found.find(context)

    await enqueue(house, "a")
    found = Found()
    with monkeypatch.context() as patch:
        patch.setattr(PartitionJobs, "_load", fail_once)
        async with stage.observing(ask_twice, share=1):
            await until(lambda: len(found) == 1)
    assert [job and job.job_id for job in found.values()] == ["q/a"]


async def test_an_ended_job_is_kept_until_its_last_event(house: House, stage: Stage) -> None:
    """An observer that is behind finds the newest record, and gets older events of the job first."""
    await enqueue(house, "a")
    house.clock.advance(60)
    await house.until_entry("q/a")
    await house.cluster.expire(house.topics.transitions)
    await enqueue(house, "b", due_time="2100-01-01T00:00:00Z")
    (job,) = (await house.ask(claim("q", "w", command_id="claim")))["jobs"]
    assert job["job_id"] == "q/a"
    await enqueue(house, "c")
    await house.ask(report("w", success("q/a"), command_id="report"))
    found = Found()
    async with stage.observing(found.find, share=1):
        await until(lambda: len(found) == 4)
    assert [job and job.job_id for job in found.values()] == ["q/b", "q/a", "q/c", "q/a"]


async def test_a_handler_that_times_out_does_not_stop_the_loading(
    house: House, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise no handler would find a job if loading takes longer than its timeout."""
    await enqueue(house, "a")
    loads: list[Any] = []
    may_end = asyncio.Event()

    async def load_slowly(*arguments: Any) -> AsyncGenerator[list[Transition]]:
        loads.append(arguments)
        await may_end.wait()
        async for events in scan_events(*arguments):
            yield events

    monkeypatch.setattr("tidelog.inspection.state_reader.scan_events", load_slowly)
    found = Found()

    async def find_late(context: ObserverContext) -> None:
        if context.try_number > 1:
            loop.call_soon_threadsafe(may_end.set)
        await found.find(context)

    loop = asyncio.get_running_loop()
    async with stage.observing(find_late, share=1, timeout=0.2):
        await until(lambda: len(found) == 1)
    assert len(loads) == 1


async def test_a_disk_that_fills_between_two_tries_is_named(house: House, monkeypatch, caplog) -> None:
    monkeypatch.setattr("tidelog.roles.observer.known_jobs._MEMORY_BYTES", 0)
    monkeypatch.setattr(sqlite3, "connect", Mock(side_effect=sqlite3.OperationalError("disk is full")))
    for key in "ba":
        await house.ask({"type": "enqueue", "command_id": key, "wire_name": "w", "job_id": f"q/{key}"})
    [_, entry] = await read_to_end(house.log, house.topics.transitions)
    jobs, event = PartitionJobs(house.log, house.topics, 0, None), decode_transition(entry.value)
    jobs.apply(event, entry.offset)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await jobs.find(event, entry.offset)
    await until(lambda: "Set TMPDIR" in caplog.text)
    assert (await jobs.find(event, entry.offset)).job_id == "q/a"
    await jobs.close()


@pytest.mark.parametrize("wire_name", [None, "w"])
@pytest.mark.parametrize("pages", [1_000, 100, 1])
async def test_the_payloads_of_a_backlog_leave_the_memory_and_come_back(
    house: House, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, wire_name, pages
) -> None:
    monkeypatch.setattr("tidelog.roles.observer.known_jobs._MEMORY_BYTES", 100_000)
    has_file, connect = pages == 1_000, sqlite3.connect

    def connect_to_a_small_disk(*arguments, **options):
        file = connect(*arguments, **options)
        file.execute(f"PRAGMA max_page_count = {pages}")
        return file

    monkeypatch.setattr(sqlite3, "connect", connect_to_a_small_disk)
    for number in range(60):
        command = {"type": "enqueue", "command_id": str(number), "wire_name": "w", "job_id": f"q/{number}"}
        await house.ask({**command, "payload": f"{number}" * 10_000})
    await run_all(house, "done")
    records, entries = await expected(house), await read_to_end(house.log, house.topics.transitions)
    jobs, most = PartitionJobs(house.log, house.topics, 0, wire_name), 0
    tracemalloc.start()
    try:
        for entry in entries:
            event = decode_transition(entry.value)
            jobs.apply(event, entry.offset)
            if entry.key != b"@roster":
                assert await jobs.find(event, entry.offset) == records[event.sequence]
            most = max(most, tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
        await jobs.close()
    assert (most < 500_000, "Set TMPDIR" not in caplog.text) == (has_file, has_file)


async def test_a_forgotten_job_does_not_come_back_from_the_file(house: House) -> None:
    command = {"type": "enqueue", "command_id": "1", "wire_name": "w", "job_id": "q/a"}
    await house.ask({**command, "payload": "x" * 60_000})
    record, ids = (await expected(house))[0], [f"q/{number}" for number in range(300)]
    with closing(KnownJobs(may_use_file=True)) as known:
        for job_id in ids:
            known[job_id] = record
        assert known[ids[0]] == record  # it is in the file and in memory from here on
        for job_id in ids[::2]:
            del known[job_id]
        assert [job_id for job_id in ids if job_id in known] == ids[1::2]
