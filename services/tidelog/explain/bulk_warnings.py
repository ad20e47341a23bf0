"""What an operator should know before an action on many jobs, for the command line and the dashboard."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tidelog.util.formatting import plural
from tidelog_events.instants import Instant
from tidelog_events.states import TERMINAL_STATES, WAITING_STATES, JobState
from tidelog_postgres.errors import ProjectionRefused, QueryTimeout
from tidelog_projections.read import jobs
from tidelog_projections.read.job_traits import Trait, count_with
from tidelog_projections.read.jobs import JobCount, JobFilter, possible_states

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

WARNINGS: Final[dict[str, dict[Trait, str]]] = {
    "cancel": {
        Trait.LACKS_UNDOS: "A job with steps but without recorded undos undoes nothing.",
        Trait.HAS_UNDOS: "A job with recorded undos runs them before it ends as Cancelled.",
        Trait.CHILD_BUT_NO_UNDO: "Cancelling a child fails its call, unless its caller is cancelled too.",
    },
    "requeue": {
        Trait.CHILD: "The caller of a child may have done the work in another way. If the caller has failed "
        "too, requeue the caller instead.",
        Trait.OLDER_OF_KEY: "A job runs although a newer job has had its unique key, unless it is known to "
        "be part of a debounce.",
    },
    "rerun": {
        Trait.STARTED_BY_JOB: "A child or a follow-up is started twice if the job that has started it "
        "is rerun too.",
        Trait.HAS_STEPS: "The copy of a job with steps repeats every step and call, with new "
        "idempotency keys.",
    },
    "purge": {
        Trait.HAS_UNDOS: "A dead letter is not deleted if its undos would be lost. Cancel it to run them.",
        Trait.STOPS_LINE: "Deleting a dead letter that stops its order key starts the jobs behind it.",
    },
    "reschedule": {
        Trait.IS_PLANNED: "A job that sleeps or is planned for a later time now runs earlier, and its due "
        "time is lost."
    },
}
_STARTS_WAITERS: Final = (
    "Cancelling a job may start the jobs that wait for it, since these filters leave out AwaitingParent jobs."
)


def spared_note(action: str, number: int) -> str:
    """Why an action leaves some jobs alone."""
    reason = (
        "they are undos or work for one" if action == "cancel" else "newer jobs have had their unique key"
    )
    return f"Left alone, because {reason}: {number:,}."


async def count_if_known(projection: Projection, filters: JobFilter, trait: Trait) -> JobCount:
    """How many jobs have a trait. The role may lack a right for this that the action does not need."""
    try:
        return await projection.read(count_with, filters, trait)
    except ProjectionRefused, QueryTimeout:
        return JobCount(0, is_exact=False)


async def bulk_warnings(
    projection: Projection, action: str, filters: JobFilter, due: Instant | None = None
) -> list[str]:
    """The warnings that concern some of the jobs, or may do so.

    `filters` has the states of the action. A reschedule passes its new `due` time, or now if that is later.
    """
    if not possible_states(filters):
        cause = (
            "a worker finds only running jobs"
            if filters.worker_id
            else "retries finds only jobs that have not ended"
        )
        return [f"No job can match, because a filter for {cause}."]
    if filters.since and filters.until and filters.since >= filters.until:
        return ["No job can match, because the period does not begin before its end."]
    warnings, by_trait = [], WARNINGS.get(action, {})
    if action == "cancel" and all(state.is_terminal for state in filters.states):
        warnings.append("A dead letter without undos cannot be cancelled.")
    elif action == "cancel" and (
        filters.retrying or JobState.AWAITING_PARENT not in possible_states(filters)
    ):
        by_trait = by_trait | {Trait.IS_AWAITED: _STARTS_WAITERS}
    elif due is not None:
        filters = replace(filters, since=Instant(max(due + 1, filters.since or due)))
    elif action == "purge" and await _finds_only_waiting(projection, filters):
        return ["The filters match only jobs that have not ended. To remove waiting jobs, use cancel."]
    for trait, warning in by_trait.items():
        count = await count_if_known(projection, filters, trait)
        if count.number:
            least = "" if count.is_exact else "at least "
            warnings.append(f"{warning} The filters match {least}{plural(count.number, 'such job')}.")
        elif not count.is_exact:
            warnings.append(f"{warning} It is unknown whether the filters match such jobs.")
    return warnings


async def _finds_only_waiting(projection: Projection, filters: JobFilter) -> bool:
    return (
        set(filters.states) == TERMINAL_STATES
        and await projection.read(jobs.count, filters) == JobCount(0)
        and (await projection.read(jobs.count, replace(filters, states=tuple(WAITING_STATES)))).number > 0
    )
