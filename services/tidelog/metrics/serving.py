"""Serves the metrics of this process to Prometheus.

Metrics of the application, in the default registry of `prometheus_client`, are served too.
"""

import asyncio
import os
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cache
from importlib.metadata import version
from math import inf
from pathlib import Path
from typing import Any, Final, Generic, TypeAlias, TypeVar
from wsgiref.types import StartResponse, WSGIEnvironment

from prometheus_client import (
    CONTENT_TYPE_PLAIN_0_0_4,
    REGISTRY,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    disable_created_metrics,
    generate_latest,
    make_wsgi_app,
    values,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.multiprocess import MultiProcessCollector, mark_process_dead
from prometheus_client.registry import Collector

from tidelog.log.port import Isolation, Log, LogError, TopicPartition
from tidelog.log.topics import Topics
from tidelog.metrics.definitions import BUILD_INFO, Definition, Durations
from tidelog.metrics.http_server import start_server
from tidelog.metrics.probes import forget_report, hanging, log_responds, report_to_parent, unready
from tidelog.util.clock import gather
from tidelog.util.together import meanwhile
from tidelog_events.instants import SECOND
from tidelog_projections.tables.statistics import BUCKET_SECONDS, OTHER

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
"""The content type of what `latest` returns."""

Reading: TypeAlias = tuple[Definition, tuple[str, ...], float | Durations]
"""A metric, the values of its labels, and its value now."""
ReadMetrics: TypeAlias = Callable[[], Iterable[Reading]]
"""Reads the metrics of a role. Called for each request, on any thread, so it must not wait."""
_COUNT_SECONDS: Final = 2.0
_STALE_SECONDS: Final = 6.0
_PROBE_PATHS: Final = {"/healthz": hanging, "/readyz": unready}


class _Roles(Collector):
    """The metrics of the roles that run in this process."""

    def __init__(self) -> None:
        self.sources: list[ReadMetrics] = []
        self.role: str | None = None

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterable[Metric]:
        families: dict[str, Metric] = {}
        for read in (self._read_build, *self.sources):
            for definition, labels, value in read():
                family = families.get(definition.name)
                if family is None:
                    family = families[definition.name] = _FAMILIES[definition.kind](
                        definition.name, definition.meaning, labels=definition.labels
                    )
                if isinstance(family, HistogramMetricFamily) and isinstance(value, Durations):
                    family.add_metric(labels, value.buckets, value.total / SECOND)
                elif isinstance(family, CounterMetricFamily | GaugeMetricFamily) and not isinstance(
                    value, Durations
                ):
                    family.add_metric(labels, value)
        return families.values()

    def _read_build(self) -> Iterator[Reading]:
        if self.role is not None:
            yield BUILD_INFO, (version("tidelog"), self.role), 1.0


_FAMILIES: Final = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}
_ROLES: Final = _Roles()
REGISTRY.register(_ROLES)


M = TypeVar("M", bound=MetricWrapperBase)


def _create(kind: type[M], definition: Definition, **options: Any) -> M:
    arguments = definition.name, definition.meaning, definition.labels
    try:
        return kind(*arguments, **options)
    except ValueError:  # the application has a metric with this name, which is served instead
        return kind(*arguments, registry=None, **options)


@cache
def counter(definition: Definition) -> Counter:
    """The counter of this process. Unlike a `Reading`, it also works after `count_for_parent`."""
    return _create(Counter, definition)


@cache
def gauge(definition: Definition) -> Gauge:
    """The gauge of this process. The gauges of all child processes are added up."""
    return _create(Gauge, definition, multiprocess_mode="livesum")


@cache
def histogram(definition: Definition, buckets: tuple[float, ...] = BUCKET_SECONDS) -> Histogram:
    """The histogram of this process, by default in seconds."""
    return _create(Histogram, definition, buckets=buckets)


class Limited(Generic[M]):
    """A metric with at most `limit` combinations of labels. It counts all others as `OTHER`."""

    def __init__(self, metric: M, limit: int) -> None:
        self._metric = metric
        self._limit = limit
        self._known: dict[tuple[str, ...], M] = {}

    def labels(self, *labels: str) -> M:
        """The metric with these values of its labels."""
        known = self._known.get(labels)
        if known is None:
            if len(self._known) >= self._limit:
                return self._metric.labels(*(OTHER for _ in labels))
            known = self._known[labels] = self._metric.labels(*labels)
        return known


class _UnreadEnds:
    """When each end of a partition that a role has not reached was first seen.

    The times of the records would not do, since they come from the clocks of their producers.
    """

    def __init__(self) -> None:
        self._seen: dict[TopicPartition, deque[tuple[int, float]]] = {}

    def update(
        self, ends: Mapping[TopicPartition, int], offsets: Mapping[TopicPartition, int], now: float
    ) -> None:
        self._seen = {tp: self._seen.get(tp, deque()) for tp in offsets}
        for tp, seen in self._seen.items():
            seen.append((ends.get(tp, 0), now))
            while seen and seen[0][0] <= offsets[tp]:
                seen.popleft()

    def longest_wait(self, now: float) -> float:
        return max((now - seen[0][1] for seen in self._seen.values() if seen), default=0.0)


