"""OpenTelemetry spans for attempts and for failed steps. An attempt continues the trace of its enqueue."""

import time
from functools import partial
from typing import TYPE_CHECKING, Any

from tidelog.client.sending.tracing import current_tracer, describe_span
from tidelog.handler.failure import failure_text
from tidelog.handler.tracebacks import redact_error
from tidelog.util.redaction import Redact

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

    from tidelog.handler.context import JobContext
    from tidelog.roles.worker.registry import CallNext, Middleware
    from tidelog_events.replies import Grant


def tracing_middleware(redact: Redact) -> tuple[Middleware, ...]:
    """Middleware that makes a span of each attempt. Empty if no tracer would record it."""
    tracer = current_tracer()
    return () if tracer is None else (partial(_trace_attempt, tracer, redact),)


async def _trace_attempt(
    tracer: Tracer, redact: Redact, context: JobContext[Any], call_next: CallNext
) -> None:
    from opentelemetry.trace import SpanKind
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    name, attributes = describe_span("process", {context.queue})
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
            _record_error(span, error, redact)
            raise


def trace_failed_try(
    grant: Grant, step: str, number: int, error: BaseException, ran: int, redact: Redact
) -> None:
    """Add a span for a try that has just failed after `ran` microseconds.

    The span is created afterwards, so the attempt's span stays the current one within the step's function.
    """
    if (tracer := current_tracer()) is not None:
        attributes: dict[str, str | int] = {
            "messaging.message.id": grant.job_id,
            "tidelog.job.wire_name": grant.wire_name,
            "tidelog.step.name": step,
            "tidelog.step.try": number,
        }
        with tracer.start_span(
            "failed step", attributes=attributes, start_time=time.time_ns() - ran * 1_000
        ) as span:
            _record_error(span, error, redact)


def _record_error(span: Span, error: BaseException, redact: Redact) -> None:
    from opentelemetry.trace import StatusCode

    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(StatusCode.ERROR, failure_text(error, redact).error)
    if (shown := redact_error(error, redact)) is not None:
        span.record_exception(shown.exception, {"exception.stacktrace": shown.traceback})
