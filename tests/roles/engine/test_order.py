"""What was sent first is decided first, although commands and messages between partitions are two topics."""

import asyncio
from contextlib import asynccontextmanager

import orjson
import pytest
from aiokafka import AIOKafkaProducer
from tests.core.playing import cancel, claim, enqueue, heartbeat, lease, report, success
from tests.log.conformance.cluster import SECONDS
from tests.roles.engine.house import CLIENT_ID, on_every_log

from tidelog.log.link_headers import after_commands
from tidelog.log.port import Isolation, NewRecord, TopicPartition
from tidelog_events.identity import partition_of, random_key

ORDERS, METERS, MAIL = (partition_of(queue, 4) for queue in ("a", "billing", "c"))
DEBOUNCE = {"key": "meter", "quiet_seconds": 60, "at_most_seconds": 600}
with_open_transactions = pytest.mark.parametrize("cluster", ["memory", "kafka"], indirect=True)


def plain_id(number):
    """An id as a client makes it for a job without a key."""
    return f"billing/{random_key(0, number.to_bytes(7))}"


def entry(job_id, **fields):
    return {"job_id": job_id, "wire_name": "work", **fields}


@asynccontextmanager
async def serving(house, partition, log=None):
    """An engine takes one partition over."""
    processor = house.processor(log or await house.cluster.connect(), partition)
    task = asyncio.create_task(processor.serve())
    try:
        yield processor
    finally:
        processor.stop()
        await task


async def start(house, job_id):
    """Enqueue a job and lease it. A claim from before the takeover would get nothing."""
    await house.ask(enqueue(job_id, command_id=f"enqueue {job_id}"))
    await house.ask(claim(job_id.partition("/")[0], "w", command_id=f"claim {job_id}"))


async def succeed(house, job_id, *follow_ups):
    """Run a job in a partition that has no engine, up to the reply to its success."""
    async with serving(house, partition_of(job_id.partition("/")[0], 4)):
        await start(house, job_id)
        reply = await house.ask(report("w", success(job_id, follow_ups=follow_ups), command_id=job_id))
        assert reply["results"] == ["Applied"]


async def enqueued(house):
    return [event["job_id"] for event in await house.transitions(METERS) if event["type"] == "enqueued"]


@asynccontextmanager
async def frozen_engine(house):
    """Its transaction stays open in `links`, and is aborted at the end."""
    if house.log.is_shared:
        address = house.log.address.removeprefix("kafka://")
        async with AIOKafkaProducer(
            bootstrap_servers=address, transactional_id=house.topics.links
        ) as producer:
            await producer.begin_transaction()
            await producer.send_and_wait(house.topics.links, b"{}", partition=METERS)
            yield
            await producer.abort_transaction()
    else:
        store = house.log.store
        record = NewRecord(house.topics.links, METERS, None, b"{}")
        transaction = store.begin([record], ("frozen", store.open_writer("frozen")))
        yield
        store.write_markers(transaction)


@on_every_log
async def test_a_takeover_decides_enqueues_and_follow_ups_in_the_order_in_which_they_were_sent(wide_house):
    house = wide_house
    assert len({ORDERS, METERS, MAIL}) == 3

    def changes(number):
        return entry(f"billing/line-{number}", order_key="line"), entry(
            f"billing/{number}", debounce=DEBOUNCE
        )

    async def send(number):
        await house.send(
            *({"type": "enqueue", "command_id": each["job_id"], **each} for each in changes(number))
        )

    await send(1)
    await succeed(house, "a/parent", *changes(2))
    await send(3)
    await succeed(house, "c/parent", *changes(4))
    await succeed(house, "a/other", *changes(5))
    await send(6)
    async with serving(house, METERS):
        await house.reply("billing/6")
    assert await enqueued(house) == [each["job_id"] for number in range(1, 7) for each in changes(number)]
    cancelled = [step for step in await house.steps(METERS) if step.startswith("cancelled")]
    assert cancelled == [f"cancelled billing/{number}" for number in range(1, 6)]


