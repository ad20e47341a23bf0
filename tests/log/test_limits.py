"""A log whose transfers are near their timeout, or whose role may open no further connection."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import asyncpg
import pytest

from tidelog.log import traffic
from tidelog.log.port import LogUnavailable
from tidelog.log.postgres.log import PostgresLog


async def test_a_batch_does_not_grow_back_into_its_timeout(monkeypatch):
    durations, limit = [], traffic.BatchLimit(4_000_000)
    monkeypatch.setattr(traffic, "time", SimpleNamespace(monotonic=lambda: sum(durations)))

    async def transfer(size):
        durations.append(min(size / 250_000, 10))
        if durations[-1] == 10:
            raise TimeoutError

    for _ in range(20):
        with suppress(TimeoutError):
            await limit.measure(transfer(limit.size), limit.size)
    assert durations.count(10) == 1
    assert durations[-1] > 1


async def test_a_statement_that_only_waited_for_a_lost_connection_is_known_to_be_unsent(
    postgres_dsn, monkeypatch
):
    has_begun = asyncio.Event()

    async def hang(connection):
        has_begun.set()
        await connection.execute("SELECT pg_sleep(60)")

    async def refuse():
        raise asyncpg.TooManyConnectionsError("too many connections")

    async with await PostgresLog.open(postgres_dsn) as log:
        session = log._session  # noqa: SLF001
        monkeypatch.setattr(session, "_take_connection", refuse)
        first = asyncio.create_task(session.run_once(hang, timeout=60, is_short=True))
        await has_begun.wait()
        second = asyncio.create_task(session.run_once(hang, timeout=60))
        await asyncio.sleep(0)
        first.cancel()
        with pytest.raises(LogUnavailable):
            await second
