"""What can be done to all jobs of a list: the actions, their options and their result."""

from collections.abc import Callable, Collection, Sequence, Set
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final, TypedDict

from tidelog.client.errors import InvalidCommand
from tidelog_events.causes import CancelCause
from tidelog_events.commands import Cancel, Purge, Requeue, Reschedule, Revive
from tidelog_events.identity import JobId, is_generated
from tidelog_events.replies import InvalidReply, Reply, Result
from tidelog_events.states import REQUEUEABLE_STATES, TERMINAL_STATES, WAITING_STATES, JobState
from tidelog_projections.read.job_traits import Trait
from tidelog_projections.read.jobs import JobFilter, JobOrder, JobSummary

MAX_SKIPPED: Final = 100
"""How many jobs a `BulkResult` names."""


class BulkOptions(TypedDict, total=False):
    """The keyword arguments of `JobList.cancel`, and of the other actions on a list."""

    actor: str | None
    limit: int | None
    after: str | None
    dry_run: bool
    snapshot: str | None
    bulk_id: str | None
    on_progress: Callable[[BulkResult], object] | None
    timeout: float | timedelta


@dataclass(frozen=True, slots=True)
class BulkResult:
    """What an action did to the jobs of a list.

    Attributes:
        matched: how many jobs were found, without the `newer` and the `spared` ones.
        done: how many of them were cancelled (or asked to stop), requeued, revived, rescheduled, purged or
            copied.
        changed: how many had changed since they were read, or since the `snapshot`. Nothing happened to them.
        refused: how many an engine refused, for example to requeue, because their unique key is taken.
            For a rerun, also the jobs that already have their copy (`Duplicate`) or cannot be copied
            (`Invalid`).
        skipped: the first 100 jobs that had changed or were refused, with the result.
        after: continue here to find the next jobs. None if there are no more.
        bulk_id: the prefix of the command ids. Use it to find them in the table `audit`.
        newer: how many jobs match now, but have arrived or changed since the `snapshot`. Nothing happened to
            them. A cancel without a `snapshot` counts those that have joined the list since it began.
        snapshot: after a dry run, a token for the jobs that it has counted. Otherwise None.
        spared: how many jobs were left alone so as to do no harm: undos by a cancel, and older changes of a
            debounce by a requeue, a revive or a rerun.
        done_before: how many of the `refused` jobs needed nothing, since they had their copy already. If jobs
            are named on the command line, also those that were cancelled already.
    """

    matched: int = 0
    done: int = 0
    changed: int = 0
    refused: int = 0
    skipped: tuple[tuple[JobId, Result], ...] = ()
    after: str | None = None
    bulk_id: str = ""
    newer: int = 0
    snapshot: str | None = None
    spared: int = 0
    done_before: int = 0


@dataclass(frozen=True, slots=True)
class BulkAction:
    """What can be done to all jobs of a list.

    Attributes:
        name: also the method of `JobList`.
        command: what is sent about each job. None for a rerun, which enqueues copies.
        states: the states of the jobs to which it applies.
        done: the results if it had an effect.
        refused: the results if it did not apply.
        default_states: the states to use if the list names none. Empty means all of `states`.
        joins_lines: whether it may put jobs at the end of the line of their order key.
        spares: the jobs that it leaves alone, unless they are named by their ids.
    """

    name: str
    command: type[Cancel | Requeue | Revive | Reschedule | Purge] | None
    states: frozenset[JobState]
    done: Set[Result]
    refused: Set[Result]
    default_states: tuple[JobState, ...] = ()
    joins_lines: bool = False
    spares: Trait | None = None

    def applies_to(self, job: JobSummary) -> bool:
        """Whether it is meant for a job that is in one of its states."""
        return self.command is not Revive or CancelCause.parse(job.terminal_cause).is_revivable

    def keeps_key(self, job: JobSummary) -> bool:
        """Whether the command needs `keep_key`, so that a repeated enqueue does not do the job's work twice.

        An id that Tidelog has generated is never kept.
        """
        has_own_key = not is_generated(job.job_id.partition("/")[2])
        return self.command is Purge and job.state is JobState.SUCCEEDED and has_own_key

    def waits_for_list(self, job: JobSummary) -> bool:
        """Whether the command for a job is sent only when the whole list has been read.

        A later page may have an earlier job of its order key, or its parent. A new due time would move the
        job within the list.
        """
        return self.command in (Revive, Reschedule) or (self.joins_lines and job.order_key is not None)


