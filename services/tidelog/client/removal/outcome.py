"""What the removal of a tenant reports: its progress, its result, and why it cannot continue."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from tidelog.util.formatting import first_few, plural
from tidelog.util.shell import suggest
from tidelog_events.errors import TidelogError
from tidelog_events.started_for import UNDO_FOR, started_for_tag

MAX_NAMED: Final = 100
"""How many jobs a list in a `TenantRemoval` names."""

RemovalPhase: TypeAlias = Literal["plan", "cancel", "undo", "purge", "done"]
Obstacle: TypeAlias = Literal["own-job", "declared", "needed", "arriving", "running", "undoing", "failed"]


@dataclass(frozen=True, slots=True)
class TenantRemoval:
    """What `Client.remove_tenant` has found, and what it has done so far. A list names at most 100 jobs.

    Attributes:
        key: the tenant's concurrency key.
        phase: `"plan"` after a dry run, and `"done"` after a removal. In between, it is `"cancel"`, `"undo"`
            or `"purge"`.
        jobs: how many jobs the tenant had in each queue when the call began.
        unfinished: how many of them had not ended.
        schedules: the ids of its schedules.
        controls: the queues in which the key had a pause, a limit, a rate or a weight. `"*"` is a suspension.
        cancelled: how many jobs this call has cancelled or asked to stop.
        waiting_for: how many running jobs, compensating jobs or undos it waits for at the moment.
        purged: how many jobs it has purged, including the `kept` ones.
        kept: purged jobs that a job of somebody else still needs. Engines delete them when that job ends.
        other_keys: jobs that the tenant's jobs have started with another key. They are not removed.
        other_schedules: the same for schedules.
        cancelled_children: jobs of others that end because their caller is a job of the tenant.
        released: jobs of others that no longer wait for the tenant's jobs, as a dependent or a batch with the
            mode OnAnyTerminal, or in the line of an order key.
        is_known: whether the key was `found`, has usage, or was removed before. If not, it may be misspelt.
            It is set when the call ends.
        remains: after a removal, sentences that say what the log, the archive and other tables still hold.
    """

    key: str
    phase: RemovalPhase = "plan"
    jobs: Mapping[str, int] = field(default_factory=dict)
    unfinished: int = 0
    schedules: tuple[str, ...] = ()
    controls: tuple[str, ...] = ()
    cancelled: int = 0
    waiting_for: int = 0
    purged: int = 0
    kept: tuple[str, ...] = ()
    other_keys: tuple[str, ...] = ()
    other_schedules: tuple[str, ...] = ()
    cancelled_children: tuple[str, ...] = ()
    released: tuple[str, ...] = ()
    is_known: bool = True
    remains: tuple[str, ...] = ()

    @property
    def found(self) -> bool:
        """Whether the key had a job, a schedule or a control."""
        return bool(self.jobs or self.schedules or self.controls)


class TenantNotRemoved(TidelogError):
    """`Client.remove_tenant` cannot continue. The message names the remedy, after which you repeat the call.

    Attributes:
        obstacle: `"own-job"` if a job of the tenant has made the call, `"declared"` if code declares one of
            its schedules, `"needed"` if a job of somebody else would fail, `"arriving"` if jobs keep
            arriving, `"running"` if handlers do not stop, `"undoing"` if undos do not end, and `"failed"` if
            an undo, or a job that it has started, has failed.
        ids: the first 100 jobs or schedules that are in the way.
    """

    def __init__(self, key: str, obstacle: Obstacle, problem: str, ids: Sequence[str] = ()) -> None:
        super().__init__(f"The tenant {key!r} was not removed. {problem}")
        self.obstacle = obstacle
        self.ids = tuple(ids[:MAX_NAMED])


def called_by_own_job(key: str) -> TenantNotRemoved:
    """The error for a handler that would cancel itself."""
    problem = (
        "The calling job belongs to this tenant, so it would cancel itself. Remove the tenant from a job "
        "that neither has its concurrency key nor was started by one of its jobs."
    )
    return TenantNotRemoved(key, "own-job", problem)


def declared_schedules(key: str, ids: Sequence[str]) -> TenantNotRemoved:
    """The error for schedules that the next worker would put again."""
    problem = (
        f"An application has declared {plural(len(ids), 'schedule')} of it, which its workers would put "
        f"again: {first_few(ids)}. Delete the declaration from the code, and deploy. If a schedule remains, "
        f"remove it with {suggest('unschedule', ids[0])}."
    )
    return TenantNotRemoved(key, "declared", problem, ids)


def needed_by_others(key: str, awaited: Mapping[str, str]) -> TenantNotRemoved:
    """The error for the jobs of others that a cancel would harm. `awaited` has the job that each needs."""
    pairs = [f"{waiter} waits for {job_id}" for waiter, job_id in awaited.items()]
    problem = (
        f"Cancelling its jobs would cancel or fail {plural(len(pairs), 'job')} without its key: "
        f"{first_few(pairs)}. Let the tenant's jobs finish, or accept that with "
        f"{suggest('cancel', next(iter(awaited.values())))}, or for all of them with "
        f"{suggest('cancel', concurrency_key=key)}."
    )
    return TenantNotRemoved(key, "needed", problem, list(awaited))


def jobs_keep_arriving(key: str) -> TenantNotRemoved:
    """The error for a tenant for which somebody still enqueues."""
    problem = (
        "New jobs keep arriving for it. Stop the application, source or handler that enqueues them. "
        f"{suggest('jobs', concurrency_key=key)} lists the newest first."
    )
    return TenantNotRemoved(key, "arriving", problem)


def handlers_still_run(key: str, ids: Sequence[str], timeout: float) -> TenantNotRemoved:
    """The error for handlers that ignore their cancellation."""
    problem = (
        f"After {timeout:g} s, {plural(len(ids), 'job')} that it has asked to stop still ran: "
        f"{first_few(ids)}. Wait until the handlers return, or restart their workers."
    )
    return TenantNotRemoved(key, "running", problem, ids)


def undos_do_not_end(key: str, ids: Sequence[str], timeout: float, why: str) -> TenantNotRemoved:
    """The error for undos that make no progress. `why` explains the first job, or is empty."""
    problem = (
        f"For {timeout:g} s, none of these undos and compensating jobs has ended: {first_few(ids)}. "
        f"{why or 'Each needs a worker, and a queue that is not paused.'} "
        "If an undo is slow or waits for a retry, allow a longer timeout. If undos have started jobs that "
        f"need not run, cancel these with {suggest('cancel', tag=f'{UNDO_FOR}={started_for_tag(key)[1]}')}."
    )
    return TenantNotRemoved(key, "undoing", problem, ids)


def undos_have_failed(key: str, ids: Sequence[str]) -> TenantNotRemoved:
    """The error for dead letters whose undos have not succeeded, or that an undo has started."""
    problem = (
        f"A failure has stopped the undoing at {plural(len(ids), 'job')}: {first_few(ids)}. "
        f"{suggest('why', ids[0])} names the cause. Repair it, and if an undo has started the job, run "
        f"{suggest('requeue', ids[0])}. Or give the job up with "
        f"{suggest('purge', ids[0], drop_undos=True)}."
    )
    return TenantNotRemoved(key, "failed", problem, ids)
