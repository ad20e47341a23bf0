"""`JobRequest`: what a handler's declaration passes to a client."""

from __future__ import annotations

from dataclasses import dataclass

from tidelog_events.identity import QueueName
from tidelog_events.retry import RetryPolicy


@dataclass(frozen=True, slots=True)
class JobRequest:
    """A job with its arguments, as `handler.job(...)` returns it. Pass it to `Client.enqueue`.

    Attributes:
        payload: the arguments as a JSON object.
    """

    wire_name: str
    payload: bytes
    queue: QueueName
    retry: RetryPolicy
