"""The error for a question about a queue that does not exist."""

from tidelog_events.errors import TidelogError


class UnknownQueue(TidelogError):
    """The queue has never had a job or a setting."""


def unknown_queue(queue: str) -> UnknownQueue:
    """The error, with its message."""
    return UnknownQueue(f"There is no queue {queue}. It appears when its first job is enqueued.")
