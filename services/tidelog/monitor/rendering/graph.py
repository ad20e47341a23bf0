"""Lays out the jobs of a workflow from left to right, with few crossing lines. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from tidelog_events.workflow_record import JobGroup

WIDTH: Final = 172
HEIGHT: Final = 44
_GAP: Final = 32
_ROW: Final = HEIGHT + 14
_SWEEPS: Final = 8


@dataclass(slots=True)
class Node:
    """A group of jobs. `x` and `y` are its upper left corner."""

    group: JobGroup
    x: float
    y: float


@dataclass(frozen=True, slots=True)
class Graph:
    """What to draw. `lines` are the paths of SVG that connect the nodes."""

    nodes: list[Node]
    lines: list[str]
    width: int
    height: int


def part_of(groups: Sequence[JobGroup], start: int, size: int) -> list[JobGroup]:
    """Some consecutive groups, numbered from 0, without their links to the others."""
    kept = range(start, min(start + size, len(groups)))
    return [
        JobGroup(
            group.name,
            group.jobs,
            {parent - start for parent in group.parents if parent in kept},
            {child - start: None for child in group.children if child in kept},
        )
        for group in groups[kept.start : kept.stop]
    ]


def draw(groups: Sequence[JobGroup]) -> Graph:
    """Place groups that come in the order of `WorkflowRecord.groups`.

    Each group is to the right of its parents. A column is sorted by the mean position of the neighbours.
    """
    columns: list[list[int]] = []
    column_of: list[int] = []
    for number, group in enumerate(groups):
        place = max((column_of[parent] + 1 for parent in group.parents), default=0)
        column_of.append(place)
        if place == len(columns):
            columns.append([])
        columns[place].append(number)
    rows = [float(columns[column_of[number]].index(number)) for number in range(len(groups))]
    for sweep in range(_SWEEPS):
        is_forward = sweep % 2 == 0
        for column in columns if is_forward else reversed(columns):
            wanted = {}
            for number in column:
                near = groups[number].parents if is_forward else groups[number].children
                wanted[number] = sum(rows[each] for each in near) / len(near) if near else rows[number]
            column.sort(key=wanted.__getitem__)
            _spread(column, wanted, rows)
    top = min(rows, default=0.0)
    nodes = [
        Node(group, column_of[number] * (WIDTH + _GAP) + 1, (rows[number] - top) * _ROW + 1)
        for number, group in enumerate(groups)
    ]
    lines = [_line(nodes[parent], node) for node in nodes for parent in sorted(node.group.parents)]
    height = max((node.y for node in nodes), default=0) + HEIGHT + 2
    return Graph(nodes, lines, len(columns) * (WIDTH + _GAP) - _GAP + 2, round(height))


def _spread(column: list[int], wanted: dict[int, float], rows: list[float]) -> None:
    """Put the nodes of a column where they want to be, at least one row apart."""
    for number in column:
        rows[number] = wanted[number]
    for above, below in pairwise(column):
        rows[below] = max(rows[below], rows[above] + 1)
    # Undo the mean shift, so that the column stays centred on its neighbours.
    shift = sum(rows[number] - wanted[number] for number in column) / len(column)
    for number in column:
        rows[number] -= shift


def _line(start: Node, end: Node) -> str:
    x1, y1, x2, y2 = start.x + WIDTH, start.y + HEIGHT / 2, end.x, end.y + HEIGHT / 2
    bend = x2 - _GAP / 2  # long lines bend at their end, so that they pass between the nodes
    curve = f"C{bend:.0f} {y1:.0f} {bend:.0f} {y2:.0f} {x2:.0f} {y2:.0f}"
    return f"M{x1:.0f} {y1:.0f} H{bend - _GAP / 2:.0f} {curve}"
