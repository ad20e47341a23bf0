"""OpenTelemetry spans of enqueues, if the application has set up an SDK.

A job has the context of the span that enqueued it, and its attempts are children of that span. So a trace
shows a request, the jobs that it has enqueued, and the jobs that these have started.
"""

import sys
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from importlib.metadata import version
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from opentelemetry.trace import Tracer, TracerProvider

    from tidelog.client.building.newjob import NewJob

_SCHEMA: Final = "https://opentelemetry.io/schemas/1.44.0"


def current_tracer() -> Tracer | None:
    """The tracer of this process. None if nothing would record its spans."""
    if "opentelemetry.trace" not in sys.modules:  # so nobody has set up an SDK
        return None
    from opentelemetry import trace

    provider = trace.get_tracer_provider()
    is_set_up = not isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider)
    return _tracer_of(provider) if is_set_up else None


@lru_cache(maxsize=1)
def _tracer_of(provider: TracerProvider) -> Tracer:
    return provider.get_tracer("tidelog", version("tidelog"), _SCHEMA)


def send_span(jobs: Sequence[NewJob]) -> AbstractContextManager[object]:
    """The span in which jobs are enqueued. They get its context."""
    tracer = current_tracer()
    if tracer is None or not jobs:
        return nullcontext()
    name, attributes = describe_span("send", {job.queue for job in jobs})
    if len(jobs) > 1:
        attributes["messaging.batch.message_count"] = len(jobs)
    else:
        attributes["messaging.message.id"] = jobs[0].job_id
    return _producer_span(tracer, name, attributes)


@contextmanager
def _producer_span(tracer: Tracer, name: str, attributes: dict[str, str | int]) -> Iterator[None]:
    from opentelemetry.trace import SpanKind

    with tracer.start_as_current_span(name, kind=SpanKind.PRODUCER, attributes=attributes) as span:
        try:
            yield
        except Exception as error:
            span.set_attribute("error.type", type(error).__qualname__)
            raise


def describe_span(operation: str, queues: Collection[str]) -> tuple[str, dict[str, str | int]]:
    """The name and attributes of a span, by OpenTelemetry's conventions for messaging."""
    attributes: dict[str, str | int] = {
        "messaging.system": "tidelog",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    if len(queues) > 1:
        return operation, attributes
    [queue] = queues
    return f"{operation} {queue}", {**attributes, "messaging.destination.name": queue}
