"""Lays out the jobs of a workflow from left to right, with few crossing lines. It does no I/O.

No line passes behind a node. Lines bend only in the gaps between the columns, and cross a column in a
horizontal *lane* that is free of nodes. All long lines of a parent share one lane, so the size of the drawing
does not depend on their length.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from tidelog_events.workflow_record import JobGroup

WIDTH: Final = 172
HEIGHT: Final = 44
_GAP: Final = 32
_COLUMN: Final = WIDTH + _GAP
_CLEARANCE: Final = 8
"""The least distance of a lane from nodes and from other lanes."""
_ROW: Final = HEIGHT + 2 * _CLEARANCE + 2
"""One lane fits between two nodes, even after their positions are rounded."""
_SWEEPS: Final = 8


@dataclass(slots=True)
class Node:
    """A group of jobs. `x` and `y` are its upper left corner."""

    group: JobGroup
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class Graph:
    """What to draw.

    Attributes:
        lanes: paths of SVG that lead from a parent to the last column before its farthest child.
        arrows: for each node with parents, a path of SVG that leads to it from these, or from their lanes.
    """

    nodes: list[Node]
    lanes: list[str]
    arrows: list[str]
    width: int
    height: int


class _GraphLane(NamedTuple):
    """A lane at the height `y`, with the columns of its parent and of the farthest child."""

    y: int
    first: int
    last: int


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
    """Place groups that come in the order of `WorkflowRecord.groups`, each to the right of its parents."""
    if not groups:
        return Graph([], [], [], 0, 0)
    column_of: list[int] = []
    for group in groups:
        column_of.append(max((column_of[parent] + 1 for parent in group.parents), default=0))
    middles = [round(row * _ROW) for row in _rows(groups, column_of)]
    lanes = _lanes(groups, column_of, middles)

    heights = [lane.y for lane in lanes.values()]
    top = min([min(middles) - HEIGHT // 2, *heights]) - 1
    bottom = max([max(middles) + HEIGHT // 2, *heights]) + 1
    middles = [y - top for y in middles]
    lanes = {number: lane._replace(y=lane.y - top) for number, lane in lanes.items()}

    def arrow(child: int) -> str:
        gap = column_of[child] - 1
        parents = sorted(groups[child].parents)
        starts = (middles[each] if column_of[each] == gap else lanes[each].y for each in parents)
        return "".join(_bend(gap, start, middles[child]) for start in starts)

    return Graph(
        nodes=[
            Node(group, _left(column_of[number]), middles[number] - HEIGHT // 2)
            for number, group in enumerate(groups)
        ],
        lanes=[
            f"{_bend(lane.first, middles[number], lane.y)}H{_left(lane.last) - _GAP}"
            for number, lane in lanes.items()
        ],
        arrows=[arrow(number) for number, group in enumerate(groups) if group.parents],
        width=_left(max(column_of)) + WIDTH + 1,
        height=bottom - top,
    )


def _rows(groups: Sequence[JobGroup], column_of: list[int]) -> list[float]:
    """The row of each group. A column is sorted by the mean position of the neighbours."""
    columns: list[list[int]] = [[] for _ in range(max(column_of) + 1)]
    for number, place in enumerate(column_of):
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
    return rows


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


def _lanes(groups: Sequence[JobGroup], column_of: list[int], middles: list[int]) -> dict[int, _GraphLane]:
    """A lane for each group that has a child beyond the next column."""
    reach = {
        number: max(column_of[child] for child in group.children) - column_of[number]
        for number, group in enumerate(groups)
        if group.children
    }
    lanes: dict[int, _GraphLane] = {}
    for number in sorted(reach, key=reach.__getitem__):  # long lanes pass outside of short ones
        if reach[number] == 1:
            continue
        first = column_of[number]
        last = first + reach[number]
        taken = [
            (y - HEIGHT // 2, y + HEIGHT // 2)
            for column, y in zip(column_of, middles, strict=True)
            if first < column < last
        ]
        taken += [(lane.y, lane.y) for lane in lanes.values() if lane.first < last and first < lane.last]
        lanes[number] = _GraphLane(_nearest_free(middles[number], taken), first, last)
    return lanes


def _nearest_free(wanted: int, taken: Iterable[tuple[int, int]]) -> int:
    """The height nearest to `wanted` that keeps its distance from all these ranges of heights."""
    blocked = [(top - _CLEARANCE, bottom + _CLEARANCE) for top, bottom in taken]
    above = wanted
    for top, bottom in sorted(blocked, key=lambda each: each[1], reverse=True):
        if top < above < bottom:
            above = top
    below = wanted
    for top, bottom in sorted(blocked):
        if top < below < bottom:
            below = bottom
    return above if wanted - above <= below - wanted else below


def _left(column: int) -> int:
    return column * _COLUMN + 1


def _bend(column: int, start: int, end: int) -> str:
    """A curve from one height to another, through the gap after a column."""
    rise = end - start
    return f"M{_left(column) + WIDTH} {start}c{_GAP // 2} 0 {_GAP // 2} {rise} {_GAP} {rise}"
