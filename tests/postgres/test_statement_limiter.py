"""The limiter of a small pool takes back the permits of slow statements, and costs the others no timer."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import patch

from tests.at_work import BOUND

from tidelog_postgres import small_pools
from tidelog_postgres.small_pools import StatementLimiter

HOUR = 3_600


async def run_statement(limiter):
    async with limiter.permit():
        pass


async def test_statements_that_need_not_wait_share_one_timer(monkeypatch):
    monkeypatch.setattr(small_pools, "_PATIENCE_SECONDS", HOUR)
    limiter, loop = StatementLimiter(permits=1), asyncio.get_running_loop()
    with patch.object(loop, "call_at", wraps=loop.call_at) as set_timer:
        for _ in range(20):
            await run_statement(limiter)
    assert set_timer.call_count == 1


async def test_a_slow_statement_loses_its_permit_and_does_not_release_that_of_the_next(monkeypatch):
    limiter = StatementLimiter(permits=1)
    monkeypatch.setattr(small_pools, "_PATIENCE_SECONDS", 0.01)
    await run_statement(limiter)  # it has set the timer, which fires too early for the slow one
    async with asyncio.timeout(BOUND), AsyncExitStack() as slow:
        monkeypatch.setattr(small_pools, "_PATIENCE_SECONDS", 0.05)
        await slow.enter_async_context(limiter.permit())
        monkeypatch.setattr(small_pools, "_PATIENCE_SECONDS", HOUR)
        async with limiter.permit():
            await slow.aclose()
            third = asyncio.create_task(run_statement(limiter))
            await asyncio.sleep(0)
            assert not third.done()
        await third
