"""Where the steps of a workflow are drawn."""

from __future__ import annotations

from itertools import combinations

from tidelog.monitor.rendering.graph import HEIGHT, WIDTH, draw
from tidelog_events.workflow_record import JobGroup


def test_steps_are_right_of_what_they_wait_for_and_do_not_overlap() -> None:
    parents: list[set[int]] = [set(), set(), {0}, {0, 1}, {1}, {2, 3}, {0, 5}, {4}, {6, 7}]
    groups = [JobGroup(str(number), [], each) for number, each in enumerate(parents)]
    for number, each in enumerate(parents):
        for parent in each:
            groups[parent].children[number] = None
    graph = draw(groups)
    for node in graph.nodes:
        assert all(graph.nodes[parent].x + WIDTH < node.x for parent in node.group.parents)
        assert 0 <= node.x <= graph.width - WIDTH
        assert 0 <= node.y <= graph.height - HEIGHT
    for one, other in combinations(graph.nodes, 2):
        assert abs(one.x - other.x) >= WIDTH or abs(one.y - other.y) >= HEIGHT
    assert len(graph.lines) == sum(map(len, parents))


def test_an_empty_workflow_has_an_empty_graph() -> None:
    assert draw([]).nodes == []
