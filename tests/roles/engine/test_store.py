"""Ended jobs are in a store on the disk. Engines answer as if they were in memory, whatever happens to it."""

import asyncio
import fcntl
import os
import shutil
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest
from tests.core.playing import cancel, claim, dead, enqueue, report, requeue, revive, success
from tests.log.conformance.cluster import SECONDS
from tests.providers.waiting import until
from tests.roles.engine.faults import fail_writes
from tests.roles.engine.house import REPLY_PARTITIONS, House

from tidelog.core.changelog import InputPositions, relocate
from tidelog.core.state.retention import Retention
from tidelog.log.port import LogUnavailable, NewRecord, TopicPartition
from tidelog.log.scan import scan
from tidelog.roles.engine import Engine
from tidelog.roles.engine.store import Store, StoreCheckpoint, StoreFailed, delete_unused
from tidelog_events.instants import SECOND, Micros

DAY = 24 * 3_600


@pytest.fixture(autouse=True)
def _save_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidelog.roles.engine.store._SAVE_SECONDS", 0.0)
    monkeypatch.setattr("tidelog.roles.engine.replica._SCANNED_BYTES", 1)


async def with_same_names(house: House) -> House:
    """An empty installation on another log, with the same topics."""
    other = await House.build(type(house.cluster)())
    other.topics = house.topics
    await other.log.create_topics(other.topics.specs(1, REPLY_PARTITIONS))
    return other


async def run_jobs(house: House, engine: Engine) -> None:
    """One job succeeds, one fails and cancels its child, one waits."""
    await house.ask(enqueue("q/done", command_id="1"))
    await house.ask(enqueue("q/dead", command_id="2"))
    await house.ask(enqueue("q/child", parents=["q/dead"], command_id="3"))
    await house.ask(claim("q", "w", max_jobs=2, command_id="4"))
    await house.ask(report("w", success("q/done"), dead("q/dead"), command_id="5"))
    await house.ask(enqueue("q/waits", command_id="6"))
    (state,) = engine.states
    await until(lambda: list(state.jobs) == ["q/waits"])


async def check_jobs(house: House, number: int) -> None:
    """All of them are there, and have their state."""

    async def result(command: dict[str, Any]) -> object:
        nonlocal number
        number += 1
        reply = await house.ask({**command, "command_id": f"check-{number}"})
        return reply["result"], reply.get("state")

    assert await result(enqueue("q/done")) == ("Duplicate", "Succeeded")
    assert await result(enqueue("q/dead")) == ("Duplicate", "DeadLettered")
    assert await result(enqueue("q/waits")) == ("Duplicate", "Scheduled")
    assert await result(enqueue(f"q/late-{number}", parents=["q/done"])) == ("Ok", None)
    assert await result(cancel("q/done")) == ("NotCancellable", None)


async def test_ended_jobs_are_not_in_memory_and_can_start_again(house: House, tmp_path: Path) -> None:
    house.store = tmp_path
    async with house.running() as engine:
        await run_jobs(house, engine)
        await check_jobs(house, 0)
        assert (await house.ask(requeue("q/dead", command_id="7")))["result"] == "Requeued"
        assert (await house.ask(revive("q/child", command_id="8")))["result"] == "Revived"
        jobs = (await house.ask(claim("q", "w", max_jobs=9, command_id="9")))["jobs"]
        assert [job["job_id"] for job in jobs] == ["q/dead", "q/waits", "q/late-3"]
        await house.ask(report("w", *(success(job["job_id"]) for job in jobs), command_id="10"))
        jobs = (await house.ask(claim("q", "w", max_jobs=9, command_id="11")))["jobs"]
        assert [job["job_id"] for job in jobs] == ["q/child"]


async def test_a_job_that_was_read_for_a_duplicate_leaves_memory_again(house: House) -> None:
    async with house.running() as engine:
        await run_jobs(house, engine)
        assert (await house.ask(enqueue("q/done", command_id="again")))["result"] == "Duplicate"
        (state,) = engine.states
        await until(lambda: "q/done" not in state.jobs)


