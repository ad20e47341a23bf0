"""Signals: a job waits until an event outside Tidelog lets it run (docs/contract/dependencies.md)."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.rules.steps import time_out_signals
from tidelog.core.state.gates import SIGNAL, waits
from tidelog_events.bounds import MAX_SIGNAL_BYTES
from tidelog_events.commands import SendSignal
from tidelog_events.replies import Result, SignalReply
from tidelog_events.transitions import Signalled

_MAX_REACHED: Final = 1_000
"""How many jobs one command reaches, so that a decision stays short."""


def send_signal(decision: Decision, command: SendSignal) -> None:
    """Give a signal to the jobs of a queue that wait for it, in the order of their enqueues."""
    size = len(command.payload)
    if size > MAX_SIGNAL_BYTES:
        message = f"the payload has {size} bytes of compact JSON; at most {MAX_SIGNAL_BYTES} are allowed"
        decision.reply(command, Result.PAYLOAD_TOO_LARGE, SignalReply, message=message)
        return
    state = decision.state
    waiting = state.queue(command.queue).signals.get(command.key, {})
    jobs = sorted((state.jobs[job_id] for job_id in waiting), key=attrgetter("enqueue_sequence"))
    for job in jobs[:_MAX_REACHED]:
        fields = decision.fact_fields(job, command.actor)
        decision.emit(Signalled(**fields, key=command.key, payload=command.payload))
        if not waits(job, besides=SIGNAL):
            decision.release(job)
    more = True if len(jobs) > _MAX_REACHED else None
    decision.reply(command, Result.OK, SignalReply, count=min(len(jobs), _MAX_REACHED), more=more)


def expire_signals(decision: Decision, limit: int) -> None:
    """Dead-letter the jobs whose signal did not come in time. If a handler waits, record the timeout."""
    for _, job_id in decision.state.signal_timers.take_due(decision.now, limit):
        job = decision.state.jobs.get(job_id)
        if job is not None:
            time_out_signals(decision, job)
        if job is None or job.signal is None or not SIGNAL.is_closed(job):
            continue  # the cascade of an earlier one has cancelled it
        decision.dead_letter(job, f"Signal '{job.signal.key}' did not come in time.")
        resolve_dependents(decision, job)


RULES: Final[Rules] = {SendSignal: send_signal}
