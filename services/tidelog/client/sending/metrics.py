"""Counts enqueues, if the application uses `prometheus_client`. They appear among its own metrics."""

import sys
import time
from collections import Counter
from collections.abc import Awaitable, Collection, Mapping
from functools import cache
from typing import TYPE_CHECKING, Final, TypeVar

from tidelog.client.errors import Duplicate
from tidelog.metrics import definitions
from tidelog.metrics.definitions import MAX_HISTOGRAMS, MAX_QUEUES

if TYPE_CHECKING:
    import prometheus_client

    from tidelog.client.building.newjob import NewJob
    from tidelog.metrics.serving import Limited

    _Instruments = tuple[Limited[prometheus_client.Counter], Limited[prometheus_client.Histogram]]

_SEND: Final = ("tidelog", "send")

T = TypeVar("T", bound=Mapping[str, object] | None)


async def counted(jobs: Collection[NewJob], enqueue: Awaitable[T]) -> T:
    """Enqueue jobs and count them. `enqueue` may return the exceptions of single jobs, by their ids."""
    instruments = _instruments() if "prometheus_client" in sys.modules else None
    if instruments is None:
        return await enqueue
    began = time.monotonic()
    try:
        results = await enqueue
    except BaseException as error:
        _count(instruments, Counter((job.queue, _error_type(error)) for job in jobs), began)
        raise
    errors: Mapping[str, object] = results if isinstance(results, Mapping) else {}
    _count(instruments, Counter((job.queue, _error_type(errors.get(job.job_id))) for job in jobs), began)
    return results


def _count(instruments: _Instruments, numbers: Counter[tuple[str, str]], began: float) -> None:
    sent, durations = instruments
    for labels, number in numbers.items():
        sent.labels(*_SEND, *labels).inc(number)
    # One operation may send to several queues. Then its duration belongs to none of them.
    [labels] = numbers if len(numbers) == 1 else [("", "")]
    durations.labels(*_SEND, *labels).observe(time.monotonic() - began)


def _error_type(result: object) -> str:
    is_error = isinstance(result, BaseException) and not isinstance(result, Duplicate)
    return type(result).__name__ if is_error else ""


@cache
def _instruments() -> _Instruments | None:
    try:
        from tidelog.metrics.serving import Limited, counter, histogram
    except ImportError:  # the application has an old version, for its own purposes
        return None
    return (
        Limited(counter(definitions.SENT), MAX_QUEUES),
        Limited(histogram(definitions.OPERATIONS), MAX_HISTOGRAMS),
    )
