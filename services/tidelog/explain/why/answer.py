"""The answer to "why is this job not running?": one or more reasons, the most important first."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from tidelog_events.identity import JobId
from tidelog_events.instants import Instant, format_instant
from tidelog_events.jsontext import Json
from tidelog_events.states import JobState


class ReasonCode(StrEnum):
    """Why a job is not running, or that it is. New codes may be added: show the sentence of an unknown one.

    Each code lists what its `details` hold.
    """

    UNKNOWN_JOB = "unknown_job"
    """There is no job with this id."""
    MAY_ARRIVE = "may_arrive"
    """Postgres lacks the job, but it may be on its way, because an engine or a projector is behind."""
    PURGED = "purged"
    """It ended, and only the archive has it. `state`, `terminal_at`, `terminal_cause`, `purged_at`."""
    NO_ENGINE = "no_engine"
    """No engine serves the job's partition, or a handler in `tidelog up` blocks the process. `partition`."""
    ENGINE_BEHIND = "engine_behind"
    """Commands wait in the log for the engine of the job's partition. `partition`."""
    OPEN_TRANSACTION = "open_transaction"
    """On Kafka, a transaction stays open and holds back the records of the job's queue. Of the oldest one:
    `topic`, `partition`, and its least age in `seconds`."""
    QUEUE_PAUSED = "queue_paused"
    """The queue is paused. `queue`, `paused_by`, `paused_at`, and `paused_until` for a timed pause."""
    KEY_PAUSED = "key_paused"
    """Its concurrency key is paused. `key`, and the details of `queue_paused`. `queue` is `*` for all."""
    JOB_PAUSED = "job_paused"
    """The job itself is paused. `paused_by`, `paused_at`."""
    NOT_DUE = "not_due"
    """The job is due later. `due_time`, `attempt`; `last_error` if it is a retry."""
    AWAITING_PARENTS = "awaiting_parents"
    """Some parents have not ended. `parents_remaining`, and these `parents`: [{`job_id`, `state`}]."""
    AWAITING_SIGNAL = "awaiting_signal"
    """Its signal has not come. `key`, `queue`, `timeout_seconds`. In `ctx.wait_for`: `name`, `timeout_at`."""
    SNOOZED = "snoozed"
    """Its handler raised `Snooze`. `due_time`."""
    SLEEPING = "sleeping"
    """Its handler is in `ctx.sleep`, or has a call with a time limit. `name`, `due_time`. In the pause before
    the next try of a step, also the details of `step_failing`."""
    STEP_FAILING = "step_failing"
    """A step has failed, and its next try is due or runs. `step`, `failed_tries`, `last_error`."""
    AWAITING_CALLS = "awaiting_calls"
    """Its handler is in `ctx.call`. `left`, `calls`: [{`name`, `job_id`, `state`}], at most 16."""
    CALL_CYCLE = "call_cycle"
    """It waits for itself, through calls and order keys. Cancelling the `holder` of a key breaks that.
    The search ends after 100 jobs."""
    CALLED = "called"
    """A job has called it. `name`; `job_id` and `state` of the caller; `topmost`: the job to requeue,
    which is the highest caller that its failure has dead-lettered."""
    AWAITING_MEMBERS = "awaiting_members"
    """The batch is open, or members have not ended. `open`, `left`, `members`: [{`job_id`, `state`}], at most
    16, and `in_cycle`: a member that itself waits for the batch."""
    AWAITING_TURN = "awaiting_turn"
    """Earlier jobs with its order key have not ended. `order_key`, `ahead`: how many, at most 1,000,
    `first`: {`job_id`, `state`}."""
    ORDER_STOPPED = "order_stopped"
    """The first job with its order key is dead-lettered or quarantined. Details as for `awaiting_turn`."""
    AWAITING_REPLACED = "awaiting_replaced"
    """An older job with its unique key has not ended. `unique_key`, `job_id`."""
    LIMIT_REACHED = "limit_reached"
    """The queue has reached its concurrency limit. `queue`, `limit`, `leased`,
    `jobs`: [{`job_id`, `worker_id`, `lease_expiry`}], at most 16."""
    KEY_LIMIT_REACHED = "key_limit_reached"
    """Too many jobs with the same `concurrency_key` run. `queue`, `key`, `limit`. For a limit of its own,
    also `set_by` and `set_at`."""
    RATE_LIMITED = "rate_limited"
    """The queue has a rate limit, and other due jobs may come first. `queue`, `limit`, `window_seconds`."""
    KEY_RATE_LIMITED = "key_rate_limited"
    """Its `concurrency_key` has a rate limit. `window_seconds`, and the details of `key_limit_reached`."""
    NO_WORKER = "no_worker"
    """No live worker serves the queue. `queue`, `within_seconds` (0), `other_workers` (of other queues)."""
    WORKERS_BUSY = "workers_busy"
    """All workers of the queue are busy. `queue`, `workers`."""
    WORKERS_REST = "workers_rest"
    """Some workers only fail jobs of this type, and leave them to the others. `queue`, `workers`."""
    HANDLERS_HANG = "handlers_hang"
    """Handlers did not stop after their timeout in the last hour, and block the queue's workers. `queue`,
    `handlers`: [{`wire_name`, `attempts`}]."""
    SOON = "soon"
    """The job is due, and waits for a free worker or a rate limit. `queue`, `ahead`: due jobs before it,
    `due_time`."""
    RUNNING = "running"
    """A worker runs the job. `worker_id`, `attempt`, `since`, `lease_expiry`, `last_seen` of the worker."""
    WORKER_SILENT = "worker_silent"
    """The lease was not renewed when that was due. Details as for `running`."""
    LEASE_OVERDUE = "lease_overdue"
    """The lease has ended, and no engine has renewed or expired it yet. Details as for `running`."""
    CANCEL_REQUESTED = "cancel_requested"
    """The worker was asked to stop the job. `actor`, `at`."""
    UNDOING = "undoing"
    """The job was cancelled, and runs its undos first. `undos`: the names of those that are left."""
    ENDED = "ended"
    """The job has ended. `state`, `terminal_at`, `terminal_cause`."""
    CLOCK_AHEAD = "clock_ahead"
    """The partition was ahead of this host's clock, so due times come early, and retries and lease expiries
    are late. `partition`, `ahead_seconds`."""
    PROJECTION_BEHIND = "projection_behind"
    """Postgres is behind the log, so the answer may be outdated. `partition`, `events`, `oldest`."""


