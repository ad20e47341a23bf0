"""The entries with which a worker starts jobs: follow-ups in its report, and the children of calls."""

from typing import Any

from tidelog.client.building.job_options import FollowUpOptions, KeyOption
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog.client.invalid import NeedsEncryption
from tidelog_events.jsontext import JsonBytes, dumps, loads
from tidelog_events.wire import to_wire


def new_follow_up(request: JobRequest, key: KeyOption, options: FollowUpOptions) -> tuple[str, JsonBytes]:
    """The id of a follow-up, and its entry in the report of the attempt. Raises as `NewJob`."""
    new = NewJob(request, key=key, **options)
    return new.job_id, follow_up_entry(new)


def follow_up_entry(job: NewJob, stand_in: JsonBytes | None = None) -> JsonBytes:
    """A follow-up in the report of an attempt, or the child of a call. Raises `NeedsEncryption`.

    If the entry replaces a `stand_in`, it keeps the trace context of that, whose span may have ended.
    """
    if job.needs_encryption:
        raise NeedsEncryption(job.job_id)
    fields = to_wire(job.command())
    del fields["type"], fields["command_id"]
    if stand_in is not None:
        earlier: Any = loads(stand_in)
        fields.pop("trace_context", None)
        if "trace_context" in earlier:
            fields["trace_context"] = earlier["trace_context"]
    return dumps(fields)
