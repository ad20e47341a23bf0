"""The pause, limit, rate and weight of one concurrency key (docs/how-to/tenants.md#controls-for-one-key)."""

from typing import Final

from msgspec import UNSET

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.queue_control import await_extra_jobs, is_paused_until
from tidelog.core.state.entities import Job
from tidelog_events.commands import PauseKey, ResumeKey, SetKey
from tidelog_events.identity import ALL_QUEUES, QueueName, WorkerId
from tidelog_events.instants import Instant, later
from tidelog_events.key_controls import KeyControls
from tidelog_events.replies import Result, ResumeKeyReply
from tidelog_events.transitions import KeyPaused, KeyResumed, KeySet


def _controls(decision: Decision, queue: QueueName, key: str) -> KeyControls:
    state = decision.state
    return state.keys.find(queue, key) or KeyControls(
        queue=queue, concurrency_key=key, partition=state.partition
    )


def _queues(decision: Decision, queue: QueueName) -> list[QueueName]:
    """The queues that a pause applies to, as far as they have jobs or claims."""
    return sorted(decision.state.queues) if queue == ALL_QUEUES else [queue]


def pause_key(decision: Decision, command: PauseKey) -> None:
    """Stop starting the jobs of a key. Running jobs continue."""
    queue, key, duration = command.queue, command.concurrency_key, command.duration_seconds
    controls = _controls(decision, queue, key)
    until = None if duration is None else later(decision.now, duration)
    if until is not None and is_paused_until(controls, until):
        until = controls.paused_until
    fields = decision.event_fields()
    decision.emit(KeyPaused(**fields, actor=command.actor, queue=queue, concurrency_key=key, until=until))
    for name in _queues(decision, queue):
        await_extra_jobs(decision, name, key)
    decision.reply(command, Result.OK)


def pause_key_for_worker(decision: Decision, job: Job, until: Instant, worker_id: WorkerId) -> None:
    """Pause the key of a job for as long as the job is snoozed, unless it is paused for that long anyway."""
    key = job.concurrency_key
    if key is None:
        decision.warn_once(job, "pause_key", "has no concurrency key, so pause_key has paused nothing")
    elif until > decision.now and not is_paused_until(_controls(decision, job.queue, key), until):
        fields = decision.event_fields()
        decision.emit(
            KeyPaused(**fields, queue=job.queue, concurrency_key=key, until=until, worker_id=worker_id)
        )


def resume_key(decision: Decision, command: ResumeKey) -> None:
    """End one pause of a key, and name the other pauses that still hold its jobs."""
    queue, key, by_queue = command.queue, command.concurrency_key, decision.state.keys.by_queue
    _resume(decision, queue, key, command.actor, automatic=False)
    others = sorted(by_queue) if queue == ALL_QUEUES else [ALL_QUEUES]
    still = tuple(name for name in others if key in by_queue[name] and by_queue[name][key].paused)
    decision.reply(command, Result.OK, ResumeKeyReply, still_paused=still)


def end_key_pauses(decision: Decision, limit: int) -> None:
    """Resume the keys whose timed pause is over."""
    for queue, key in decision.state.keys.timers.take_due(decision.now, limit):
        _resume(decision, queue, key, None, automatic=True)


def _resume(decision: Decision, queue: QueueName, key: str, actor: str | None, *, automatic: bool) -> None:
    fields = decision.event_fields()
    decision.emit(KeyResumed(**fields, actor=actor, queue=queue, concurrency_key=key, automatic=automatic))
    for name in _queues(decision, queue):
        decision.wake_claims(name)


def set_key(decision: Decision, command: SetKey) -> None:
    """Change the limit, the rate or the weight of a key. Values that it has already write no event."""
    queue, key = command.queue, command.concurrency_key
    own = _controls(decision, queue, key)
    limit = own.limit if command.limit is UNSET else command.limit
    rate = own.rate if command.rate is UNSET else command.rate
    weight = own.weight if command.weight is UNSET else command.weight or 1
    if (limit, rate, weight) != (own.limit, own.rate, own.weight):
        fields = decision.event_fields()
        decision.emit(
            KeySet(
                **fields,
                actor=command.actor,
                queue=queue,
                concurrency_key=key,
                limit=limit,
                rate=rate,
                weight=weight,
            )
        )
        decision.wake_claims(queue)
        await_extra_jobs(decision, queue, key)
    decision.reply(command, Result.OK)


RULES: Final[Rules] = {PauseKey: pause_key, ResumeKey: resume_key, SetKey: set_key}
