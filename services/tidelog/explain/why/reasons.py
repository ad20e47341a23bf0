"""The reasons why a job is not running, from a snapshot. Pure: the same snapshot gives the same sentences."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, assert_never

from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.explain.why.calls import around
from tidelog.explain.why.ending import ended, purged, traceback_hint
from tidelog.explain.why.gates import closed_gates, order_reason
from tidelog.explain.why.holds import RATES, DueJob, holds
from tidelog.explain.why.key_reasons import key_limits, key_pauses
from tidelog.explain.why.waits import (
    deadline_before,
    failing_steps,
    repairs_of,
    waiting,
    waiting_again,
    wrong_signal,
)
from tidelog.inspection.lag import PartitionLag
from tidelog.inspection.transactions import advice_for, describe_open
from tidelog.util.formatting import ago, at, by, first_few, optional, plural, span, until, when
from tidelog.util.shell import plain, suggest
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.spellings import spell_rate
from tidelog_events.states import JobState
from tidelog_projections.read.diagnostics import MAX_COUNTED, JobDiagnostics
from tidelog_projections.read.program import OperationState
from tidelog_projections.read.roster import LiveWorker, Roster
from tidelog_projections.tables.fold import QueueRow

if TYPE_CHECKING:
    from tidelog.log.port import OpenTransaction

_LONG_SECONDS: Final = 30
"""If a job is leased for longer, its handler may be unable to start."""


class EngineState(Enum):
    """Whether an engine serves the job's partition, by its consumer group, and whether it keeps up."""

    PRESENT = auto()
    BEHIND = auto()
    ABSENT = auto()
    REBALANCING = auto()
    UNKNOWN = auto()
    """The consumer groups cannot be read, or it does not matter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """A job and everything that may block it.

    Attributes:
        diagnostics: what Postgres has about the job.
        lag: the events that Postgres does not have yet; None if it has them all.
        roster: the partition's live workers; None if they do not matter.
        held: the open transactions that can hold the job back.
        behind: why a job that Postgres lacks may still be on its way. None if it cannot be.
    """

    now: Instant
    job_id: JobId
    partition: Partition
    diagnostics: JobDiagnostics
    lag: PartitionLag | None
    engine: EngineState
    roster: Roster | None
    held: Sequence[OpenTransaction] = ()
    behind: str | None = None

    def workers_of(self, job: JobRecord) -> list[LiveWorker] | None:
        """The live workers of a job's queue. None if they are not known."""
        return None if self.roster is None else self.roster.serving(job.queue, self.partition)


def explain(snapshot: Evidence) -> list[Reason]:
    """All reasons that apply, the most important first."""
    job = snapshot.diagnostics.job
    if job is not None:
        reasons = list(_reasons(snapshot, job))
        repairs = repairs_of(snapshot.diagnostics, job)
        if repairs.undoing and not job.state.is_terminal:
            undoing = Reason(ReasonCode.UNDOING, repairs.undoing, {"undos": list(repairs.undos.pending)})
            reasons = [undoing, *(each for each in reasons if each.code is not ReasonCode.CANCEL_REQUESTED)]
        reasons += *failing_steps(snapshot.diagnostics, reasons), *around(snapshot.diagnostics.calls)
        return [*_held(snapshot), *reasons, *_clock_ahead(snapshot, job), *_projection_behind(snapshot)]
    if snapshot.diagnostics.archived is not None:
        return [purged(snapshot.diagnostics.archived), *_projection_behind(snapshot)]
    return [*_held(snapshot), *_engine_problem(snapshot), *_projection_behind(snapshot), _unknown(snapshot)]


def _reasons(snapshot: Evidence, job: JobRecord) -> Iterator[Reason]:
    match job.state:
        case JobState.AWAITING_PARENT:
            yield from _engine_problem(snapshot)
            yield from closed_gates(snapshot.diagnostics, job)
            yield from _paused(snapshot, job)
        case JobState.SCHEDULED:
            yield from _scheduled(snapshot, job)
        case JobState.LEASED:
            yield from _engine_problem(snapshot)
            yield _leased(snapshot, job)
            if job.cancel_requested:
                yield _cancel_requested(snapshot, "The handler has not stopped yet.")
        case JobState.SUCCEEDED | JobState.CANCELLED | JobState.DEAD_LETTERED | JobState.QUARANTINED:
            yield ended(snapshot.diagnostics, job, snapshot.now)
            if snapshot.diagnostics.line is not None:
                yield order_reason(job, snapshot.diagnostics.line)
        case _:
            assert_never(job.state)


