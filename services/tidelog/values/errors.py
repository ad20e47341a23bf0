"""Why a process cannot get at a value. The errors of encryption are subclasses, with the same rules."""

from tidelog_events.errors import TidelogError


class ValueUnreadable(TidelogError):
    """A stored value is missing, damaged or of another type, or this process lacks its store or its key."""


class StoreUnavailable(TidelogError):
    """The store of large values or of data keys failed, or did not respond.

    It is safe to repeat the call, unless `job_id` names a job that `Client.call` had already enqueued.
    """

    job_id: str | None = None
