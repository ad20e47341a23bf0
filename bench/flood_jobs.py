"""The jobs of the measure `topic-flood`: those of a source with declared keys, and one of another queue."""

import os
import time

from pydantic import BaseModel

from bench.jobs import QUEUE
from tidelog import App, Source

_NEIGHBOUR = "calm-9"
"""It is in the partition of `QUEUE`, so the same engine decides both."""
_SOURCE = Source(f"{os.environ.get('TIDELOG_PREFIX', 'bench')}.flood", start="beginning")

app = App()


class Order(BaseModel):
    """The value of a record."""

    id: int
    tenant: str = "noisy"


@app.job(
    "bench-flood", queue=QUEUE, source=_SOURCE, concurrency_key="{order.tenant}", tags=["{order.tenant}"]
)
async def flood(order: Order) -> None:
    """Do nothing."""


@app.job("bench-calm", queue=_NEIGHBOUR)
async def calm() -> float:
    """Return the time, in seconds since 1970."""
    return time.time()
