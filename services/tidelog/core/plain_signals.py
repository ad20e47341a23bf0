"""Keeps a plain signal from a job with a data key, since no erasure would cover it."""

from collections.abc import Iterable

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.state.entities import Job
from tidelog_events.commands import SendSignal, SignalJob
from tidelog_events.completion import data_key_of, is_opaque, outlasts_erasure
from tidelog_events.jsontext import NULL
from tidelog_events.replies import InvalidReply, Result


def exposed_job(command: SendSignal | SignalJob, jobs: Iterable[Job]) -> Job | None:
    """The first of these jobs that has a data key, if the signal has a plain payload."""
    if command.payload == NULL or is_opaque(command.payload):
        return None
    return next((job for job in jobs if data_key_of(job.payload) is not None), None)


def refuse_plain_signal(decision: Decision, command: SendSignal | SignalJob, job: Job) -> None:
    """Refuse a signal. If it goes to `rejects`, it does so without its payload."""
    message = outlasts_erasure(job.job_id)
    decision.refuse(
        replace(command, payload=NULL), Result.INVALID, InvalidReply, field="payload", message=message
    )