# --- Before it runs


def _scheduled(snapshot: Evidence, job: JobRecord) -> Iterator[Reason]:
    yield from _engine_problem(snapshot)
    yield from _paused(snapshot, job)
    diagnostics = snapshot.diagnostics
    queue = diagnostics.queue or QueueRow(queue=job.queue, partition=job.partition)
    is_due = job.due_time <= snapshot.now
    if not is_due and job.wait is not None and job.wait.until > snapshot.now:
        yield from waiting(diagnostics, job, job.wait, snapshot.now)
    elif not is_due:
        yield _not_due(snapshot, job)
    if diagnostics.replaced is not None:
        yield Reason(
            ReasonCode.AWAITING_REPLACED,
            f"It waits until {diagnostics.replaced}, which has the same unique key, has ended. "
            f"For details: {suggest('why', diagnostics.replaced)}.",
            {"unique_key": job.unique_key, "job_id": diagnostics.replaced},
        )
    found = holds(_as_due(snapshot, job, queue))
    if is_due:
        yield from _limited(snapshot, queue, found)
        yield from _resting(snapshot, job)
    # While their claims and reports wait in the log, the workers look absent or busy.
    commands_wait = bool(snapshot.held) or snapshot.engine is EngineState.BEHIND
    if not commands_wait:
        yield from _without_worker(snapshot, job, found)
    has_no_engine = snapshot.engine in {EngineState.ABSENT, EngineState.REBALANCING}
    is_blocked = has_no_engine or commands_wait or diagnostics.replaced is not None
    if is_due and ReasonCode.SOON in found and not is_blocked:
        yield _soon(snapshot, job, has_rate=not RATES.isdisjoint(found))
    if job.cancel_requested:
        yield _cancel_requested(snapshot, "It will end without running when a worker claims it.")


def _as_due(snapshot: Evidence, job: JobRecord, queue: QueueRow) -> DueJob:
    diagnostics = snapshot.diagnostics
    return DueJob(
        queue=queue,
        running=diagnostics.leased,
        key=diagnostics.key,
        workers=snapshot.workers_of(job),
        is_paused=job.paused,
    )


def _paused(snapshot: Evidence, job: JobRecord) -> Iterator[Reason]:
    if job.paused:
        request = snapshot.diagnostics.pause
        actor, moment = (None, None) if request is None else (request.actor, request.at)
        yield Reason(
            ReasonCode.JOB_PAUSED,
            f"The job was paused{by(actor)}{when(moment)}. To resume it: {suggest('resume', job.job_id)}.",
            {"paused_by": actor, "paused_at": optional(moment)},
        )
    queue = snapshot.diagnostics.queue
    if queue is not None and queue.paused:
        yield Reason(
            ReasonCode.QUEUE_PAUSED,
            f"Queue {job.queue} was paused{by(queue.paused_by)}{when(queue.paused_at)}"
            f"{until(queue.paused_until)}. To resume it: {suggest('resume', job.queue)}.",
            {
                "queue": job.queue,
                "paused_by": queue.paused_by,
                "paused_at": optional(queue.paused_at),
                "paused_until": optional(queue.paused_until),
            },
        )
    if snapshot.diagnostics.key is not None:
        yield from key_pauses(snapshot.diagnostics.key)


