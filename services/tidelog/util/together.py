"""Runs unlike coroutines at the same time, so that their round trips overlap."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from tidelog.util.clock import gather

A = TypeVar("A")
B = TypeVar("B")


@asynccontextmanager
async def meanwhile(work: Coroutine[Any, Any, A]) -> AsyncIterator[asyncio.Task[A]]:
    """Start work that the block may await. Otherwise the work is cancelled, and its error is ignored."""
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def both(first: Coroutine[Any, Any, A], second: Coroutine[Any, Any, B]) -> tuple[A, B]:
    """Like `gather`, for two results of different types."""
    results: list[Any] = await gather([first, second])
    return results[0], results[1]
