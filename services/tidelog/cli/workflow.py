"""`tidelog workflow`: shows a workflow as a graph, repairs or cancels it."""

from collections import Counter
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.common import open_tables, read_settings
from tidelog.cli.console import print_json, print_line
from tidelog.cli.exits import CommandFailed, ExitCode, UsageError
from tidelog.cli.options import ActorOption, JsonOption, TimeoutOption
from tidelog.runtime.connections import open_client
from tidelog_events.states import REQUEUEABLE_STATES, JobState

if TYPE_CHECKING:
    from tidelog.client.building.workflow import Repair
    from tidelog_events.workflow_record import JobGroup, WorkflowRecord

_MAX_ROWS: Final = 30
_MAX_LANES: Final = 12
"""Beyond either limit, jobs of the same type that wait for the same jobs share a row."""
_COLUMNS: Final = 80
_SYMBOLS: Final = {
    JobState.DEAD_LETTERED: "✗",
    JobState.QUARANTINED: "✗",
    JobState.LEASED: "●",
    JobState.SCHEDULED: "○",
    JobState.AWAITING_PARENT: "○",
    JobState.CANCELLED: "-",
    JobState.SUCCEEDED: "✓",
}
"""What needs attention comes first. A row of several jobs has the first symbol that applies."""
_CORNERS: Final = {
    (True, False, True): "├",
    (True, False, False): "└",
    (False, True, True): "┤",
    (False, True, False): "┘",
    (False, False, True): "┼",
    (False, False, False): "┴",
}
"""The junction of a lane with a row's line, by whether the lane is first, is last, and continues below."""


async def workflow(
    workflow_id: Annotated[
        str, typer.Argument(metavar="ID", help="Id of the workflow, such as `import:42`.")
    ],
    actor: ActorOption,
    repair: Annotated[
        bool, typer.Option("--repair", help="Requeue its failures, and revive the jobs that they cancelled.")
    ] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel all jobs that have not ended.")] = False,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Show the jobs of a workflow as a graph, repair it or cancel it."""
    if repair and cancel:
        raise UsageError("Use either --repair or --cancel.")
    settings = read_settings()
    async with open_tables(settings, with_subject=lambda tables: tables.workflow(workflow_id)) as projection:
        found = await projection.workflow(workflow_id)
    if found is None:
        raise CommandFailed("NotFound", f"No job has the workflow id {workflow_id!r}, or all were purged.")
    if not (repair or cancel):
        if as_json:
            print_json(found)
            return
        for line in draw(found):
            print_line(line)
        return
    async with open_client(settings, reads=True) as client:
        if repair:
            repaired = await client.repair_workflow(workflow_id, actor=actor, timeout=timeout)
            _print_repair(repaired, as_json)
            if repaired.left:
                raise typer.Exit(ExitCode.FAILED)
            return
        cancelled = await client.cancel_workflow(workflow_id, actor=actor, timeout=timeout)
    if as_json:
        print_json({"cancelled": cancelled})
    else:
        print_line(f"{len(cancelled)} cancelled")


def _print_repair(repair: Repair, as_json: bool) -> None:
    from tidelog.client.repairing import sentences_about_left

    if as_json:
        print_json({"requeued": repair.requeued, "revived": repair.revived, "left": dict(repair.left)})
        return
    counts = f"{len(repair.requeued)} requeued, {len(repair.revived)} revived"
    print_line(f"{counts}, {len(repair.left)} left" if repair.left else counts)
    for sentence in sentences_about_left(repair, _MAX_ROWS):
        print_line(sentence)


def draw(workflow: WorkflowRecord) -> list[str]:
    """The lines that show a workflow: its counts, and then each job below those that it waits for."""
    size = len(workflow.steps)
    rows = workflow.groups(merge_similar=size > _MAX_ROWS)
    graph = _graph(rows)
    if max(len(lanes) for _, lanes in graph) > 2 * _MAX_LANES:
        rows = workflow.groups(merge_similar=True)
        graph = _graph(rows)
    width = max(len(lanes) for _, lanes in graph)
    names = max(len(row.name) for row in rows)
    counts = ", ".join(f"{count} {state}" for state, count in workflow.counts.items() if count)
    lines = [f"{workflow.workflow_id}: {counts}", ""]
    for row, lanes in graph:
        line = f"{lanes:{width}}  {row.name:{names}}  {_status(row)}"
        lines.append(line if len(line) <= _COLUMNS else f"{line[: _COLUMNS - 1]}…")
    hidden = sum(workflow.counts.values()) - size
    return [*lines, f"… and {hidden} more jobs"] if hidden > 0 else lines


def _graph(rows: list[JobGroup]) -> list[tuple[JobGroup, str]]:
    """The rows, each with the lines that connect it, as `git log --graph` draws commits.

    A row is drawn as soon as its parents are, so that chains stay together. Its column stays open until all
    its children are drawn.
    """
    graph: list[tuple[JobGroup, str]] = []
    columns: list[set[int]] = []  # for each column, the children that are still to be drawn
    undrawn_parents = [len(row.parents) for row in rows]
    ready = [number for number, row in enumerate(rows) if not row.parents][::-1]
    while ready:
        number = ready.pop()
        row = rows[number]
        joined = [column for column, children in enumerate(columns) if number in children]
        for column in joined:
            columns[column].discard(number)
        columns.append(set())
        own = next(
            column
            for column, children in enumerate(columns)
            if not children and column >= min(joined, default=0)
        )
        graph.append((row, _lanes(columns, own, joined, _symbol(row))))
        columns[own] = set(row.children)
        while columns and not columns[-1]:
            columns.pop()
        for child in reversed(row.children):
            undrawn_parents[child] -= 1
            if not undrawn_parents[child]:
                ready.append(child)
    return graph


def _lanes(columns: list[set[int]], own: int, joined: list[int], symbol: str) -> str:
    """The symbol of a row, the lanes of its parents that lead to it, and those that pass by."""
    first, last = min([own, *joined]), max([own, *joined])
    text = ""
    for column, children in enumerate(columns):
        if column == own:
            text += symbol
        elif column in joined:
            text += _CORNERS[column == first, column == last, bool(children)]
        elif children:
            text += "│"
        else:
            text += "─" if first < column < last else " "
        text += "─" if first <= column < last else " "
    return text.rstrip()


def _symbol(row: JobGroup) -> str:
    states = {job.state for job in row.jobs}
    return next(symbol for state, symbol in _SYMBOLS.items() if state in states)


def _status(row: JobGroup) -> str:
    """The states of the jobs, and why one was dead-lettered or quarantined."""
    states = Counter(job.state for job in row.jobs)
    text = ", ".join(
        f"{states[state]} {state}" if len(states) > 1 else state for state in _SYMBOLS if state in states
    )
    causes = (job.terminal_cause for job in row.jobs if job.state in REQUEUEABLE_STATES)
    cause = next(causes, None)
    return text if not cause else f"{text}: {cause.splitlines()[0]}"