def _not_due(snapshot: Evidence, job: JobRecord) -> Reason:
    details: dict[str, Json] = {"due_time": at(job.due_time), "attempt": job.attempt}
    due = f"due at {at(job.due_time)}, in {span(snapshot.now, job.due_time)}"
    due += deadline_before(job, job.due_time)
    error = snapshot.diagnostics.last_error
    if job.attempt == 0 or error is None or job.wait is not None:
        subject = "The job" if job.attempt == 0 else f"Attempt {job.attempt + 1}"
        return Reason(ReasonCode.NOT_DUE, f"{subject} is {due}.", details)
    outcome = "was returned" if error.type == "returned" else "failed"
    hint = traceback_hint(snapshot.diagnostics, job)
    if signal := wrong_signal(snapshot.diagnostics, error.error):
        lead = "If the signal was wrong, wait until the job is quarantined, and send it again after"
        hint = waiting_again(repairs_of(snapshot.diagnostics, job), job, signal, lead)
    return Reason(
        ReasonCode.NOT_DUE,
        f"Attempt {error.attempt} {outcome}: {plain(error.error).rstrip('.')}. The next attempt is {due}."
        + hint,
        {**details, "last_error": error.error},
    )


def _limit_reached(snapshot: Evidence, queue: QueueRow) -> Reason:
    holders = snapshot.diagnostics.holders
    named = first_few([f"{holder.job_id} ({holder.worker_id})" for holder in holders])
    return Reason(
        ReasonCode.LIMIT_REACHED,
        f"Queue {queue.queue} has reached its concurrency limit of {queue.concurrency_limit}. Running: "
        f"{named}. To change the limit: {suggest('limit', queue.queue, 'N')}.",
        {
            "queue": queue.queue,
            "limit": queue.concurrency_limit,
            "leased": snapshot.diagnostics.leased,
            "jobs": [
                {
                    "job_id": holder.job_id,
                    "worker_id": holder.worker_id,
                    "lease_expiry": at(holder.lease_expiry),
                }
                for holder in holders
            ],
        },
    )


def _limited(snapshot: Evidence, queue: QueueRow, found: Sequence[ReasonCode]) -> Iterator[Reason]:
    """The limits among the holds that were found."""
    if ReasonCode.LIMIT_REACHED in found:
        yield _limit_reached(snapshot, queue)
    if snapshot.diagnostics.key is not None:
        yield from key_limits(snapshot.diagnostics.key, queue, found)
    if ReasonCode.RATE_LIMITED in found and (rate := queue.limits.rate) is not None:
        yield Reason(
            ReasonCode.RATE_LIMITED,
            f"Queue {queue.queue} has a rate of {spell_rate(rate)}. "
            f"To change that: {suggest('rate', queue.queue, 'N/min')}.",
            {"queue": queue.queue, "limit": queue.rate_limit, "window_seconds": queue.rate_window},
        )


def _without_worker(snapshot: Evidence, job: JobRecord, found: Sequence[ReasonCode]) -> Iterator[Reason]:
    """Whether no worker with a free slot serves the queue, and why."""
    roster, workers, queue = snapshot.roster, snapshot.workers_of(job), job.queue
    if roster is None or workers is None or not all(worker.is_busy for worker in workers):
        return
    if hanging := snapshot.diagnostics.hanging:
        named = first_few([f"{one.wire_name} ({plural(one.attempts, 'attempt')})" for one in hanging])
        yield Reason(
            ReasonCode.HANDLERS_HANG,
            f"Handlers of queue {queue} did not stop after their timeout in the last hour: {named}. They "
            "block their workers. Find what they wait for (a socket, a lock, a child process) and give it a "
            "timeout; then restart the workers.",
            {
                "queue": queue,
                "handlers": [{"wire_name": one.wire_name, "attempts": one.attempts} for one in hanging],
            },
        )
    if ReasonCode.WORKERS_BUSY in found:
        busy = [worker.worker_id for worker in workers]
        yield Reason(
            ReasonCode.WORKERS_BUSY,
            f"All workers of queue {queue} are busy: {first_few(busy)}. Start more workers, or raise their "
            "--concurrency.",
            {"queue": queue, "workers": list(busy)},
        )
    if ReasonCode.NO_WORKER in found:
        others = [worker.worker_id for worker in roster.workers]
        active = f" Active in other queues: {first_few(others)}." if others else ""
        yield Reason(
            ReasonCode.NO_WORKER,
            f"No worker serves queue {queue}.{active} Start one: "
            f"{suggest('worker', 'MODULE:APP', queues=queue)}.",
            {"queue": queue, "within_seconds": 0, "other_workers": list(others)},
        )


