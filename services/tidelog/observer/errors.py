"""Errors about observers."""

from tidelog_events.errors import TidelogError


class BadObserver(TidelogError):
    """The declaration of an observer has an invalid option."""


class UnknownObserver(TidelogError):
    """The application declares no observer with that id, or it has never run on this log."""


class OffsetNotInLog(TidelogError):
    """The log does not have an observer's next event: retention deleted it, or this is another log."""


class ForeignObserver(TidelogError):
    """Another application has an observer with the same id."""


class ObserverRunning(TidelogError):
    """The offsets of an observer cannot be changed or deleted while it runs."""


class DeliveryRefused(TidelogError):
    """A delivery failed, and the receiver may have said when to try again.

    Attributes:
        retry_after: the next try waits at least this many seconds.
    """

    def __init__(self, message: str, *, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after
