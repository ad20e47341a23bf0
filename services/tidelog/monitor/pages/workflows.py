"""Workflows: how far are they, and where did they break?"""

from typing import Final

from starlette.responses import Response

from tidelog.client.freshness import Writes
from tidelog.client.repairing import sentences_about_left
from tidelog.monitor.pages.job_list import with_arguments
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.graph import HEIGHT, WIDTH, draw, part_of
from tidelog.monitor.rendering.page import Page, Variables, action, page
from tidelog.monitor.security.access import Scope
from tidelog.util.formatting import plural
from tidelog_events.causes import CancelCause
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.workflow_record import JobGroup, WorkflowRecord
from tidelog_projections.read import jobs
from tidelog_projections.read.jobs import JobFilter
from tidelog_projections.tables import workflows

_MAX_NODES: Final = 60
"""In a larger workflow, similar jobs are drawn as one."""
_MAX_DRAWN: Final = 100
"""If there are still more nodes, only a part is drawn."""
_MAX_ROWS: Final = 200
_MAX_FAILURES: Final = 10
_NAMED_JOBS: Final = 2
"""A notice has room for this many of the jobs that a repair has left."""
_BEFORE: Final = 2
"""A part begins this many jobs before the current one."""
_STATES: Final = (
    JobState.DEAD_LETTERED,
    JobState.QUARANTINED,
    JobState.LEASED,
    JobState.SCHEDULED,
    JobState.AWAITING_PARENT,
    JobState.CANCELLED,
    JobState.SUCCEEDED,
)
"""A node has the first state that one of its jobs has."""


@page("/workflows", "workflows.html", interval=2.0)
async def list_workflows(page: Page) -> Variables:
    """Workflows with their progress, the newest first."""
    projection = await page.connections.tables(Writes.NONE)
    after = page.request.query_params.get("after") or None
    return {"found": projection.read(workflows.page, after=after)}


@page("/workflows/{workflow_id:tidelog_text}", "workflow.html", interval=2.0)
async def workflow(page: Page) -> Variables:
    """One workflow as a graph, and as a table."""
    workflow_id = page.request.path_params["workflow_id"]
    projection = await page.connections.tables(Writes.NONE)
    found = await page.connections.find(None, lambda tables: tables.workflow(workflow_id))
    if found is None:
        raise Problem(404, f"No job has the workflow id {workflow_id}, or all have been deleted.")
    groups = found.groups(merge_similar=len(found.steps) > _MAX_NODES)
    named_jobs = list(found.steps.items())
    current = _current([_state_of(group) for group in groups])
    first_node = _start_of_part(current, len(groups), _MAX_DRAWN)
    first_row = _start_of_part(_current([job.state for _, job in named_jobs]), len(named_jobs), _MAX_ROWS)
    # The record of a very large workflow lacks some jobs, so its failures have their own query.
    failed = JobFilter(workflow_id=workflow_id, states=tuple(sorted(REQUEUEABLE_STATES)))
    return {
        "workflow": found,
        "graph": draw(part_of(groups, first_node, _MAX_DRAWN)),
        "current_node": current - first_node,
        "failures": with_arguments(page, projection.read(jobs.page, failed, limit=_MAX_FAILURES)),
        "is_whole": len(groups) <= _MAX_DRAWN,
        "rows": named_jobs[first_row : first_row + _MAX_ROWS],
        "first_row": first_row,
        "size": (WIDTH, HEIGHT),
        "state_of": _state_of,
        "is_broken": _is_broken(found),
    }


def _current(states: list[JobState]) -> int:
    """The index of the first failure, else of the first job that has not succeeded, else of the last."""
    failed = (number for number, state in enumerate(states) if state in REQUEUEABLE_STATES)
    unfinished = (number for number, state in enumerate(states) if state is not JobState.SUCCEEDED)
    return next(failed, next(unfinished, len(states) - 1))


def _start_of_part(current: int, count: int, size: int) -> int:
    """The index of the first of `size` jobs to show, so that they include the current one."""
    return max(min(current - _BEFORE, count - size), 0)


def _is_broken(workflow: WorkflowRecord) -> bool:
    """Whether a repair may find a job to requeue or to revive."""
    if any(workflow.counts[state] for state in REQUEUEABLE_STATES):
        return True
    cancelled = [job for job in workflow.steps.values() if job.state is JobState.CANCELLED]
    if len(cancelled) < workflow.counts[JobState.CANCELLED]:  # the record lacks some
        return True
    return any(CancelCause.parse(job.terminal_cause).is_revivable for job in cancelled)


def _state_of(group: JobGroup) -> JobState:
    states = {job.state for job in group.jobs}
    return next(state for state in _STATES if state in states)


def _workflow_id(page: Page) -> str:
    """The workflow of an action. Pages put it in the query, because browsers change line breaks in fields."""
    workflow_id = page.request.query_params.get("workflow_id", page.visit.form.get("workflow_id"))
    if workflow_id is None:
        raise Problem(422, "This form is damaged. Open the page again.")
    return workflow_id


@action("/workflow-actions/repair", scope=Scope.REQUEUE)
async def repair(page: Page) -> Response:
    """Requeue the dead-lettered and quarantined jobs, and revive the jobs that they cancelled."""
    client = await page.connections.client()
    done = await client.repair_workflow(_workflow_id(page), actor=page.visit.access.actor)
    counts = f"{plural(len(done.requeued), 'job')} requeued, {len(done.revived)} wait for them again."
    return page.back(" ".join([counts, *sentences_about_left(done, _NAMED_JOBS)]))


@action("/workflow-actions/cancel", scope=Scope.CANCEL)
async def cancel(page: Page) -> Response:
    """Cancel all jobs that have not ended."""
    client = await page.connections.client()
    done = await client.cancel_workflow(_workflow_id(page), actor=page.visit.access.actor)
    return page.back(f"{plural(len(done), 'job')} cancelled, or asked to stop if running.")
