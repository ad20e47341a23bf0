"""Enqueueing many jobs, in chunks or in one transaction."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest
from tests.client.core_engine import OUTAGE, PARTITIONS, TOPICS, CoreEngine, ProbedLog, running_engine, until
from tests.log.conformance.cluster import read_to_end
from tests.log.memory import MemoryLog

from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import (
    MAX_ATOMIC_JOBS,
    BatchIncomplete,
    BatchTooLarge,
    BatchUnconfirmed,
    ClientClosed,
    Duplicate,
    NotSent,
    PayloadTooLarge,
    ReplyTimeout,
    UnknownParent,
)
from tidelog.client.sending.many import generations
from tidelog.handler.definitions import JobRequest
from tidelog.log.port import Fenced, LogError, LogUnavailable, NewRecord, OutcomeUnknown
from tidelog.util.clock import wall_clock
from tidelog_events.codec import encode_command, values_in
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND
from tidelog_events.replies import EnqueueReply
from tidelog_events.retry import DEFAULT_RETRY
from tidelog_events.states import JobState

REQUEST = JobRequest("send", b"null", QueueName("billing"), DEFAULT_RETRY)
NO_ANSWER = OutcomeUnknown("no answer from the log")

both = pytest.mark.parametrize("atomic", [False, True])


def keyed(*keys: str) -> list[NewJob]:
    return [NewJob("x", key=key) for key in keys]


def spread(count: int = 10) -> list[NewJob]:
    """Jobs on several queues, which are in several partitions."""
    return [NewJob("x", n, queue="abcde"[n % 5], key=str(n)) for n in range(count)]


@both
async def test_ids_are_in_input_order(
    client: Client, engine: CoreEngine, log: ProbedLog, atomic: bool
) -> None:
    assert await client.enqueue_many([], atomic=atomic) == []
    jobs = spread(200)
    expected = [job.job_id for job in jobs]
    ids: list[str] = expected  # mypy checks that ids can be passed to a handler's `list[str]`
    ids = await client.enqueue_many(jobs, atomic=atomic)
    assert ids == expected
    assert (log.appends, log.transactions) == (([], [200]) if atomic else ([200], []))
    assert sorted(engine.jobs) == sorted(expected)
    assert client.pending == 0


@both
async def test_parents_are_sent_before_their_children(
    client: Client, engine: CoreEngine, log: ProbedLog, atomic: bool
) -> None:
    grandparent = NewJob("x", key="grandparent", queue="c")
    parent = NewJob("x", key="parent", queue="c", parents=[grandparent.job_id])
    child = NewJob("x", key="child", queue="c", parents=[parent.job_id, grandparent.job_id])

    ids = await client.enqueue_many([child, REQUEST, parent, child, grandparent], atomic=atomic)

    assert ids == [child.job_id, ids[1], parent.job_id, child.job_id, grandparent.job_id]
    assert (log.appends, log.transactions) == (([], [4]) if atomic else ([2, 1, 1], []))
    job = engine.jobs[child.job_id]
    assert (job.state, job.parents_remaining) == (JobState.AWAITING_PARENT, 2)


def test_a_long_chain_is_ordered_without_recursion() -> None:
    chain: dict[str, NewJob] = {}
    parents: list[str] = []
    for n in range(5_000):
        job = NewJob("x", key=f"{n}", parents=parents)
        parents = [job.job_id]
        chain[job.job_id] = job

    ordered = generations(dict(reversed(chain.items())))
    assert [[job.job_id for job in generation] for generation in ordered] == [[job_id] for job_id in chain]


@both
async def test_nothing_is_sent_if_a_job_is_malformed(client: Client, log: ProbedLog, atomic: bool) -> None:
    too_large = replace(REQUEST, payload=b'"%b"' % (b"p" * 65_536))
    with pytest.raises(PayloadTooLarge):
        await client.enqueue_many([*[REQUEST] * 1_000, too_large], atomic=atomic)
    with pytest.raises(ValueError, match="same command_id"):
        await client.enqueue_many([NewJob("x", command_id="c"), NewJob("y", command_id="c")], atomic=atomic)
    circle = [NewJob("x", key=key, parents=[f"default/{parent}"]) for key, parent in ("ca", "ab", "ba")]
    for jobs in (circle, [NewJob("x", key="self", parents=["default/self"])]):
        with pytest.raises(UnknownParent, match=r"circular dependency .* Nothing was sent"):
            await client.enqueue_many(jobs, atomic=atomic)
    assert (log.appends, log.writers, client.pending) == ([], [], 0)


@both
async def test_rejected_job_does_not_affect_the_others(
    client: Client, engine: CoreEngine, atomic: bool
) -> None:
    good, bad = NewJob("x"), NewJob("x", parents=["default/nobody"])
    child = NewJob("x", parents=[bad.job_id])
    with pytest.raises(BatchIncomplete, match="2 of 3 jobs") as caught:
        await client.enqueue_many([bad, good, child], atomic=atomic)

    results = caught.value.results
    assert [type(result) for result in results] == [UnknownParent, str, UnknownParent]
    assert list(engine.jobs) == [results[1]] == [good.job_id]


@both
async def test_duplicates(client: Client, engine: CoreEngine, atomic: bool) -> None:
    assert await client.enqueue_many(keyed("b", "b"), atomic=atomic) == ["default/b", "default/b"]
    with pytest.raises(BatchIncomplete) as caught:
        await client.enqueue_many(keyed("a", "b", "c"), atomic=atomic, on_duplicate="raise")
    first, second, third = caught.value.results
    assert (first, third) == ("default/a", "default/c")
    assert isinstance(second, Duplicate)
    assert second.job_id == "default/b"
    assert await client.enqueue_many(keyed("b", "d"), atomic=atomic) == ["default/b", "default/d"]
    assert sorted(engine.jobs) == [f"default/{key}" for key in "abcd"]


@both
async def test_without_a_log_nothing_was_sent(client: Client, log: ProbedLog, atomic: bool) -> None:
    log.failures = [*OUTAGE]
    with pytest.raises(LogUnavailable, match="away"):
        await client.enqueue_many(spread(), atomic=atomic, timeout=0.1)
    assert client.pending == 0


# In chunks


async def test_children_of_an_unconfirmed_parent_are_not_sent(
    client: Client, engine: CoreEngine, log: ProbedLog
) -> None:
    engine.loses = lambda answer: isinstance(answer, EnqueueReply) and answer.job_id == "default/a"
    a, b = keyed("a", "b")
    child = NewJob("x", key="child", parents=[b.job_id])
    with pytest.raises(BatchIncomplete) as caught:
        await client.enqueue_many([child, a, b], timeout=0.2)

    results = caught.value.results
    assert [type(result) for result in results] == [NotSent, ReplyTimeout, str]
    assert log.appends == [2, 1]  # only the command without a reply was sent again

    engine.loses = lambda _: False
    assert await client.enqueue_many([child, a, b]) == [child.job_id, a.job_id, b.job_id]


async def test_first_chunk_is_sent_before_the_rest_is_encoded(
    client: Client, engine: CoreEngine, log: ProbedLog
) -> None:
    log.gate.clear()
    enqueueing = asyncio.create_task(client.enqueue_many([REQUEST] * 2_500))
    await until(lambda: log.appends == [500])
    log.gate.set()

    ids = await enqueueing
    assert log.appends == [500] * 5
    assert list(engine.jobs) == ids
    assert len(set(ids)) == len(engine.commands) == 2_500


async def test_chunks_are_limited_in_bytes(client: Client, engine: CoreEngine, log: ProbedLog) -> None:
    await client.enqueue_many([NewJob("x", "p" * 60_000) for _ in range(100)])
    assert (len(log.appends), len(engine.jobs)) == (2, 100)


async def test_outage_during_a_batch_loses_no_job(client: Client, engine: CoreEngine, log: ProbedLog) -> None:
    log.failures = [(NO_ANSWER, True), *OUTAGE[:3]]
    ids = await client.enqueue_many([REQUEST] * 2_000, timeout=5)
    assert sorted(engine.jobs) == sorted(ids)


async def test_nothing_overtakes_a_chunk_with_order_keys_that_the_log_may_lack(
    client: Client, engine: CoreEngine, log: ProbedLog
) -> None:
    """Only one partition gets its part of the first chunk. That has a reply, so the chunk is not repeated."""
    jobs = [NewJob("x", key=str(number), order_key="account") for number in range(1_000)]

    async def write_a_part(records: Sequence[NewRecord]) -> None:
        log.before_append = None
        async with MemoryLog(log.store) as other:
            part = [record for record in records if record.key == b"billing"]
            await (await other.producer()).append(part, timeout=5)
        await until(lambda: client.pending == len(jobs))
        raise NO_ANSWER

    log.before_append = write_a_part
    await client.enqueue_many([REQUEST, *jobs], timeout=2)
    assert [job.job_id for job in engine.jobs.values() if job.order_key] == [job.job_id for job in jobs]


async def test_expires_in_counts_from_the_sending(client: Client, log: ProbedLog) -> None:
    job = NewJob("x", expires_in=60)
    before = wall_clock()
    await client.send(job)
    after = wall_clock()
    async with running_engine(log.store) as engine:
        await until(lambda: job.job_id in engine.jobs)
    assert before <= engine.jobs[job.job_id].deadline - 60 * SECOND <= after


# In one transaction


async def test_batch_limits(client: Client, log: ProbedLog) -> None:
    with pytest.raises(BatchTooLarge, match=r"has 10001 jobs; the limits .* are 10000 jobs") as many:
        await client.enqueue_many([REQUEST] * (MAX_ATOMIC_JOBS + 1), atomic=True)
    assert (many.value.jobs, many.value.size) == (10_001, None)
    with pytest.raises(BatchTooLarge, match=r"has 260 jobs of \d+ bytes"):
        await client.enqueue_many([replace(REQUEST, payload=b'"%b"' % (b"p" * 65_000))] * 260, atomic=True)
    assert (log.writers, client.pending) == ([], 0)


@pytest.mark.parametrize(
    ("failure", "is_appended"),
    [
        (NO_ANSWER, True),
        (NO_ANSWER, False),
        (LogUnavailable("away"), False),
        (Fenced("its transaction took too long"), False),
    ],
)
async def test_failed_transaction_is_repeated(
    client: Client, engine: CoreEngine, log: ProbedLog, failure: LogError, is_appended: bool
) -> None:
    log.failures = [(failure, is_appended)]
    jobs = spread()
    assert await client.enqueue_many(jobs, atomic=True) == [job.job_id for job in jobs]
    assert sorted(engine.jobs) == sorted(job.job_id for job in jobs)
    await client.enqueue_many([NewJob("x")], atomic=True)
    # After a failure that leaves the writer in doubt, a new one is opened. Its timeout is short.
    assert log.writers == [5.0] * (1 if isinstance(failure, LogUnavailable) else 2)
    assert log.closed_writers == len(log.writers) - 1


async def test_replies_confirm_a_transaction(client: Client, engine: CoreEngine, log: ProbedLog) -> None:
    log.failures = [(NO_ANSWER, True), *OUTAGE]
    jobs = spread()
    assert await client.enqueue_many(jobs, atomic=True) == [job.job_id for job in jobs]
    assert len(engine.commands) == 10


async def test_unconfirmed_jobs_keep_their_ids(client: Client, log: ProbedLog) -> None:
    """Repeating the call must not create other jobs. There is no engine here."""
    log.failures = [(NO_ANSWER, True), *OUTAGE]
    with pytest.raises(BatchUnconfirmed, match=r"a batch of 3 jobs .* all of them or none") as caught:
        await client.enqueue_many(
            [REQUEST, NewJob("x", parents=["default/p"]), REQUEST], atomic=True, timeout=0.1
        )
    assert client.pending == 0
    commands = [await read_to_end(log, TOPICS.commands, number) for number in range(PARTITIONS)]
    sent = {value for records in commands for record in records for value in values_in(record.value)}
    assert len(sent) == 3
    assert {encode_command(job.command(client.client_id)) for job in caught.value.jobs} == sent

    log.failures = []
    with pytest.raises(BatchIncomplete) as incomplete:
        await client.enqueue_many(caught.value.jobs, atomic=True, timeout=0.3)
    assert [type(result) for result in incomplete.value.results] == [ReplyTimeout] * 3


async def test_lost_reply_is_requested_again_without_a_transaction(
    client: Client, engine: CoreEngine, log: ProbedLog
) -> None:
    engine.lose(1)
    assert len(await client.enqueue_many(spread(), atomic=True, timeout=0.5)) == 10
    assert (log.transactions, log.appends) == ([10], [1])


async def test_cancelled_call_leaves_no_open_transaction(
    client: Client, engine: CoreEngine, log: ProbedLog
) -> None:
    log.gate.clear()
    enqueueing = asyncio.create_task(client.enqueue_many(spread(), atomic=True))
    await until(lambda: log.transactions == [10])
    waiting = asyncio.create_task(client.enqueue_many(keyed("second"), atomic=True))
    await until(lambda: client.pending == 11)
    for task in (enqueueing, waiting):
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert client.pending == 0
    log.gate.set()

    await client.enqueue_many(keyed("third"), atomic=True)
    assert log.transactions == [10, 1]
    assert len(engine.jobs) == 11
    assert "default/second" not in engine.jobs


async def test_close_waits_for_the_transaction(log: ProbedLog, engine: CoreEngine) -> None:
    async with Client.open(log, TOPICS) as client:
        log.gate.clear()
        enqueueing = asyncio.create_task(client.enqueue_many(spread(), atomic=True))
        await until(lambda: log.transactions == [10])
        log.gate.set()
    with pytest.raises(ClientClosed, match="waited for its reply"):
        await enqueueing
    with pytest.raises(ClientClosed, match="was not sent"):
        await client.enqueue_many(spread(1), atomic=True)
    await until(lambda: len(engine.jobs) == 10)
    assert log.closed_writers == 1
