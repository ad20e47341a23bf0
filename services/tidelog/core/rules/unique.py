"""Unique keys: at most one job of a queue waits with a given key (contract section 3, Unique keys)."""

from __future__ import annotations

from tidelog.core.decision import Decision
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.state.entities import Job
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.identity import JobId
from tidelog_events.states import WAITING_STATES, JobState


def replace_waiting(decision: Decision, holders: list[Job], new: JobId) -> None:
    """Cancel the waiting jobs that hold the unique key of a new job, each with its cascade.

    Jobs that run or are half done continue.
    """
    for job in holders:
        if job.state in WAITING_STATES and not job.is_half_done:  # a cascade may have cancelled it
            decision.cancel(job, CancelCause(CancelKind.REPLACED, new))
            resolve_dependents(decision, job)


def yield_to_newer(decision: Decision, job: Job) -> None:
    """Cancel a job that waits for another attempt, if a newer live job has its key and it is not half done.

    The caller resolves its dependents.
    """
    if job.unique_key is None or job.state is not JobState.SCHEDULED or job.is_half_done:
        return
    newest = next(reversed(decision.state.queue(job.queue).unique[job.unique_key]))
    if newest != job.job_id:
        decision.cancel(job, CancelCause(CancelKind.REPLACED, newest))
