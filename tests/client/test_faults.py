"""Lost replies, a slow log, cancelled calls, a closed client."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable

import pytest
from tests.client.core_engine import (
    PARTITIONS,
    REPLY_PARTITIONS,
    TOPICS,
    CoreEngine,
    ProbedLog,
    running_engine,
    until,
)
from tests.log.memory import MemoryLog

from tidelog.client.building.newjob import NewJob
from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.client.errors import BatchIncomplete, ClientClosed, NotSent, ReplyTimeout, SendUnconfirmed
from tidelog.client.sending.sender import MAX_APPEND_RECORDS, Sender
from tidelog.log.port import LogError, LogUnavailable, NewRecord, OutcomeUnknown, UnknownTopic
from tidelog_events.codec import encode_reply, values_in
from tidelog_events.commands import PollSteps
from tidelog_events.identity import partition_of
from tidelog_events.replies import Hello

RECORD = NewRecord(TOPICS.commands, 0, b"q", b"{}")


async def test_enqueues_and_triggers_are_sent_again_after_a_lost_reply(
    client: Client, engine: CoreEngine
) -> None:
    await client.put_schedule(Schedule("default/nightly", "0 3 * * *", "x"))
    engine.commands.clear()
    engine.lose(1)
    enqueued = await client.enqueue("x", key="awaited", timeout=0.5)
    engine.lose(1)
    triggered = await client.trigger_schedule("default/nightly", timeout=0.5)

    assert list(engine.jobs) == [enqueued, triggered]
    enqueue, enqueue_again, trigger, trigger_again = engine.commands
    assert (enqueue, trigger) == (enqueue_again, trigger_again)
    assert client.pending == 0


async def test_each_takeover_repeats_only_the_steps_of_its_partition(
    client: Client, log: ProbedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog.client.sending.exchange.DOUBT_SECONDS", 0.0)
    producer = await MemoryLog(log.store).producer()
    hello = encode_reply(Hello(partition=partition_of("q", PARTITIONS)))
    polls = [PollSteps(job_id=f"{queue}/a", worker_id="w", attempt=1) for queue in "qr"]
    calls = [client.enqueue("x", queue="q", timeout=600), *(client.execute(c, timeout=600) for c in polls)]
    replies = asyncio.gather(*calls)  # there is no engine yet
    await until(lambda: sum(log.appends) == 3)
    for count in (4, 5):
        records = [NewRecord(TOPICS.replies, each, None, hello) for each in range(REPLY_PARTITIONS)]
        await producer.append(records, timeout=5)
        await until(lambda count=count: sum(log.appends) >= count)
    async with running_engine(log.store) as engine:
        await replies
    assert Counter(each.job_id for each in engine.commands if type(each) is PollSteps) == {"q/a": 3, "r/a": 1}
    assert len(engine.commands) == 5


async def test_enqueue_can_be_repeated_after_a_timeout(client: Client, engine: CoreEngine) -> None:
    engine.lose(2)
    with pytest.raises(ReplyTimeout) as caught:
        await client.enqueue("x", key="k", queue="billing", timeout=0.3)
    error = caught.value
    assert error.job_id == "billing/k"
    message = str(error)
    assert message.startswith("No reply to enqueue of billing/k within 0.3 s")
    assert "an engine runs (`tidelog up` or `tidelog engine`)" in message
    assert f"partition {partition_of('billing', PARTITIONS)}" in message
    assert f"safe to repeat it with the same key and command_id={error.command_id!r}" in message
    assert client.pending == 0

    again = await client.enqueue("x", key="k", queue="billing", command_id=error.command_id)
    assert list(engine.jobs) == [again] == ["billing/k"]


async def test_a_repeated_enqueue_does_not_extend_the_timeout(client: Client) -> None:
    ended: list[str] = []

    async def call(name: str, work: Awaitable[object]) -> None:
        with pytest.raises(ReplyTimeout):  # there is no engine
            await work
        ended.append(name)

    # Only the enqueue is sent a second time.
    await asyncio.gather(
        call("cancel", client.cancel("default/k", timeout=0.55)),
        call("enqueue", client.enqueue("x", timeout=0.4)),
    )
    assert ended == ["enqueue", "cancel"]


async def test_other_commands_are_sent_once(client: Client, log: ProbedLog) -> None:
    calls = {
        "`tidelog job default/k`": client.requeue("default/k", timeout=0.2),
        "`tidelog job default/l`": client.cancel("default/l", timeout=0.2),
        "`tidelog queues`": client.pause_queue("default", timeout=0.2),
        "`tidelog schedule default/nightly`": client.remove_schedule("default/nightly", timeout=0.2),
        "`tidelog jobs --queue mail --state AwaitingParent`": client.signal("x", queue="mail", timeout=0.2),
    }
    results = await asyncio.gather(*calls.values(), return_exceptions=True)  # there is no engine
    for check, result in zip(calls, results, strict=True):
        assert isinstance(result, ReplyTimeout)
        assert f"Before you repeat it, check with {check} whether it took effect." in str(result)
        assert "enqueue" not in str(result)
    assert sum(log.appends) == len(calls)


async def test_a_trigger_can_be_repeated_after_a_timeout(client: Client) -> None:
    with pytest.raises(ReplyTimeout, match="It is safe to repeat it with command_id='c-1'"):
        await client.trigger_schedule("default/nightly", command_id="c-1", timeout=0.2)


@pytest.mark.parametrize(
    ("failure", "is_appended"),
    [
        (OutcomeUnknown("no answer"), True),
        (OutcomeUnknown("no answer"), False),
        (LogUnavailable("away"), False),
    ],
)
async def test_failed_append_is_repeated(
    client: Client, engine: CoreEngine, log: ProbedLog, failure: LogError, is_appended: bool
) -> None:
    log.failures = [(failure, is_appended)]
    job_id = await client.enqueue("x", timeout=60)  # long before half of the time
    log.failures = [(failure, is_appended)]
    sent = await client.send("x")
    after = await client.enqueue("after", key="awaited")
    assert list(engine.jobs) == [job_id, sent, after]


async def test_unconfirmed_send_raises(client: Client, log: ProbedLog) -> None:
    log.gate.clear()
    with pytest.raises(SendUnconfirmed, match="did not confirm the enqueue of default/k") as caught:
        await client.send("x", key="k", command_id="c-1", timeout=0.1)
    assert (caught.value.job_id, caught.value.command_id) == ("default/k", "c-1")


async def test_many_jobs_are_sent_without_an_engine(client: Client, log: ProbedLog) -> None:
    jobs = [NewJob("x", number) for number in range(1_200)]
    log.failures = [(LogUnavailable("away"), False)]
    assert await client.send_many(jobs) == [job.job_id for job in jobs]
    assert log.appends == [500, 500, 500, 200]
    async with running_engine(log.store) as engine:
        await client.enqueue("after")
        assert list(engine.jobs)[:-1] == [job.job_id for job in jobs]


async def test_an_append_has_at_most_4_mib(client: Client, log: ProbedLog) -> None:
    await client.send_many([NewJob("x", "a" * 60_000) for _ in range(100)])
    assert log.appends == [69, 31]


async def test_the_jobs_that_were_not_sent_are_named(
    client: Client, log: ProbedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def block_after_the_first() -> None:
        if len(log.appends) > 1:
            await asyncio.Event().wait()

    monkeypatch.setattr(log.gate, "wait", block_after_the_first)
    with pytest.raises(BatchIncomplete) as caught:
        await client.send_many([NewJob("x") for _ in range(1_200)], timeout=0.1)
    assert [type(result) for result in caught.value.results] == (
        [str] * 500 + [SendUnconfirmed] * 500 + [NotSent] * 200
    )


async def test_errors_of_the_log_reach_the_caller(client: Client, log: ProbedLog, engine: CoreEngine) -> None:
    log.failures = [(UnknownTopic("The log has no topic"), False)]
    with pytest.raises(UnknownTopic):
        await client.enqueue("x")
    assert client.pending == 0
    job_id = await client.enqueue("x")
    assert list(engine.jobs) == [job_id]


async def test_calls_share_the_next_append(client: Client, engine: CoreEngine, log: ProbedLog) -> None:
    log.gate.clear()
    first = asyncio.create_task(client.enqueue("x", key="first"))
    await until(lambda: log.appends == [1])
    others = [asyncio.create_task(client.enqueue("x", key=str(n))) for n in range(20)]
    await until(lambda: client.pending == 21)
    others.pop().cancel()  # it is not sent
    log.gate.set()

    ids = await asyncio.gather(first, *others)
    assert log.appends == [1, 19]
    assert list(engine.jobs) == ids  # in the order of the calls


async def test_late_reply_of_a_cancelled_call_is_ignored(client: Client, log: ProbedLog) -> None:
    waiting = asyncio.create_task(client.enqueue("x"))
    await until(lambda: client.pending == 1 and log.appends == [1])
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert client.pending == 0
    async with running_engine(log.store) as engine:
        await client.enqueue("x")
        assert len(engine.jobs) == 2


async def test_two_calls_cannot_share_a_command_id(client: Client) -> None:
    waiting = asyncio.create_task(client.enqueue("x", command_id="c"))
    await until(lambda: client.pending == 1)
    with pytest.raises(ValueError, match="command_id 'c' is in use"):
        await client.enqueue("y", command_id="c")
    assert client.pending == 1
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_close_fails_waiting_calls(log: ProbedLog) -> None:
    async with Client.open(log, TOPICS) as client:
        sent = asyncio.create_task(client.enqueue("x", key="sent"))
        await until(lambda: log.appends == [1])
        log.gate.clear()
        in_flight = asyncio.create_task(client.enqueue("x", key="in-flight"))
        await until(lambda: log.appends == [1, 1])
        queued = asyncio.create_task(client.send("x", key="queued"))
        await asyncio.wait([queued], timeout=0.01)

    with pytest.raises(ClientClosed, match="closed while enqueue of default/sent waited for its reply"):
        await sent
    with pytest.raises(ClientClosed, match="closed while sending enqueue of default/in-flight"):
        await in_flight
    with pytest.raises(ClientClosed, match="enqueue of default/queued was not sent"):
        await queued
    with pytest.raises(ClientClosed, match="enqueue of default/late was not sent"):
        await client.enqueue("x", key="late")
    assert client.pending == 0


async def test_close_says_if_the_log_may_have_a_command(log: ProbedLog) -> None:
    log.failures.append((OutcomeUnknown("the connection was lost"), True))
    async with Client.open(log, TOPICS) as client:
        repeated = asyncio.create_task(client.enqueue("x"))
        await until(lambda: not log.failures)
        log.gate.clear()
    with pytest.raises(ClientClosed, match="The log may have it"):
        await repeated


async def test_calls_fail_at_once_if_replies_cannot_be_read(
    log: ProbedLog, caplog: pytest.LogCaptureFixture
) -> None:
    log.read_failures.append(LogError("the disk is gone"))
    with caplog.at_level(logging.ERROR, logger="tidelog"):
        async with Client.open(log, TOPICS) as client:
            with pytest.raises(ClientClosed, match="the disk is gone"):
                await client.enqueue("x", timeout=60)
            assert client.is_closed
    assert "can no longer read replies" in caplog.text


async def test_slow_log_limits_waiting_calls(log: ProbedLog) -> None:
    sender = Sender(await log.producer(), max_waiting=20)
    log.gate.clear()
    first = asyncio.create_task(sender.send("first", [RECORD], timeout=0.1))
    await until(lambda: log.appends == [1])
    calls = [asyncio.create_task(sender.send(f"call {n}", [RECORD], timeout=0.1)) for n in range(50)]
    results = await asyncio.gather(first, *calls, return_exceptions=True)

    # The first one was in flight. The others waited in the queue, or for a place in it, and were not sent.
    assert Counter(map(type, results)) == {OutcomeUnknown: 1, LogUnavailable: 50}
    log.gate.set()
    await sender.send("after", [RECORD], timeout=5)
    assert log.appends == [1, 1]
    await sender.close()


async def test_append_size_is_limited(log: ProbedLog) -> None:
    sender = Sender(await log.producer())
    half = [RECORD] * (MAX_APPEND_RECORDS // 2)
    await asyncio.gather(*(sender.send(f"call {n}", half, timeout=5) for n in range(5)))
    assert log.appends == [MAX_APPEND_RECORDS, MAX_APPEND_RECORDS, MAX_APPEND_RECORDS // 2]
    await sender.close()


async def test_the_commands_of_one_call_stay_in_one_record_beside_large_ones(log: ProbedLog) -> None:
    """An append may fail in part, and the later records of a strict job must not arrive without the first."""
    sizes = []

    async def count(records):
        sizes.extend(len(values_in(record.value)) for record in records)

    log.before_append, sender = count, Sender(await log.producer())
    large = RECORD._replace(value=b'"%b"' % (b"x" * 100_000))
    await asyncio.gather(*(sender.send("call", [large] * n, timeout=5) for n in (4, 3, 1)))
    assert sizes == [4, 4]
    await sender.close()
