"""Compares two states of a partition by what they do next, so that no test has to list their indexes.

Both get the same commands: workers run the jobs, time passes, and an operator ends the waits. A timer, a line
or a bucket that one of them lacks then shows in its events or replies.
"""

import pickle
from collections.abc import Iterator
from itertools import zip_longest
from operator import attrgetter

from tests.core import playing

from tidelog.core.decide import decide, fire_timers
from tidelog.core.decision import Decision
from tidelog.core.messages import target_of
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import NO_LIMIT, PartitionState
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.states import JobState
from tidelog_events.wire import WireObject

_WORKER = "future"
_SECONDS = (0, 1, 4, 25, 70)
"""The time before each round of work. A round may hide what a later timer would have done."""
_LATER = 15 * 24 * 3_600 * SECOND


def forget_what_no_takeover_keeps(state: PartitionState) -> None:
    """Drop the parked claims, watches, next calls, turns of keys and silences (docs/protocol/index.md)."""
    state.next_calls.clear()
    state.watches.clear()
    state.roster.reindex(was_whole=state.roster.is_whole)
    for queue in list(state.parking.queues.values()):
        for parked in list(queue.parked.values()):
            state.parking.unpark(queue, parked)
    for queue in state.queues.values():
        if queue.settings.fair or queue.keys.own_weights:
            queue.rebuild()


def copy_of(state: PartitionState) -> PartitionState:
    """A copy of a state without an archive."""
    copy: PartitionState = pickle.loads(pickle.dumps(state))  # noqa: S301  it is faster than `deepcopy`
    return copy


def first_difference(restored: PartitionState, living: PartitionState) -> str | None:
    """The first output in which two states differ from now on. It uses them up. They have no archives."""
    forget_what_no_takeover_keeps(living)
    now = max(restored.now, living.now)
    for found, expected in zip_longest(_outputs(restored, now), _outputs(living, now)):
        if found != expected:
            return f"the restored state goes on with {found}, the living one with {expected}"
    return None


def _outputs(state: PartitionState, now: Instant) -> Iterator[object]:
    state.read_until = None
    state.has_backlog, state.now, state.decision_bytes = False, now, NO_LIMIT
    for decision in _decisions(state):
        yield from decision.outputs
        # Only the messages to one partition have an order.
        yield from sorted(decision.messages, key=lambda message: target_of(message, state.partitions))


def _decisions(state: PartitionState) -> Iterator[Decision]:
    def send(commands: Iterator[WireObject]) -> Iterator[Decision]:
        for fields in commands:
            command = parse_command({"reply_to": _WORKER, "command_id": str(state.sequence), **fields})
            assert not isinstance(command, Invalid), command
            yield decide(state, command, state.now, (state.sequence,))

    yield from send(_repeated_claims(state))
    for seconds in _SECONDS:
        yield from _wait(state, seconds * SECOND)
        yield from send(_work(state))
    yield from send(_operator(state))
    yield from send(_work(state))
    yield from _wait(state, _LATER)


def _wait(state: PartitionState, micros: int) -> Iterator[Decision]:
    """Like an engine, it fires timers only if the state says that one is due."""
    state.now = now = Instant(state.now + micros)
    while (due := state.next_timer()) is not None and due <= now:
        yield fire_timers(state, now)


def _jobs(state: PartitionState) -> list[Job]:
    return sorted(state.jobs.values(), key=attrgetter("enqueue_sequence"))


def _repeated_claims(state: PartitionState) -> Iterator[WireObject]:
    for job in _jobs(state):
        if job.lease_owner is not None and job.lease_command_id is not None:
            yield playing.claim(job.queue, job.lease_owner, command_id=job.lease_command_id, lease_seconds=1)


def _work(state: PartitionState) -> Iterator[WireObject]:
    """Claim all jobs, and let them succeed. The leases of other workers expire."""
    for queue in sorted({job.queue for job in state.jobs.values() if not job.state.is_terminal}):
        while True:
            yield playing.claim(queue, _WORKER, max_jobs=500)
            held = [job for job in _jobs(state) if job.lease_owner == _WORKER]
            if not held:
                break
            yield playing.report(_WORKER, *(playing.success(job.job_id, job.attempt) for job in held))


def _operator(state: PartitionState) -> Iterator[WireObject]:
    """Ask for the keys of the jobs that are left, and end their waits."""
    for job in _jobs(state):
        if job.stops_order:
            yield {"type": "skip", "job_id": job.job_id}
        if job.state.is_terminal:
            continue
        if job.unique_key is not None:
            yield playing.enqueue(f"{job.queue}/rival-{job.enqueue_sequence}", unique_key=job.unique_key)
        if job.paused:
            yield {"type": "resume_job", "job_id": job.job_id}
        if job.signal is not None and job.state is JobState.AWAITING_PARENT:
            yield {"type": "signal", "queue": job.queue, "key": job.signal.key}
        if job.batch is not None:
            yield {"type": "close_batch", "job_id": job.job_id}
    for name in sorted(state.settings):
        yield playing.resume(name)
    for name in sorted(state.keys):
        queue, _, key = name.partition("/")
        partition = state.partition if queue == "*" else None
        yield {"type": "resume_key", "queue": queue, "concurrency_key": key, "partition": partition}
    for schedule_id in sorted(state.schedules):
        yield playing.remove_schedule(schedule_id)