LATER_COMMANDS = {
    "same id": (enqueue("billing/next"), {"result": "Duplicate"}),
    "unique key": (enqueue(plain_id(1), unique_key="one"), {"result": "Conflict"}),
    "child": (enqueue(plain_id(1), parents=["billing/next"]), {"result": "Ok"}),
    "cancel": (cancel("billing/next"), {"result": "CancelledImmediately"}),
    "signal": ({"type": "signal", "queue": "billing", "key": "go"}, {"count": 1}),
    "signal_job": ({"type": "signal_job", "job_id": "billing/next", "name": "go"}, {"result": "Ok"}),
    "ping": (heartbeat("client"), {"sequence": 0}),
}


@pytest.mark.parametrize(("command", "expected"), LATER_COMMANDS.values(), ids=LATER_COMMANDS)
async def test_a_command_finds_the_follow_up_of_a_job_whose_success_was_seen(wide_house, command, expected):
    house = wide_house
    await succeed(house, "a/parent", entry("billing/next", unique_key="one", signal={"key": "go"}))
    value = orjson.dumps(command | {"command_id": "later", "reply_to": CLIENT_ID})
    await house.append(NewRecord(house.topics.commands, METERS, None, value))
    async with serving(house, METERS):
        reply = await house.reply("later")
    assert expected.items() <= reply.items()


async def test_the_children_of_calls_and_forwarded_enqueues_keep_their_places(wide_house):
    house = wide_house
    call = {"type": "record_step", "worker_id": "w", "kind": "Call", "name": "call#1:x", "command_id": "call"}
    await house.send(enqueue("billing/1", order_key="line", command_id="1"))
    async with serving(house, ORDERS):
        await start(house, "a/caller")
        await house.ask(lease("a/caller", **call, value=entry("billing/2", order_key="line")))
        await house.send(enqueue("billing/3", order_key="line", command_id="3"))
        await house.send(enqueue("billing/4", order_key="line", command_id="4"), partition=ORDERS)
        await house.ask(enqueue("a/after", command_id="after"))
    async with serving(house, METERS):
        await house.reply("4")
    assert await enqueued(house) == [f"billing/{number}" for number in range(1, 5)]


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_a_follow_up_in_the_same_partition_waits_for_an_earlier_one_from_another(wide_house):
    house = wide_house
    row = success("billing/parent", follow_ups=[entry("billing/2", order_key="line")])
    async with serving(house, METERS):
        await start(house, "billing/parent")
        async with frozen_engine(house):
            await succeed(house, "a/parent", entry("billing/1", order_key="line"))
            await house.send(report("w", row, command_id="report"))
            house.clock.advance(3_600)  # the log has the report, so the lease does not expire
            await house.ask(enqueue(plain_id(1), command_id="plain"))
        assert (await house.reply("report"))["results"] == ["Applied"]
    assert (await enqueued(house))[-2:] == ["billing/1", "billing/2"]