@dataclass(frozen=True, slots=True)
class Reason:
    """One reason.

    Attributes:
        code: identifies the reason, for programs.
        sentence: explains it to people, and says what to do.
        details: see `ReasonCode`. Times are RFC 3339.
    """

    code: ReasonCode
    sentence: str
    details: Mapping[str, Json]


@dataclass(frozen=True, slots=True)
class Why:
    """The answer for one job.

    Attributes:
        job_id: the job.
        state: None if there is no such job.
        as_of: the time of the answer.
        reasons: all that apply, the most important first; never empty.
    """

    job_id: JobId
    state: JobState | None
    as_of: Instant
    reasons: tuple[Reason, ...]

    @property
    def code(self) -> ReasonCode:
        """The code of the first reason."""
        return self.reasons[0].code

    @property
    def sentence(self) -> str:
        """The sentence of the first reason."""
        return self.reasons[0].sentence

    def has(self, code: ReasonCode) -> bool:
        """Whether a reason with this code applies."""
        return any(reason.code is code for reason in self.reasons)

    def to_json(self) -> dict[str, Json]:
        """The document that `tidelog why --json` prints."""
        reasons: list[Json] = [
            {"code": reason.code.value, "sentence": reason.sentence, "details": dict(reason.details)}
            for reason in self.reasons
        ]
        return {
            "job_id": self.job_id,
            "state": None if self.state is None else self.state.value,
            "as_of": format_instant(self.as_of),
            "reasons": reasons,
        }