CANCEL: Final = BulkAction(
    "cancel",
    Cancel,
    frozenset(JobState) - TERMINAL_STATES,
    {Result.CANCELLED_IMMEDIATELY, Result.CANCELLATION_REQUESTED},
    {Result.NOT_CANCELLABLE},
    spares=Trait.UNDO,
)
REQUEUE: Final = BulkAction(
    "requeue",
    Requeue,
    REQUEUEABLE_STATES,
    {Result.REQUEUED},
    {Result.NOT_REQUEUEABLE},
    joins_lines=True,
    spares=Trait.SUPERSEDED,
)
PURGE: Final = BulkAction("purge", Purge, TERMINAL_STATES, {Result.PURGED}, {Result.NOT_PURGEABLE})
RERUN: Final = BulkAction(
    "rerun",
    None,
    TERMINAL_STATES,
    {Result.OK},
    {Result.DUPLICATE, Result.CONFLICT, Result.INVALID},
    default_states=(JobState.SUCCEEDED,),
    joins_lines=True,
    spares=Trait.SUPERSEDED,
)
ACTIONS: Final = {action.name: action for action in (CANCEL, REQUEUE, RERUN, PURGE)}
"""The actions that the monitor offers."""
REVIVE: Final = BulkAction(
    "revive",
    Revive,
    frozenset({JobState.CANCELLED}),
    {Result.REVIVED},
    {Result.NOT_REVIVABLE},
    spares=Trait.SUPERSEDED,
)
RESCHEDULE: Final = BulkAction(
    "reschedule", Reschedule, WAITING_STATES, {Result.RESCHEDULED}, {Result.NOT_RESCHEDULABLE}
)


def narrow(filters: JobFilter, action: BulkAction, *, oldest_first: bool = False) -> JobFilter:
    """The jobs to which an action applies.

    By default the latest come first: a job that changes moves to the start, so that it is not found again.
    A reschedule begins with the earliest, so that it also finds the jobs that are retried while it reads.
    So does a revive, because parents were cancelled before their dependents.
    """
    states = tuple(
        sorted(action.states.intersection(filters.states or action.default_states or action.states))
    )
    if action is CANCEL and not states:  # dead letters run their undos, but only if they were asked for
        states = tuple(sorted(REQUEUEABLE_STATES.intersection(filters.states)))
    if not states:
        advice = ". To remove jobs that have not ended, use cancel" if action is PURGE else ""
        raise InvalidCommand(
            "states",
            f"jobs that are {' or '.join(filters.states)} cannot be affected by {action.name}. It "
            f"applies to {', '.join(sorted(action.states))}{advice}",
        )
    is_ascending = oldest_first or action in (RESCHEDULE, REVIVE)
    return replace(filters, states=states, order=JobOrder.EARLIEST if is_ascending else JobOrder.LATEST)


def add_results(
    total: BulkResult, action: BulkAction, jobs: Collection[JobId], results: Sequence[Result]
) -> BulkResult:
    """The result after some more jobs. A dry run may have no `results` for them."""
    skipped = [pair for pair in zip(jobs, results, strict=False) if pair[1] not in action.done]
    changed = results.count(Result.CHANGED)
    return replace(
        total,
        matched=total.matched + len(jobs),
        done=total.done + len(results) - len(skipped),
        changed=total.changed + changed,
        refused=total.refused + len(skipped) - changed,
        done_before=total.done_before + results.count(Result.DUPLICATE),
        skipped=(*total.skipped, *skipped)[:MAX_SKIPPED],
    )


def check_key_was_kept(reply: Reply) -> None:
    """Raise `InvalidCommand` if an engine of the release before has refused a purge with `keep_key`."""
    if isinstance(reply, InvalidReply) and reply.field == "keep_key":
        raise InvalidCommand(
            reply.field,
            "an engine of release 0.11.0 cannot keep the keys of succeeded jobs, so it has not purged these "
            "jobs. Repeat the purge when all engines are upgraded",
        )
