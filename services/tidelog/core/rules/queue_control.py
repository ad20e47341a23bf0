"""Pauses of queues (docs/how-to/queues.md). `queue_limits.py` has their limits."""

from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.state.entities import QueueSettings
from tidelog_events.commands import PauseQueue, ResumeQueue
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import Instant, later
from tidelog_events.key_controls import KeyControls
from tidelog_events.replies import Result
from tidelog_events.transitions import QueuePaused, QueueResumed


def pause_queue(decision: Decision, command: PauseQueue) -> None:
    """Stop starting jobs from the queue. Running jobs continue."""
    settings, duration = decision.state.queue(command.queue).settings, command.duration_seconds
    until = None if duration is None else later(decision.now, duration)
    if until is not None and is_paused_until(settings, until):
        until = settings.paused_until
    fields = decision.event_fields()
    decision.emit(QueuePaused(**fields, actor=command.actor, queue=command.queue, until=until))
    await_extra_jobs(decision, command.queue)
    decision.reply(command, Result.OK)


def await_extra_jobs(decision: Decision, name: QueueName, key: str | None = None) -> None:
    """Confirm a pause or a limit only when no worker can start an extra job that it has got before.

    The partition commits nothing meanwhile, so this waits only for the jobs that the command affects. A
    paused queue or key gets no extra jobs, so a repeated pause finds none that the first has not awaited.
    """
    queue = decision.state.queue(name)
    if key is not None and key not in queue.leased_by_key:
        return
    for claim, lease in queue.extra_leases.items():
        if lease.start_by <= (decision.not_before or decision.now):
            continue
        jobs = map(decision.state.jobs.whole, queue.granted[claim])
        if key is None or any(job.extra is not None and job.concurrency_key == key for job in jobs):
            decision.not_before = lease.start_by


def pause_for_worker(decision: Decision, queue: QueueName, until: Instant, worker_id: WorkerId) -> None:
    """Pause a queue for as long as one of its jobs is snoozed, unless it is paused for that long anyway."""
    if until > decision.now and not is_paused_until(decision.state.queue(queue).settings, until):
        decision.emit(QueuePaused(**decision.event_fields(), queue=queue, until=until, worker_id=worker_id))


def is_paused_until(settings: QueueSettings | KeyControls, until: Instant) -> bool:
    """Whether a queue or a key is paused for at least so long."""
    return settings.paused and (settings.paused_until is None or settings.paused_until >= until)


def resume_queue(decision: Decision, command: ResumeQueue) -> None:
    """Start jobs from the queue again."""
    decision.emit(QueueResumed(**decision.event_fields(), actor=command.actor, queue=command.queue))
    decision.wake_claims(command.queue)
    decision.reply(command, Result.OK)


def end_pauses(decision: Decision, limit: int) -> None:
    """Resume the queues whose timed pause is over."""
    for queue in decision.state.pause_timers.take_due(decision.now, limit):
        decision.emit(QueueResumed(**decision.event_fields(), queue=queue, automatic=True))
        decision.wake_claims(queue)


RULES: Final[Rules] = {PauseQueue: pause_queue, ResumeQueue: resume_queue}