@with_open_transactions
async def test_a_frozen_engine_holds_up_only_what_needs_the_order_even_through_a_takeover(wide_house):
    house, plain = wide_house, [plain_id(number) for number in range(3)]
    commands = [
        enqueue(plain[0], command_id="before"),
        enqueue("billing/2", order_key="line", command_id="2"),
        enqueue(plain[1], command_id="behind"),
    ]
    array = b"[%s]" % b",".join(house.record_of(command).value for command in commands)
    async with frozen_engine(house):
        await succeed(house, "a/parent", entry("billing/1", order_key="line"))
        async with serving(house, METERS):
            await house.append(NewRecord(house.topics.commands, METERS, b"billing", array))
            await house.reply("behind")
            granted = await house.ask(claim("billing", "w", max_jobs=9, command_id="claim"))
            assert [job["job_id"] for job in granted["jobs"]] == plain[:2]
            await house.ask(report("w", *map(success, plain[:2]), command_id="report"))
        await succeed(house, "c/parent", entry("billing/3", order_key="line"))
        await house.send(enqueue("billing/4", order_key="line", command_id="4"))
        async with serving(house, METERS):
            await house.ask(enqueue(plain[2], command_id="last"))
        assert await enqueued(house) == plain
    async with serving(house, METERS):
        await house.reply("4")
        await house.ask(cancel("billing/4", command_id="end"))
    assert await enqueued(house) == [*plain, *(f"billing/{number}" for number in range(1, 5))]
    assert set((await house.reply_counts()).values()) == {1}


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_the_steps_that_a_job_sends_together_keep_their_order_behind_a_call_that_waits(wide_house):
    """A replay sees the engine's order, and the attempt itself the order of sending."""
    house = wide_house

    def step(job_id, name, **fields):
        command = lease(job_id, type="record_step", worker_id="w", name=name, command_id=name, **fields)
        return house.record_of(command).value

    wave = [
        step("billing/caller", "before"),
        step("billing/caller", "call#1:keyed", kind="Call", value=entry("billing/child", order_key="line")),
        step("billing/caller", "call#1:plain", kind="Call", value=entry(plain_id(1))),
        step("billing/caller", "behind"),
        step("billing/other", "unrelated"),
    ]
    async with serving(house, METERS):
        await start(house, "billing/caller")
        await start(house, "billing/other")
    async with frozen_engine(house), serving(house, METERS):
        await house.append(NewRecord(house.topics.commands, METERS, b"billing", b"[%s]" % b",".join(wave)))
        await house.reply("unrelated")
    async with serving(house, METERS):
        await house.reply("behind")
    recorded = [each["name"] for each in await house.transitions(METERS) if each["type"] == "step_recorded"]
    assert recorded == ["before", "unrelated", "call#1:keyed", "call#1:plain", "behind"]


@with_open_transactions
async def test_a_command_continues_when_an_open_transaction_is_aborted(wide_house):
    house = wide_house
    async with serving(house, METERS):
        async with frozen_engine(house):
            await house.send(enqueue("billing/keyed", command_id="keyed"))
            await house.ask(enqueue(plain_id(1), command_id="plain"))
        await house.reply("keyed")


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_a_signal_that_waits_behind_an_open_transaction_is_not_too_late(wide_house):
    house = wide_house
    async with serving(house, METERS):
        await house.ask(enqueue("billing/a", signal={"key": "go", "timeout_seconds": 60}, command_id="a"))
        async with frozen_engine(house):
            await house.send({"type": "signal", "queue": "billing", "key": "go", "command_id": "signal"})
            await house.ask(enqueue(plain_id(1), command_id="1"))
            house.clock.advance(120)
            await house.ask(enqueue(plain_id(2), command_id="2"))
        assert (await house.reply("signal"))["count"] == 1


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_a_signal_is_not_too_late_behind_more_waiting_commands_than_fit_into_memory(
    wide_house, monkeypatch
):
    house = wide_house
    monkeypatch.setattr("tidelog.roles.engine.inputs._MAX_BYTES", 1_000)
    async with serving(house, METERS):
        await house.ask(enqueue("billing/a", signal={"key": "go", "timeout_seconds": 60}, command_id="a"))
        await house.ask(enqueue("billing/late", expires_in=90, command_id="late"))
        async with frozen_engine(house):
            await house.send(enqueue("billing/keyed", command_id="keyed"))
            await house.ask(enqueue(plain_id(1), payload="x" * 1_000, command_id="1"))
            await house.send({"type": "signal", "queue": "billing", "key": "go", "command_id": "signal"})
            house.clock.advance(120)
            await house.until_step("cancelled billing/late", METERS)  # so the timers have fired
        assert (await house.reply("signal"))["count"] == 1


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_a_signal_times_out_while_an_enqueue_waits_behind_an_open_transaction(wide_house):
    house = wide_house
    async with serving(house, METERS):
        await house.ask(enqueue("billing/a", signal={"key": "go", "timeout_seconds": 60}, command_id="a"))
        async with frozen_engine(house):
            await house.send(enqueue("billing/keyed", command_id="keyed"))
            await house.ask(enqueue(plain_id(1), command_id="1"))
            house.clock.advance(120)
            await house.until_step("dead_lettered billing/a", METERS)


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_a_lease_expires_while_an_enqueue_waits_behind_an_open_transaction(wide_house):
    house = wide_house
    async with serving(house, METERS):
        await start(house, "billing/dead")
        async with frozen_engine(house):
            await house.send(enqueue("billing/keyed", command_id="keyed"))
            house.clock.advance(3_600)
            await house.until_step("lease_expired billing/dead", METERS)


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_an_engine_stops_reading_while_too_many_commands_wait(wide_house, monkeypatch):
    monkeypatch.setattr("tidelog.roles.engine.inputs._MAX_BYTES", 1_000)
    house, log, paused = wide_house, await wide_house.cluster.connect(), asyncio.Event()
    real_reader = log.reader

    async def reader(offsets, *isolation):
        opened = await real_reader(offsets, *isolation)
        real_pause = opened.pause
        opened.pause = lambda tp: (real_pause(tp), paused.set())
        return opened

    log.reader = reader
    async with serving(house, METERS, log):
        async with frozen_engine(house):
            await house.send(*(enqueue(f"billing/{number}") for number in range(5)))
            await asyncio.wait_for(paused.wait(), SECONDS)
            await house.send(enqueue("billing/5", command_id="last"))
        await house.reply("last")
    assert await enqueued(house) == [f"billing/{number}" for number in range(6)]


