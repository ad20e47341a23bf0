"""Signals: a job waits until an event outside Tidelog lets it run (docs/how-to/dependencies.md)."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.plain_signals import exposed_job, refuse_plain_signal
from tidelog.core.rules.dependencies import resolve_dependents
from tidelog.core.rules.steps import time_out_signals
from tidelog.core.state.cold import AnyJob
from tidelog.core.state.gates import SIGNAL, waits
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import MAX_SIGNAL_BYTES
from tidelog_events.commands import SendSignal
from tidelog_events.identity import JobId, QueueName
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
    jobs = waiting_for_signal(decision.state, command.queue, command.key, command.job_ids)
    if (exposed := exposed_job(command, map(decision.state.jobs.peek, jobs[:_MAX_REACHED]))) is not None:
        refuse_plain_signal(decision, command, exposed)
        return
    count = 0
    while count < min(len(jobs), _MAX_REACHED) and not decision.is_full:
        job = decision.take(jobs[count].job_id)
        count += 1
        decision.size += 2 * size
        fields = decision.fact_fields(job, command.actor)
        decision.emit(Signalled(**fields, key=command.key, payload=command.payload))
        if not waits(job, besides=SIGNAL):
            decision.release(job)
    decision.reply(command, Result.OK, SignalReply, count=count, more=len(jobs) > count or None)


def waiting_for_signal(
    state: PartitionState, queue: QueueName, key: str, job_ids: Sequence[JobId]
) -> list[AnyJob]:
    """The jobs that wait for a signal, in the order of their enqueues. Any `job_ids` narrow them."""
    waiting = state.queue(queue).signals.get(key, {})
    wanted = [job_id for job_id in dict.fromkeys(job_ids) if job_id in waiting] if job_ids else waiting
    return sorted((state.jobs[job_id] for job_id in wanted), key=attrgetter("enqueue_sequence"))


def expire_signals(decision: Decision, limit: int) -> None:
    """Dead-letter the jobs whose signal did not come in time. If a handler waits, record the timeout."""
    for _, job_id in decision.one_part(decision.state.signal_timers.each_due(decision.now, limit)):
        job = decision.take(job_id)
        time_out_signals(decision, job)
        if job.signal is not None and SIGNAL.is_closed(job):
            decision.dead_letter(job, f"Signal '{job.signal.key}' did not come in time.")
            resolve_dependents(decision, job)


RULES: Final[Rules] = {SendSignal: send_signal}