@pytest.mark.parametrize("step", ["open", "clear"])
async def test_a_cancelled_takeover_waits_for_its_thread_and_closes_the_store(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    entered, release = Event(), Event()
    original = getattr(Store, step)

    def wait_first(argument: object) -> object:
        entered.set()
        release.wait(SECONDS)
        return original(argument)

    monkeypatch.setattr(Store, step, wait_first)
    taking = asyncio.create_task(house.take_over(tmp_path))
    await until(entered.is_set)
    for _ in range(2):
        taking.cancel()
        await asyncio.wait([taking], timeout=0.1)
    ended_early = taking.done()
    release.set()
    await asyncio.wait([taking])
    assert taking.cancelled()
    assert not ended_early
    await (await house.take_over(tmp_path)).close()
    assert count_stores(tmp_path) == 1, "the folder is no longer locked"


@pytest.mark.parametrize("delete", [False, True])
async def test_clearing_spares_a_store_that_another_engine_has_just_opened(
    tmp_path: Path, delete: bool
) -> None:
    """An engine of release 0.8.0 does not wait for its turn in the folder."""
    store = Store.open(tmp_path / "store-0")
    database, others = store._db, []  # noqa: SLF001  the race is inside `clear`

    def close_and_lose_lock() -> None:
        database.close()
        others.append(Store(tmp_path / "store-0"))
        others[0].write({"@position": b"kept"})

    store._db = Mock(close=close_and_lose_lock)  # noqa: SLF001
    with pytest.raises(StoreFailed):
        store.clear()
    store._db = Mock()  # noqa: SLF001  the race is over
    await store.close(delete=delete)
    await others[0].close()
    reopened = Store.open(tmp_path / "store-0")
    assert reopened.position() == b"kept"
    await reopened.close()


async def test_an_engine_keeps_its_store_while_it_clears_it(tmp_path: Path) -> None:
    store, other = Store.open(tmp_path / "store-0"), os.open(tmp_path, os.O_RDONLY)
    database = store._db  # noqa: SLF001  the race is inside `clear`

    def close_while_another_engine_waits() -> None:
        database.close()
        with suppress(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            taken.append(Store(tmp_path / "store-0"))

    taken: list[Store] = []
    store._db = Mock(close=close_while_another_engine_waits)  # noqa: SLF001
    try:
        store.clear()
    finally:
        os.close(other)
    await store.close()
    assert not taken


def overwrite(store: Path) -> None:
    for file in store.iterdir():
        if file.suffix in {".sst", ".log"}:
            size = file.stat().st_size
            with file.open("r+b") as opened:
                opened.seek(size // 3)
                opened.write(b"\xff" * (size // 3))


def truncate(store: Path) -> None:
    for file in store.iterdir():
        if file.suffix in {".sst", ".log"}:
            with file.open("r+b") as opened:
                opened.truncate(file.stat().st_size // 2)


def remove_a_file(store: Path) -> None:
    for file in store.glob("MANIFEST*"):
        file.unlink()


def count_stores(folder: Path) -> int:
    return sum(1 for _ in folder.iterdir())


@pytest.mark.parametrize(
    ("harm", "is_read_again"),
    [(Path.exists, False), (shutil.rmtree, True), (overwrite, True), (truncate, True), (remove_a_file, True)],
    ids=["none", "lost", "overwritten", "truncated", "incomplete"],
)
async def test_a_damaged_store_costs_only_time(
    house: House,
    tmp_path: Path,
    begins: list[int | None],
    harm: Callable[[Path], object],
    is_read_again: bool,
) -> None:
    house.store = tmp_path
    async with house.running() as engine:
        await run_jobs(house, engine)
    harm(tmp_path / f"{house.topics.prefix}-0")
    async with house.running():
        await check_jobs(house, 0)
    assert begins[0] is None
    assert (begins[-1] is None) is is_read_again
    assert count_stores(tmp_path) == 1


async def test_an_old_copy_of_a_store_is_brought_up_to_date(
    house: House, tmp_path: Path, begins: list[int | None]
) -> None:
    house.store = tmp_path / "now"
    async with house.running():
        await house.ask(enqueue("q/first", command_id="0"))
    shutil.copytree(tmp_path / "now", tmp_path / "then")
    async with house.running() as engine:
        await house.ask(cancel("q/first", command_id="c"))
        await run_jobs(house, engine)
    house.store = tmp_path / "then"
    async with house.running():
        assert (await house.ask(enqueue("q/first", command_id="d")))["state"] == "Cancelled"
        await check_jobs(house, 0)
    assert None not in begins[1:]


async def test_the_store_of_another_log_is_not_used(
    house: House, tmp_path: Path, begins: list[int | None]
) -> None:
    """As after a restored backup: the same names and similar offsets, but other jobs."""
    house.store = tmp_path
    async with house.running() as engine:
        await run_jobs(house, engine)
    other = await with_same_names(house)
    try:
        async with other.running():
            for number in range(20):
                await other.ask(enqueue(f"q/{number}", command_id=str(number)))
        other.store = tmp_path
        async with other.running():
            assert (await other.ask(enqueue("q/done", command_id="x")))["result"] == "Ok"
            assert (await other.ask(enqueue("q/0", command_id="y")))["result"] == "Duplicate"
    finally:
        await other.cluster.close()
    assert begins == [None] * 3


async def test_the_store_of_an_engine_that_started_before_a_move_is_not_used(
    house: House, tmp_path: Path, begins: list[int | None]
) -> None:
    """Its topics were deleted, and the move has copied the state of the old log."""
    house.store = tmp_path
    async with house.running() as engine:
        await run_jobs(house, engine)
    moved = relocate(await house.state(), InputPositions(commands=0, links=0), 0)
    new = await with_same_names(house)
    new.store = tmp_path
    records = [NewRecord(new.topics.state, 0, key.encode(), value) for key, value in moved.items()]
    await new.append(*records * 9)  # the copy is longer than what the store has read
    try:
        async with new.running() as engine:
            await check_jobs(new, 0)
            assert engine.counters.failures == 0
    finally:
        await new.cluster.close()
    assert begins == [None] * 2


async def test_a_cancelled_engine_closes_its_store_after_the_last_write(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    may_end = Event()
    write, close = Store.write, Store.close

    def slow_write(*arguments: Any) -> None:
        steps.append("write")
        may_end.wait(SECONDS)
        write(*arguments)
        steps.append("written")

    async def recorded_close(store: Store) -> None:
        steps.append("close")
        await close(store)

    def is_due(*_: object) -> bool:
        if steps == ["write"]:
            steps.append("wait")  # for this save, since the next one is due
        return True

    processor = house.processor(house.log)
    serving = asyncio.create_task(processor.serve())
    await until(lambda: processor.serving)
    monkeypatch.setattr(Store, "write", slow_write)
    monkeypatch.setattr(Store, "close", recorded_close)
    monkeypatch.setattr(Store, "is_due", is_due)
    await until(lambda: steps == ["write", "wait"])
    serving.cancel()
    for _ in range(20):
        await asyncio.sleep(0)
    may_end.set()
    await asyncio.wait([serving])
    assert steps == ["write", "wait", "written", "close"]


async def test_jobs_stay_in_memory_while_the_disk_is_full(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write, is_full = Store.write, True

    def fail(*arguments: Any) -> None:
        if is_full:
            raise StoreFailed("No space left on device")
        write(*arguments)

    house.store = tmp_path
    async with house.running() as engine:
        monkeypatch.setattr(Store, "write", fail)
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(cancel("q/a", command_id="2"))
        await until(lambda: "No space left on device" in caplog.text)
        (state,) = engine.states
        assert list(state.jobs) == ["q/a"]
        assert (await house.ask(enqueue("q/a", command_id="3")))["result"] == "Duplicate"
        is_full = False
        await house.ask(enqueue("q/b", command_id="4"))
        await until(lambda: list(state.jobs) == ["q/b"])
        assert (await house.ask(enqueue("q/a", command_id="5")))["state"] == "Cancelled"


@pytest.mark.parametrize("status", ["Corruption: block checksum mismatch", "IO error: Input/output error"])
async def test_a_store_is_replaced_if_its_compaction_finds_damage(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    house.store, damage = tmp_path, tmp_path / f"{house.topics.prefix}-0/damage"
    fail_writes(monkeypatch, damage, status)
    async with house.running() as engine:
        await run_jobs(house, engine)
        damage.touch()
        await house.ask(enqueue("q/a", command_id="a"))
        await house.ask(cancel("q/a", command_id="b"))
        await until(lambda: not damage.exists() and bool(engine.serving))
        await check_jobs(house, 0)


async def test_a_takeover_names_a_full_disk(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_writes(monkeypatch, tmp_path, "IO error: No space left on device")
    with pytest.raises(StoreFailed, match=r"is full .*No space left.*TIDELOG_STORE"):
        await house.take_over(tmp_path)


async def test_a_failure_of_the_log_does_not_end_the_saves(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    house.store = tmp_path
    async with house.running() as engine:
        end_offset, failures = engine.log.end_offset, [LogUnavailable("Connection reset by peer")]

        async def fail_once(source: TopicPartition, *arguments: Any) -> int:
            if source.topic == house.topics.state and failures:
                raise failures.pop()
            return await end_offset(source, *arguments)

        monkeypatch.setattr(engine.log, "end_offset", fail_once)
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(cancel("q/a", command_id="2"))
        await until(lambda: not failures and [len(state.jobs) for state in engine.states] == [0])


async def test_a_store_is_used_only_while_the_log_has_its_tombstones(
    house: House, tmp_path: Path, begins: list[int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Postgres keeps them for an hour. So an engine without work saves from time to time, too."""
    house.store, checkpoints = tmp_path, list[StoreCheckpoint | None]()
    write = Store.write

    def recorded(store: Store, changes: Any, checkpoint: StoreCheckpoint | None = None) -> None:
        checkpoints.append(checkpoint)
        write(store, changes, checkpoint)

    monkeypatch.setattr(Store, "write", recorded)
    monkeypatch.setattr("tidelog.roles.engine.store._REFRESH_SECONDS", 0.0)
    async with house.running():
        await until(lambda: len({each.saved_at for each in checkpoints if each is not None}) > 5)
    now = time.time()
    monkeypatch.setattr("tidelog.roles.engine.store.time.time", lambda: now + 3_500)
    async with house.running():
        pass
    assert begins == [None, None]


async def test_the_store_of_a_fenced_engine_does_not_claim_the_entries_of_its_successor(
    house: House, tmp_path: Path
) -> None:
    house.store = tmp_path
    async with house.running():
        await house.ask(enqueue("q/first", command_id="0"))
    fenced = await house.take_over(tmp_path)
    house.store = None
    async with house.running():
        await house.ask(cancel("q/first", command_id="1"))
    for _ in range(2):
        await fenced.store.save(house.log, TopicPartition(house.topics.state, 0), fenced.state)
    await fenced.close()
    term = await house.take_over(tmp_path)
    await term.close()
    assert term.state.sequence == len(await house.transitions())


async def test_a_save_after_a_suspension_does_not_make_a_store_younger(
    house: House, tmp_path: Path, begins: list[int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    house.store = tmp_path
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
    now = time.time()
    term = await house.take_over(tmp_path)
    monkeypatch.setattr("time.time", lambda: now + 3_500)
    await term.store.save(house.log, TopicPartition(house.topics.state, 0), term.state)
    await term.close()
    async with house.running():
        pass
    assert begins[-1] is None


async def test_a_takeover_that_was_suspended_while_it_read_starts_again(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile the log may have deleted the tombstone of an entry that it has read."""
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
    now = time.time()

    async def suspended(*arguments: Any, begin: int | None) -> AsyncGenerator[Any]:
        async for part in scan(*arguments, begin=begin):
            yield part
        monkeypatch.setattr("time.time", lambda: now + 3_500)

    monkeypatch.setattr("tidelog.inspection.state_reader.scan", suspended)
    with pytest.raises(StoreFailed, match="suspended"):
        await (await house.take_over()).close()


def make_old(store: Path) -> None:
    for file in store.iterdir():
        os.utime(file, (0, 0))


async def test_the_stores_of_partitions_that_moved_away_are_deleted(house: House, tmp_path: Path) -> None:
    def names() -> list[str]:
        return sorted(file.name for file in tmp_path.iterdir())

    house.store = tmp_path
    async with house.running():
        pass
    [name] = names()
    for other in ("1", "2"):
        shutil.copytree(tmp_path / name, tmp_path / f"{name}{other}")
    (tmp_path / "foreign").mkdir()
    for old in (name, f"{name}1", "foreign"):
        make_old(tmp_path / old)
    async with house.running():
        await until(lambda: names() == ["foreign", name, f"{name}2"])


async def test_a_store_in_use_is_kept_however_old_it_looks(
    house: House, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a host was suspended for an hour."""
    monkeypatch.setattr("tidelog.roles.engine.store._SAVE_SECONDS", 1_000.0)
    house.store = tmp_path
    async with house.running():
        store = tmp_path / f"{house.topics.prefix}-0"
        make_old(store)
        delete_unused(tmp_path, house.topics.prefix, 0, spared=())
        assert (store / "CURRENT").exists()
    delete_unused(tmp_path, house.topics.prefix, 0, spared=())
    assert not (store / "CURRENT").exists()


@pytest.mark.parametrize("is_lost", [False, True])
async def test_the_id_of_a_purged_job_stays_taken_for_a_while(
    house: House, tmp_path: Path, is_lost: bool
) -> None:
    house.store, house.retention = tmp_path, Retention(remember=Micros(90 * DAY * SECOND))

    async def enqueue_again(command_id: str) -> dict[str, Any]:
        reply = await house.ask(enqueue("q/invoice", command_id=command_id))
        return {name: reply.get(name) for name in ("result", "state", "purged")}

    async with house.running():
        await house.ask(enqueue("q/invoice", command_id="1"))
        await house.ask(cancel("q/invoice", command_id="2"))
    house.clock.advance(1.01 * DAY)
    async with house.running() as engine:
        await until(lambda: engine.states[0].sequence == 3)  # enqueued, cancelled, purged
        purged = {"result": "Duplicate", "state": None, "purged": True}
        assert await enqueue_again("3") == purged
    if is_lost:
        shutil.rmtree(tmp_path)
    house.clock.advance(88 * DAY)
    async with house.running():
        assert await enqueue_again("4") == purged
        house.clock.advance(2 * DAY)
        assert await enqueue_again("5") == {"result": "Ok", "state": None, "purged": None}


async def test_a_purge_by_hand_frees_the_id(house: House, tmp_path: Path) -> None:
    house.store, house.retention = tmp_path, Retention(remember=Micros(90 * DAY * SECOND))
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(cancel("q/a", command_id="2"))
        assert (await house.ask({"type": "purge", "job_id": "q/a", "command_id": "3"}))["result"] == "Purged"
        assert (await house.ask(enqueue("q/a", command_id="4")))["result"] == "Ok"


def test_a_reopened_store_has_the_options_of_a_new_one(tmp_path: Path) -> None:
    """It lost its Bloom filters, so each enqueue after a restart read from the disk."""
    options = []
    for _ in range(2):
        asyncio.run(Store.open(tmp_path / "store-0").close())
        options.append(max(tmp_path.glob("store-0/OPTIONS-*")).read_text().splitlines())
    new, reopened = options
    assert any("bloomfilter" in line for line in new)
    assert reopened == new


@pytest.mark.parametrize("is_frozen", [False, True])
async def test_a_store_is_opened_when_another_engine_has_ended_its_deletion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_frozen: bool
) -> None:
    other, waits, sleep = os.open(tmp_path, os.O_RDONLY), [], time.sleep
    fcntl.flock(other, fcntl.LOCK_EX)

    def wait(seconds: float) -> None:
        waits.append((tmp_path / "store-0").exists())
        if not is_frozen:
            fcntl.flock(other, fcntl.LOCK_UN)
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", wait)
    try:
        await Store.open(tmp_path / "store-0").close()
    finally:
        os.close(other)
    assert (set(waits), len(waits) > 1) == ({False}, is_frozen)
