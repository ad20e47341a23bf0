"""A ready-made handler that logs each transition as one line."""

import logging
from collections.abc import Callable
from typing import Final

from tidelog.observer.context import ObserverContext
from tidelog.values.guards import unguarded
from tidelog_events.bounds import MAX_STEP_BYTES
from tidelog_events.instants import format_instant
from tidelog_events.wire import to_wire

_MAX_TEXT_CHARS: Final = 500
_OMITTED: Final = frozenset({"payload", "output", "failure_detail", "parents", "retry", "trace_context"})
"""Too long for a log line."""


def log_line(
    logger: logging.Logger | None = None, *, level: int = logging.INFO
) -> Callable[[ObserverContext], None]:
    """A handler that logs each transition.

    The message is `type job_id state at=… key=… attempt=…`. The log record's attribute `tidelog` has the
    event's fields as a dict, for log handlers that write JSON. Long fields, such as the payload, are left out
    or truncated.

    Example:
        `app.observer("log", types=[...])(log_line())`

    Args:
        logger: `tidelog.events` by default.
        level: the level of the log records. Dead-lettered and quarantined jobs are logged as warnings or
            higher.
    """
    target = logger or logging.getLogger("tidelog.events")

    def write(context: ObserverContext) -> None:
        event = unguarded(context.transition)
        fields = {name: _truncated(value) for name, value in to_wire(event).items() if name not in _OMITTED}
        if len(getattr(event, "value", b"")) > MAX_STEP_BYTES:
            del fields["value"]
        fields |= {"idempotency_key": context.idempotency_key, "event_id": context.event_id}
        is_failure = fields.get("state") in {"DeadLettered", "Quarantined"}
        # `!r` escapes line breaks, which the strings of a job may contain.
        parts = [f"{name}={fields[name]!r}" for name in ("attempt", "worker_id", "actor") if name in fields]
        if context.error is not None:
            parts.append(f"error={context.error!r}")
        target.log(
            max(level, logging.WARNING) if is_failure else level,
            "%s %s %s %s",
            event.TYPE,
            fields.get("job_id") or fields.get("schedule_id") or fields.get("queue"),
            fields.get("state", "-"),
            " ".join((f"at={format_instant(event.at)}", f"key={context.idempotency_key}", *parts)),
            extra={"tidelog": fields},
        )

    return write


def _truncated(value: object) -> object:
    if isinstance(value, str) and len(value) > _MAX_TEXT_CHARS:
        return f"{value[:_MAX_TEXT_CHARS]}…"
    return value
