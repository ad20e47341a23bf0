"""OpenTelemetry spans of enqueues and attempts, if the application has set up an SDK.

A job has the context of the span that enqueued it, and its attempts are children of that span. So a trace
shows a request, the jobs that it has enqueued, and the jobs that these have started.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache, partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

from tidelog.handler.failure import failure_text
from tidelog.handler.tracebacks import redact_error
from tidelog.redaction import Redact

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

    from opentelemetry.trace import Tracer, TracerProvider

    from tidelog.client.newjob import NewJob
    from tidelog.handler.context import JobContext

    CallNext = Callable[[], Awaitable[object]]

_SCHEMA: Final = "https://opentelemetry.io/schemas/1.44.0"


def _tracer() -> Tracer | None:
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
    tracer = _tracer()
    if tracer is None or not jobs:
        return nullcontext()
    name, attributes = _describe("send", {job.queue for job in jobs})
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


def current_context() -> str | None:
    """The context of the current span, for the jobs that are enqueued in it. None without one."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    carrier: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(carrier)
    return carrier.get("traceparent")


def tracing_middleware(redact: Redact) -> tuple[Callable[[JobContext[Any], CallNext], Awaitable[None]], ...]:
    """Middleware that makes a span of each attempt. None if nothing would record it."""
    tracer = _tracer()
    return () if tracer is None else (partial(_trace_attempt, tracer, redact),)


async def _trace_attempt(
    tracer: Tracer, redact: Redact, context: JobContext[Any], call_next: CallNext
) -> None:
    from opentelemetry.trace import SpanKind, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    name, attributes = _describe("process", {context.queue})
    attributes["messaging.message.id"] = context.job_id
    attributes["tidelog.job.wire_name"] = context.wire_name
    attributes["tidelog.job.attempt"] = context.attempt
    parent = TraceContextTextMapPropagator().extract({"traceparent": context.trace_context or ""})
    # OpenTelemetry would record the exception with its secrets.
    with tracer.start_as_current_span(
        name,
        parent,
        kind=SpanKind.CONSUMER,
        attributes=attributes,
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            await call_next()
        except Exception as error:
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(StatusCode.ERROR, failure_text(error, redact).error)
            if (shown := redact_error(error, redact)) is not None:
                span.record_exception(shown.exception, {"exception.stacktrace": shown.traceback})
            raise


def _describe(operation: str, queues: Collection[str]) -> tuple[str, dict[str, str | int]]:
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