async def test_a_link_does_not_wait_for_commands_that_the_log_has_lost(wide_house):
    house = wide_house
    forwarded = house.record_of(enqueue("billing/a", command_id="a"))._replace(topic=house.topics.links)
    await house.append(after_commands(forwarded, 1_000))
    async with serving(house, METERS):
        assert (await house.reply("a"))["result"] == "Ok"


async def test_only_jobs_with_keys_cost_a_request_and_one_serves_all_that_are_read(wide_house):
    house, log, asked = wide_house, await wide_house.cluster.connect(), []
    real = log.end_offset

    async def end_offset(tp, isolation=Isolation.COMMITTED):
        asked.append(tp)
        return await real(tp, isolation)

    log.end_offset = end_offset
    from_sql = "01a2b3c4d5e67f00812233445566778a"
    async with serving(house, METERS, log):
        await house.ask(enqueue(plain_id(1), command_id="first"))
        asked.clear()
        await house.ask(enqueue(f"billing/{from_sql}", command_id=from_sql))
        await house.ask({"type": "enqueue", "queue": "billing", "wire_name": "work", "command_id": "no id"})
        await house.ask(claim("billing", "w", command_id="claim"))
        follow_up = entry(plain_id(2).replace("billing", "a"))
        await house.ask(report("w", success(plain_id(1), follow_ups=[follow_up]), command_id="report"))
        assert asked == []
        await house.send(*(enqueue(f"billing/{number}", command_id=f"{number}") for number in range(100)))
        await house.reply("99")
        assert asked == [TopicPartition(house.topics.links, METERS)]


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_an_enqueue_that_gets_its_key_from_its_type_overtakes_nothing_and_is_decided_once(wide_house):
    """As it is written, it would be free. No stored position could skip it, so nothing overtakes it."""
    house, bare = wide_house, plain_id(1)
    declaration = {"job_types": {"work": {"queue": "billing", "order_key": "line"}}}
    announce = {"type": "announce", "worker_id": "w", "application": "app", "digest": "d"}
    async with serving(house, METERS):
        announce |= {"partition": METERS, "declaration": declaration, "command_id": "announce"}
        value = orjson.dumps(announce | {"reply_to": CLIENT_ID})
        await house.append(NewRecord(house.topics.commands, METERS, None, value))
        await house.reply("announce")
        async with frozen_engine(house):
            await succeed(house, "a/parent", entry("billing/1", order_key="line"))
            await house.send(
                enqueue("billing/2", command_id="2"),
                enqueue(plain_id(0), command_id="free", complete=True),
                enqueue(bare, command_id="bare"),
                enqueue(plain_id(2), command_id="behind", complete=True),
            )
            await house.reply("free")
        await house.reply("behind")
    assert await enqueued(house) == [plain_id(0), "billing/1", "billing/2", bare, plain_id(2)]
    assert set((await house.reply_counts()).values()) == {1}