def _resting(snapshot: Evidence, job: JobRecord) -> Iterator[Reason]:
    workers = [
        worker.worker_id
        for worker in snapshot.workers_of(job) or ()
        if any(rest.covers(job.queue, job.wire_name) for rest in worker.rests)
    ]
    if workers:
        yield Reason(
            ReasonCode.WORKERS_REST,
            f"These workers keep failing jobs of this queue, so they leave them to the others: "
            f"{first_few(workers)}. Read their logs for the cause.",
            {"queue": job.queue, "workers": list(workers)},
        )


def _soon(snapshot: Evidence, job: JobRecord, *, has_rate: bool) -> Reason:
    ahead = snapshot.diagnostics.ahead
    before = f"{MAX_COUNTED:,} or more due jobs" if ahead >= MAX_COUNTED else plural(ahead, "due job")
    queue = snapshot.diagnostics.queue
    turns = " Its concurrency keys take turns, which changes that order." if queue and queue.fair else ""
    if has_rate:
        awaited = "its turn"
        advice = "If workers have free slots, the rate limit holds it back."
    else:
        awaited = "a free worker"
        advice = "If this does not change, start more workers, or run `tidelog doctor`."
    return Reason(
        ReasonCode.SOON,
        f"The job has been due for {span(job.due_time, snapshot.now)} and waits for {awaited}, with "
        f"{before} before it in queue {job.queue}.{turns} {advice}",
        {"queue": job.queue, "ahead": ahead, "due_time": at(job.due_time)},
    )


def _held(snapshot: Evidence) -> Iterator[Reason]:
    if snapshot.held:
        oldest = max(snapshot.held, key=lambda each: each.seconds)
        yield Reason(
            ReasonCode.OPEN_TRANSACTION,
            f"Jobs of this queue may wait, because {describe_open(snapshot.held)}."
            f" {advice_for(snapshot.held)}",
            {**oldest.tp._asdict(), "seconds": oldest.seconds},
        )


def _engine_problem(snapshot: Evidence) -> Iterator[Reason]:
    code = ReasonCode.NO_ENGINE
    if snapshot.engine is EngineState.BEHIND:
        code = ReasonCode.ENGINE_BEHIND
        sentence = (
            f"The engine of partition {snapshot.partition} is behind, so jobs start late, and those that "
            "seem to run or to hold a limit may have ended. More workers or a higher limit will not help. "
            "Find the queue that grows with `tidelog queues`, or run `tidelog doctor`."
        )
    elif snapshot.engine is EngineState.ABSENT:
        sentence = (
            f"No engine serves partition {snapshot.partition}, so no job of this queue can start or end. "
            "Start one: `tidelog engine`. If `tidelog up` is running, one of its handlers blocks the whole "
            "process, for example with a slow regular expression."
        )
    elif snapshot.engine is EngineState.REBALANCING:
        sentence = (
            f"The engines are rebalancing, and none serves partition {snapshot.partition} yet. Try again in "
            "a few seconds."
        )
    else:
        return
    yield Reason(code, sentence, {"partition": snapshot.partition})


# --- While it runs


