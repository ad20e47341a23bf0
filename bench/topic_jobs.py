"""The jobs of `bench.topics`, each with its own source."""

import asyncio
import os

from bench.jobs import QUEUE, app
from tidelog import Source

SLOW_SECONDS = 0.05
_PREFIX = os.environ.get("TIDELOG_PREFIX", "bench")

__all__ = ["app"]


@app.job("bench-slow", queue=QUEUE, source=Source(f"{_PREFIX}.slow", start="beginning"))
async def slow(order: dict[str, int]) -> None:  # noqa: ARG001
    """Wait, as for a request to another service."""
    await asyncio.sleep(SLOW_SECONDS)


@app.job("bench-empty", queue=QUEUE, source=Source(f"{_PREFIX}.empty", start="beginning"))
async def empty(order: dict[str, int]) -> None:
    """Do nothing."""


@app.job(
    "bench-echo", queue=QUEUE, source=Source(f"{_PREFIX}.echo", start="beginning"), sink=f"{_PREFIX}.out"
)
async def echo(order: dict[str, int]) -> dict[str, int]:
    """Return the value."""
    return order