@asynccontextmanager
async def counting_unread(
    definition: Definition,
    log: Log,
    topics: Topics,
    next_offsets: Callable[[], Mapping[TopicPartition, int]],
    age: Definition | None = None,
) -> AsyncIterator[None]:
    """Serve how many records of the log a role has not read yet, even behind an open transaction.

    They are counted in the background, because an application may collect on the event loop of its routes.
    While the log does not respond, there is no value. `age` gets the seconds that the oldest one has waited.
    """
    latest_count = 0, 0.0, -inf
    unread_ends = _UnreadEnds()

    async def keep_counting() -> None:
        nonlocal latest_count
        while True:
            began, sources = time.monotonic(), list(next_offsets())
            with suppress(LogError):
                if not sources:  # an outage may be why the role has no partition
                    await log_responds(log, topics)
                found = await gather(log.end_offset(source, Isolation.UNCOMMITTED) for source in sources)
                ends = dict(zip(sources, found, strict=True))
                offsets = next_offsets()
                now = time.monotonic()
                unread_ends.update(ends, offsets, now)
                count = sum(max(ends.get(tp, 0) - at, 0) for tp, at in offsets.items())
                latest_count = count, unread_ends.longest_wait(now), began
            await asyncio.sleep(_COUNT_SECONDS)

    def read() -> Iterator[Reading]:
        count, seconds, counted_at = latest_count
        if time.monotonic() - counted_at < _STALE_SECONDS:
            yield definition, (), count
            if age is not None:
                yield age, (), seconds

    with reading(read):
        async with meanwhile(keep_counting()):
            yield


@contextmanager
def reading(*sources: ReadMetrics) -> Iterator[None]:
    """Serve the metrics of a role while the block runs."""
    _ROLES.sources += sources
    try:
        yield
    finally:
        for read in sources:
            _ROLES.sources.remove(read)


def name_role(role: str) -> None:
    """Set the role in `tidelog_build_info`, unless it has one."""
    _ROLES.role = _ROLES.role or role


def serve(host: str, port: int, role: str, *, processes: Path | None = None) -> None:
    """Serve the probes, and the metrics at all other paths, until the process ends.

    Args:
        host, port: where to listen.
        role: for `tidelog_build_info`.
        processes: Prometheus's multiprocess directory. The metrics of the child processes are added up.

    Raises:
        OSError: the address cannot be used.
    """
    disable_created_metrics()  # they would add two time series to each histogram
    _ROLES.role = role  # the application may have imported the dashboard, which names a role too
    listen(host, port, processes)


def listen(host: str, port: int, processes: Path | None = None) -> Callable[[], None]:
    """As `serve`, but without changing the application's metrics. Returns a function that stops it."""
    registry = REGISTRY
    if processes is not None:
        registry = CollectorRegistry()
        registry.register(_ROLES)
        MultiProcessCollector(registry, str(processes))
    metrics = make_wsgi_app(registry)

    def respond(environ: WSGIEnvironment, start_response: StartResponse) -> Any:
        find_problems = _PROBE_PATHS.get(environ["PATH_INFO"].rstrip("/"))
        if find_problems is None:
            return metrics(environ, start_response)
        problems = find_problems(processes)
        start_response(
            "503 Service Unavailable" if problems else "200 OK",
            [("Content-Type", "text/plain; charset=utf-8")],
        )
        return ["".join(f"{line}\n" for line in problems or ["ok"]).encode()]

    return start_server(host, port, respond)


def count_for_parent(file: Path) -> None:
    """Write metrics to files that the parent process adds up. Call this before any metric is created.

    A process that replaces another one continues its files. So totals never fall, and restarts leave nothing
    behind.

    Args:
        file: a path in the parent's multiprocess directory. Processes that run at the same time need
            different names.
    """
    own = os.getpid()

    def name() -> str:
        pid = os.getpid()  # a handler may fork processes that count, too
        return file.name if pid == own else f"{file.name}-{pid}"

    os.environ["PROMETHEUS_MULTIPROC_DIR"] = str(file.parent)
    values.ValueClass = values.MultiProcessValue(name)
    report_to_parent(file)


def forget_process(file: Path) -> None:
    """Remove the gauges of a child process that has ended, such as its running jobs. Its totals stay."""
    forget_report(file)
    for name in (file.name, f"{file.name}-*"):
        mark_process_dead(name, str(file.parent))


def latest() -> bytes:
    """The metrics of this process in the text format of Prometheus."""
    return generate_latest(REGISTRY)
