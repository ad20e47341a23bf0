"""Jobs that are enqueued in another database than the log."""

import asyncio
import signal
import socket
import sys

import asyncpg
import pytest
from tests.at_work import at_work
from tests.log.conformance.cluster import SECONDS, append, read_to_end, record, values

from tidelog.log.port import Log, LogUnavailable, TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.roles.projector.relay import Relay
from tidelog_events.codec import decode_transition
from tidelog_events.transitions import Enqueued

QUEUES = ("billing", "mail", "images")


async def test_a_killed_relay_loses_and_doubles_nothing(
    log: Log, log_address: str, topics: Topics, outbox_dsn: str
) -> None:
    """Jobs exist once, and those of a queue keep the order in which they were enqueued."""
    application = await asyncpg.connect(outbox_dsn)
    sent: dict[str, list[str]] = {queue: [] for queue in QUEUES}

    async def enqueue_some() -> None:
        for _ in range(3):
            async with application.transaction():
                for queue in QUEUES:
                    sent[queue].append(
                        await application.fetchval("SELECT tidelog.enqueue('x', queue => $1)", queue)
                    )

    for when in ("before", "after", "after"):
        await enqueue_some()
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.outbox.dying_relay", log_address, outbox_dsn, topics.prefix, when
        )
        async with asyncio.timeout(3 * SECONDS):  # it starts slowly on a busy machine
            assert await process.wait() == -signal.SIGKILL
    async with (
        at_work(Engine(log, topics)),
        at_work(Relay(log, topics, outbox_dsn)),
        at_work(Relay(log, topics, outbox_dsn)),
    ):
        await enqueue_some()
        expected = sum(map(len, sent.values()))
        created: dict[str, list[str]] = {queue: [] for queue in QUEUES}
        reader = await log.reader({TopicPartition(topics.transitions, partition): 0 for partition in (0, 1)})
        async with asyncio.timeout(SECONDS), await Outbox.open(outbox_dsn, topics.commands) as outbox:
            while (await outbox.status()).jobs or sum(map(len, created.values())) < expected:
                for found in await reader.read(max_records=1_000, timeout=0.1):
                    event = decode_transition(found.value)
                    assert isinstance(event, Enqueued)
                    created[event.queue].append(event.job_id)
    assert created == sent
    await application.close()


async def test_a_backlog_is_forwarded_in_batches(topics: Topics, outbox_dsn: str) -> None:
    """What was forwarded is deleted, and what a long transaction commits later is not lost."""
    application, slow = await asyncpg.connect(outbox_dsn), await asyncpg.connect(outbox_dsn)
    transaction = slow.transaction()
    await transaction.start()
    await slow.execute("SELECT tidelog.enqueue('slow')")
    await application.execute("SELECT tidelog.enqueue('x', to_json(n)) FROM generate_series(1, 3500) n")
    count = 0

    async def send(commands: object) -> None:
        nonlocal count
        assert isinstance(commands, list)
        count += len(commands)

    async with await Outbox.open(outbox_dsn, topics.commands) as outbox:
        while await outbox.forward(send):
            pass
        assert count == 3_500
        await transaction.commit()
        assert await outbox.forward(send) == 1
        assert await outbox.forward(send) == 0
        assert (await outbox.status()).jobs == 0
    await application.close()
    await slow.close()


async def test_an_outbox_that_is_down_is_not_called_the_log(topics: Topics) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(LogUnavailable, match=r"The outbox in Postgres .* TIDELOG_OUTBOX") as error:
            await Outbox.open(f"postgresql://127.0.0.1:{closed.getsockname()[1]}/shop", topics.commands)
    assert "TIDELOG_LOG" not in str(error.value)


async def test_forwarding_deletes_only_the_jobs_that_it_has_sent(outbox_dsn: str, topics: Topics) -> None:
    """The jobs beyond a batch stay, and so do the records of another topic with the same offsets."""
    sent = []

    async def send(records) -> None:
        sent.extend(records)

    async with (
        await PostgresLog.open(outbox_dsn) as log,
        await Outbox.open(outbox_dsn, topics.commands) as outbox,
    ):
        await log.create_topics([TopicSpec("other", 1)])
        for count in (1, 1_001):  # two spans, of which only the first ends among the forwarded offsets
            await append(log, *[record("other", "kept")] * count)
            await read_to_end(log, "other")
        await log.session.fetch("SELECT tidelog.enqueue('x') FROM generate_series(1, 1001)")
        while await outbox.forward(send):
            pass
        assert len(set(sent)) == len(sent) == 1_001
        assert values(await read_to_end(log, "other")) == ["kept"] * 1_002
