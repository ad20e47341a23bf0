"""An enqueue with derived keys beside one without: `python -m bench.declarations`.

One client awaits each enqueue in turn. No worker runs, so the figures are those of the client and the log.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median
from typing import Annotated

import typer

from bench.installation import EMBEDDED, addresses, installed
from tidelog import App, Client, Debounce, JobContext
from tidelog.client.methods.base import use_catalog

app = App()
_SIZES = {"100 B": "x" * 50, "30 KB": "x" * 30_000}


def _send(_ctx: JobContext, tenant: str, endpoint: int, body: str) -> None:
    """No worker calls it."""


_plain = app.job("plain")(_send)
_keyed = app.job("keyed", concurrency_key="{tenant}", order_key="e{endpoint}", tags=[{"tenant": "{tenant}"}])(
    _send
)
_debounced = app.job("debounced", debounce=Debounce("{endpoint}", quiet=15, at_most=900))(_send)


def _ways(client: Client, body: str) -> dict[str, Callable[[int], Awaitable[str]]]:
    return {
        "no keys": lambda number: client.enqueue(_plain.job("acme", number, body)),
        "two keys and a tag, passed by hand": lambda number: client.enqueue(
            _plain.job("acme", number, body),
            concurrency_key="acme",
            order_key=f"e{number}",
            tags=[{"tenant": "acme"}],
        ),
        "the same, derived": lambda number: client.enqueue(_keyed.job("acme", number, body)),
        "the same, derived from a payload by name": lambda number: client.enqueue(
            "keyed", {"tenant": "acme", "endpoint": number, "body": body}
        ),
        "a debounce": lambda number: client.enqueue(_debounced.job("acme", number % 100, body)),
    }


async def _time(enqueue: Callable[[int], Awaitable[str]], jobs: int) -> tuple[float, float]:
    """The microseconds of an enqueue, and those of the client's CPU."""
    began, used = time.perf_counter(), time.process_time()
    for number in range(jobs):
        await enqueue(number)
    return (time.perf_counter() - began) / jobs * 1e6, (time.process_time() - used) / jobs * 1e6


async def _measure(address: str, jobs: int, rounds: int) -> None:
    async with installed(address) as installation:
        use_catalog(installation.client, app.registry.catalog)
        for size, body in _SIZES.items():
            ways = {name: partial(_time, way, jobs) for name, way in _ways(installation.client, body).items()}
            results = [{name: await way() for name, way in ways.items()} for _ in range(rounds)]
            for name in ways:
                wall, cpu = (median(column) for column in zip(*(each[name] for each in results), strict=True))
                typer.echo(f"{size}, {name}: {wall:,.0f} µs, of which the client's CPU {cpu:,.0f} µs")


def main(
    log: Annotated[str, typer.Option(help="`embedded`, `kafka`, or the address of a log.")] = EMBEDDED,
    jobs: Annotated[int, typer.Option(min=100, help="How many jobs each way enqueues in a round.")] = 500,
    rounds: Annotated[int, typer.Option(min=1, help="How often the ways take turns. The median counts.")] = 7,
) -> None:
    """Measure what keys cost an awaited enqueue, with a small and a large payload."""
    with addresses([log]) as [address]:
        asyncio.run(_measure(address, jobs, rounds))


if __name__ == "__main__":
    typer.run(main)