def _leased(snapshot: Evidence, job: JobRecord) -> Reason:
    diagnostics, now = snapshot.diagnostics, snapshot.now
    owner, expiry = job.lease_owner or "", job.lease_expiry or now
    last_seen = job.updated_at if diagnostics.worker is None else diagnostics.worker.last_seen
    if expiry < now:
        code = ReasonCode.LEASE_OVERDUE
        sentence = (
            f"The lease of worker {owner} ended {ago(expiry, now)}, but no engine has renewed or expired it "
            "yet. The job may still run. If this does not change, run `tidelog doctor`."
        )
    elif now - last_seen > (expiry - last_seen) / 2:  # workers renew after a third of the lease
        code = ReasonCode.WORKER_SILENT
        sentence = (
            f"Worker {owner} runs attempt {job.attempt}, but was last seen {ago(last_seen, now)}. If it does "
            f"not respond, another worker can claim the job at {at(expiry)}, in {span(now, expiry)}. "
            "Its heartbeats may also be waiting for an engine that is behind."
        )
    else:
        code = ReasonCode.RUNNING
        since = "" if diagnostics.leased_at is None else f" for {span(diagnostics.leased_at, now)}"
        seen = ago(last_seen, now)
        sentence = f"Running{since} on worker {owner} (attempt {job.attempt}). Last heartbeat: {seen}."
        if steps := [each.name for each in diagnostics.operations if each.state is OperationState.RUNNING]:
            sentence += f" It is in the step {first_few([repr(plain(name)) for name in steps])}."
        if job.progress is not None and job.progress.message:
            sentence += f" Its progress says: {plain(job.progress.message)!r}."
        if now - (diagnostics.leased_at or now) > _LONG_SECONDS * SECOND:
            sentence += (
                " If it makes no progress, an async handler of this worker may block the event loop, for "
                "example with `time.sleep`."
            )
    details: dict[str, Json] = {
        "worker_id": owner,
        "attempt": job.attempt,
        "since": optional(diagnostics.leased_at),
        "lease_expiry": at(expiry),
        "last_seen": at(last_seen),
    }
    return Reason(code, sentence, details)


def _cancel_requested(snapshot: Evidence, consequence: str) -> Reason:
    requests = snapshot.diagnostics.cancel_requests
    actor = requests[-1].actor if requests else None
    moment = requests[-1].at if requests else None
    source = by(actor)
    # The audit records only commands, so a request that it lacks came from the job's caller.
    if not requests and snapshot.diagnostics.calls.caller is not None:
        source = " because its caller no longer waits for it"
    return Reason(
        ReasonCode.CANCEL_REQUESTED,
        f"Cancellation was requested{source}{when(moment)}. {consequence}",
        {"actor": actor, "at": optional(moment)},
    )


# --- Without a job


def _unknown(snapshot: Evidence) -> Reason:
    job_id = snapshot.job_id
    search = f"To search the log: {suggest('history', job_id, from_log=True)}."
    if snapshot.behind is None:
        causes = "It was never enqueued, an engine has refused it, or it was purged."
        return Reason(ReasonCode.UNKNOWN_JOB, f"There is no job {job_id}. {causes} {search}", {})
    is_explained = snapshot.lag is not None or snapshot.engine in {EngineState.ABSENT, EngineState.BEHIND}
    cause = "" if is_explained else f"{snapshot.behind} "
    return Reason(ReasonCode.MAY_ARRIVE, f"The job {job_id} may still be on its way. {cause}{search}", {})


# --- What makes the answer inexact


def _clock_ahead(snapshot: Evidence, job: JobRecord) -> Iterator[Reason]:
    ahead = (job.updated_at - snapshot.now) / SECOND
    if job.state.is_terminal or ahead <= 1:
        return
    yield Reason(
        ReasonCode.CLOCK_AHEAD,
        f"Partition {snapshot.partition} was {span(snapshot.now, job.updated_at)} ahead of this host's clock "
        "when the job last changed, so the times above are off by that much. Until the clocks agree, due "
        "times and deadlines come early, and retries take up to twice as long. Check NTP on all hosts.",
        {"partition": snapshot.partition, "ahead_seconds": ahead},
    )


def _projection_behind(snapshot: Evidence) -> Iterator[Reason]:
    lag = snapshot.lag
    if lag is None:
        return
    age = "" if lag.oldest is None else f" (the oldest is from {ago(lag.oldest, snapshot.now)})"
    yield Reason(
        ReasonCode.PROJECTION_BEHIND,
        f"This answer may be outdated: Postgres is {plural(lag.events, 'event')} behind the log in partition "
        f"{lag.partition}{age}. A handler that reads jobs waits until Postgres has caught up, and holds its "
        "slot meanwhile. Check that `tidelog projector` runs.",
        {"partition": lag.partition, "events": lag.events, "oldest": optional(lag.oldest)},
    )
