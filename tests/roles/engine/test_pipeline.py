"""Transactions: the next batch is decided while one is committed, and nothing is lost or repeated if that
fails."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from tests.at_work import at_work
from tests.core.playing import cancel, claim, enqueue, pause, time_of
from tests.log.conformance.cluster import SECONDS, Cluster
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog, Held, once
from tests.roles.engine.house import FAST, FAST_PROCESSOR, House, on_every_log, running_tasks

from tidelog.log.port import Fenced, Isolation, Log, NewRecord, Reader, Record, TopicPartition, join_commands
from tidelog.roles.engine import ProcessorSettings

STEPS = ["enqueued q/a", "enqueued q/b", "leased q/a", "leased q/b"]
ONE_REPLY_EACH = {"a": 1, "b": 1, "claim": 1}


class HeldLog(FaultyLog):
    """A log that holds the first append with events, and counts the commands that the engine reads.

    Attributes:
        read: the commands that the engine has read.
        decided: those that it has decided. It reads again only after that.
        reads, returned: how many reads have begun and ended.
    """

    def __init__(self, log: Log, house: House, then: Fault | None = None) -> None:
        self.held = Held(then)
        super().__init__(log, once(self.held, house.topics.transitions))
        self._commands = house.topics.commands
        self.read = self.decided = self.reads = self.returned = 0

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        reader = await super().reader(offsets, isolation)
        if self._commands not in {topic for topic, _ in offsets}:
            return reader
        read = reader.read

        async def counted(*, max_records: int, timeout: float) -> list[Record]:
            self.decided = self.read
            self.reads += 1
            records = await read(max_records=max_records, timeout=timeout)
            self.read += len(records)
            self.returned += 1
            return records

        reader.read = counted  # type: ignore[method-assign]
        return reader

    async def until_held(self) -> None:
        async with asyncio.timeout(SECONDS):
            await self.held.reached.wait()

    async def until_decided(self, count: int) -> None:
        await until(lambda: self.decided >= count)


async def held_log(house: House, then: Fault | None = None) -> HeldLog:
    return HeldLog(await house.cluster.connect(), house, then)


async def decide_during_commit(house: House, log: HeldLog) -> None:
    """Send an enqueue, and while it is being committed, an enqueue and a claim."""
    await house.send(enqueue("q/a", command_id="a"))
    await log.until_held()
    await house.send(enqueue("q/b", command_id="b"), claim("q", "w", max_jobs=2, command_id="claim"))
    await log.until_decided(3)


async def claim_again(house: House) -> None:
    """Claims from before a takeover get no jobs, so the worker repeats them."""
    assert (await house.reply("claim"))["jobs"] == []
    assert len((await house.ask(claim("q", "w", max_jobs=2, command_id="again")))["jobs"]) == 2


async def test_a_batch_is_decided_while_another_is_committed(house: House) -> None:
    log = await held_log(house)
    async with house.running(log):
        await decide_during_commit(house, log)
        assert (await house.reply_counts(), await house.steps()) == ({}, []), "nothing is committed yet"
        house.clock.advance(10)
        log.held.release.set()
        assert len((await house.reply("claim"))["jobs"]) == 2
    assert await house.steps() == STEPS
    assert await house.reply_counts() == ONE_REPLY_EACH
    assert {event["at"] for event in await house.transitions()} == {time_of(0)}


@on_every_log
async def test_a_large_command_is_decided_although_a_commit_is_slow(house: House) -> None:
    log = await held_log(house)
    async with house.running(log):
        await house.send(enqueue("q/a"))
        await log.until_held()
        await house.send(enqueue("q/large", payload="x" * 10_000, command_id="large"))
        await log.until_decided(2)
        log.held.release.set()
        assert (await house.reply("large"))["result"] == "Ok"


@pytest.mark.parametrize("fault", [Fault.REFUSED, Fault.LOST, Fault.UNACKNOWLEDGED])
async def test_after_a_failed_commit_the_next_batch_is_decided_again(house: House, fault: Fault) -> None:
    log = await held_log(house, fault)
    async with house.running(log) as engine:
        await decide_during_commit(house, log)
        house.clock.advance(10)
        log.held.release.set()
        await claim_again(house)
        counters = engine.counters
    assert (counters.takeovers, counters.outcome_unknown) == (2, int(fault is not Fault.REFUSED))
    assert await house.steps() == STEPS
    assert await house.reply_counts() == {**ONE_REPLY_EACH, "again": 1}
    first, *later = [event["at"] for event in await house.transitions()]
    assert first == time_of(0 if fault is Fault.UNACKNOWLEDGED else 10)
    assert later == [time_of(10)] * 3


@on_every_log
@pytest.mark.main_path
async def test_a_fenced_engine_writes_nothing_more(house: House) -> None:
    log = await held_log(house)
    fenced = asyncio.create_task(house.processor(log).serve())
    await decide_during_commit(house, log)
    async with house.running():
        await claim_again(house)
        log.held.release.set()
        async with asyncio.timeout(SECONDS):
            with pytest.raises(Fenced):
                await fenced
    assert await house.steps() == STEPS
    assert await house.reply_counts() == {**ONE_REPLY_EACH, "again": 1}


async def test_an_engine_that_stops_commits_both_batches(house: House) -> None:
    log = await held_log(house)
    engine, stop = await house.engine(log), asyncio.Event()
    task = asyncio.create_task(engine.run(stop))
    await decide_during_commit(house, log)
    stop.set()
    await until(lambda: log.returned == log.reads)
    log.held.release.set()
    async with asyncio.timeout(SECONDS):
        await task
    assert await house.steps() == STEPS
    assert await house.reply_counts() == ONE_REPLY_EACH


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_commit_that_hangs_does_not_keep_an_engine_from_ending(
    house: House, is_cancelled: bool
) -> None:
    before = running_tasks()
    log = await held_log(house)
    settings = ProcessorSettings(idle_seconds=0.01, commit_seconds=3_600 if is_cancelled else 0.1)
    engine, stop = await house.engine(log, processor_settings=settings), asyncio.Event()
    task = asyncio.create_task(engine.run(stop))
    await decide_during_commit(house, log)
    if is_cancelled:
        task.cancel()
    else:
        stop.set()
    await asyncio.wait([task], timeout=SECONDS)
    assert task.done()
    assert running_tasks() == before
    assert await house.steps() == []
    async with house.running():
        await claim_again(house)
    assert await house.steps() == STEPS
    assert await house.reply_counts() == {**ONE_REPLY_EACH, "again": 1}


async def test_timers_fire_during_a_commit(house: House) -> None:
    async with house.running():
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(claim("q", "w", lease_seconds=5, command_id="2"))
    log = await held_log(house)
    async with house.running(log):
        await house.send(enqueue("q/b", due_time=time_of(60), command_id="3"))
        await log.until_held()
        house.clock.advance(5)
        reads = log.reads
        await until(lambda: log.reads >= reads + 2)
        house.clock.advance(1)
        log.held.release.set()
        await house.until_step("lease_expired q/a")
    assert [(event["type"], event["at"]) for event in (await house.transitions())[2:]] == [
        ("enqueued", time_of(0)),
        ("lease_expired", time_of(5)),
    ]


async def test_a_hanging_commit_is_noticed_while_commands_arrive(house: House) -> None:
    log = await held_log(house)  # and never released
    engine = await house.engine(
        log,
        settings=replace(FAST, stalled=0.5),
        processor_settings=ProcessorSettings(idle_seconds=0.01, max_commands=10_000),
    )
    async with at_work(engine):
        await house.send(enqueue("q/a", command_id="a"))
        async with asyncio.timeout(SECONDS):
            while not engine.counters.stalled:
                await house.send(cancel("q/none", command_id="again"))
                await asyncio.sleep(0.005)
        assert (await house.reply("a"))["result"] == "Ok"


class Transactions:
    """Records what is appended together."""

    def __init__(self, fault_at: int | None = None) -> None:
        self.seen: list[list[NewRecord]] = []
        self._fault_at = fault_at

    def on_append(self, records: Sequence[NewRecord]) -> Fault | None:
        self.seen.append(list(records))
        return Fault.UNACKNOWLEDGED if len(self.seen) == self._fault_at else None

    def events(self, kind: str) -> list[int]:
        """The number of events of a type in each transaction that has some."""
        mark = f'"type":"{kind}"'.encode()
        counts = [
            sum(record.topic.endswith(".transitions") and mark in (record.value or b"") for record in records)
            for records in self.seen
        ]
        return [count for count in counts if count]


async def test_a_transaction_has_limited_bytes(house: House, cluster: Cluster) -> None:
    transactions = Transactions(fault_at=4)
    names = [str(number) for number in range(100)]
    await house.send(*(enqueue(f"q/{name}", payload="x" * 1_000, command_id=name) for name in names))
    log = FaultyLog(await cluster.connect(), transactions.on_append)
    async with house.running(log, processor_settings=ProcessorSettings(idle_seconds=0.01, max_bytes=20_000)):
        await house.reply("99")
    assert await house.steps() == [f"enqueued q/{name}" for name in names]
    assert await house.reply_counts() == dict.fromkeys(names, 1)
    assert sum(transactions.events("enqueued")) == 100
    assert max(transactions.events("enqueued")) < 20


async def test_rewritten_state_counts_as_bytes_of_a_transaction(house: House, cluster: Cluster) -> None:
    """A cancellation is a short event, but writes the state entry with the payload again."""
    async with house.running():
        await house.send(*(enqueue(f"q/{n}", payload="x" * 60_000, command_id=f"e{n}") for n in range(60)))
        await house.reply("e59")
    transactions = Transactions()
    await house.send(*(cancel(f"q/{n}", command_id=f"c{n}") for n in range(60)))
    log = FaultyLog(await cluster.connect(), transactions.on_append)
    async with house.running(
        log, processor_settings=ProcessorSettings(idle_seconds=0.01, max_bytes=1_000_000)
    ):
        await house.reply("c59")
    assert sum(transactions.events("cancelled")) == 60
    assert max(sum(len(r.value or b"") for r in records) for records in transactions.seen) < 1_200_000


async def test_a_transaction_has_limited_commands_and_timers(house: House, cluster: Cluster) -> None:
    transactions = Transactions()
    await house.send(*(enqueue(f"q/{n}", command_id=str(n)) for n in range(20)))
    settings = ProcessorSettings(idle_seconds=0.01, max_commands=3, max_timers=2)
    log = FaultyLog(await cluster.connect(), transactions.on_append)
    async with house.running(log, processor_settings=settings):
        await house.ask(claim("q", "w", max_jobs=20, lease_seconds=5, command_id="claim"))
        house.clock.advance(5)
        await house.until_step("lease_expired q/19")
    assert (max(transactions.events("enqueued")), sum(transactions.events("enqueued"))) == (3, 20)
    assert (await house.steps())[-20:] == [f"lease_expired q/{n}" for n in range(20)]


async def test_an_idle_partition_writes_nothing(house: House, cluster: Cluster) -> None:
    transactions = Transactions()
    log = FaultyLog(await cluster.connect(), transactions.on_append)
    async with house.running(log, settings=replace(FAST, stalled=0.2)) as engine:
        await house.ask(pause("q", command_id="1"))
        house.clock.advance(3_600)
        await house.ask(claim("q", "w", command_id="2"))
        await house.send(claim("q", "w", wait_seconds=5, command_id="3"))
        await until(lambda: engine.states[0].parking.next_number == 1)
        await asyncio.sleep(0.5)
        assert engine.counters.stalled == 0, "being idle is not a hang"
        hello, *commands = transactions.seen
        assert len(commands) == 2
    assert {record.topic for record in hello} == {house.topics.replies, house.topics.state}


async def test_an_array_of_commands_may_take_several_transactions(house: House) -> None:
    """One with all effects of 1,000 commands could time out again and again."""
    commands = [
        {
            "type": "enqueue",
            "queue": "q",
            "wire_name": "work",
            "payload": "x" * 1_000,
            "command_id": str(number),
        }
        for number in range(20)
    ]
    transactions = 0

    def on_append(records: Sequence[NewRecord]) -> Fault | None:
        nonlocal transactions
        jobs = sum(record.topic == house.topics.transitions for record in records)
        transactions += bool(jobs)
        return Fault.LOST if jobs > 10 or (jobs and transactions == 3) else None

    await house.append(*join_commands(map(house.record_of, commands)))
    log = FaultyLog(await house.cluster.connect(), on_append)
    async with house.running(log, processor_settings=replace(FAST_PROCESSOR, max_bytes=10_000)):
        replies = [await house.reply(command["command_id"]) for command in commands]
    assert await house.steps() == [f"enqueued {reply['job_id']}" for reply in replies]
    assert len({reply["job_id"] for reply in replies}) == len(commands)
    assert set((await house.reply_counts()).values()) == {1}


async def test_time_passes_between_the_arrays_of_a_backlog(house: House) -> None:
    """One read may return 1,000,000 commands. Leases and timers must not wait for all of them."""

    def on_append(_: Sequence[NewRecord]) -> None:
        house.clock.advance(1)

    commands = [house.record_of(enqueue(f"q/{number}", command_id=str(number))) for number in range(50)]
    await house.append(
        *(array for first in range(0, 50, 10) for array in join_commands(commands[first : first + 10]))
    )
    log = FaultyLog(await house.cluster.connect(), on_append)
    async with house.running(log, processor_settings=replace(FAST_PROCESSOR, max_commands=10)):
        await house.reply("49")
    assert len({event["at"] for event in await house.transitions()}) >= 4
