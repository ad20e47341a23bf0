"""Where the jobs of a workflow, their labels and the lines between them are drawn."""

import random
import re
from itertools import combinations

import pytest
from playwright.sync_api import sync_playwright
from tests.monitor.conftest import Site

from tidelog.monitor.rendering.graph import HEIGHT, WIDTH, Graph, draw
from tidelog_events.workflow_record import JobGroup

SHAPES: dict[str, list[set[int]]] = {
    "mixed": [set(), set(), {0}, {0, 1}, {1}, {2, 3}, {0, 5}, {4}, {6, 7}],
    "chain with a hook": [set(), {0}, {1}, {2}, {0, 1, 2, 3}],
    "diamond with a shortcut": [set(), {0}, {0}, {0, 1, 2}],
    "wide fan": [set(), *[{0}] * 57, set(range(58))],
    "each waits for all before it": [set(range(number)) for number in range(100)],
}
BEND = re.compile(r"M(\d+) (\d+)c\d+ 0 \d+ -?\d+ (\d+) (-?\d+)(?:H(\d+))?")
MEASURE = """() => {
  const boxes = [...document.querySelectorAll(".node rect")].map(rect => rect.getBoundingClientRect());
  const covers = (box, x, y) => box.left + 2 < x && x < box.right - 2 && box.top < y && y < box.bottom;
  const hidden = [...document.querySelectorAll(".graph path")].filter(path => {
    for (let length = 0; length < path.getTotalLength(); length += 4) {
      const {x, y} = path.getPointAtLength(length).matrixTransform(path.getScreenCTM());
      if (boxes.some(box => covers(box, x, y))) return true;
    }
  });
  const outside = [...document.querySelectorAll(".node :is(text, p, bdi)")].filter(label => {
    const box = label.closest(".node").querySelector("rect").getBoundingClientRect();
    const {left, right, top, bottom} = label.getBoundingClientRect();
    const isCut = getComputedStyle(label).textOverflow === "ellipsis";
    const spills = label instanceof HTMLElement && label.scrollWidth > label.clientWidth && !isCut;
    return spills || !covers(box, left, top) || !covers(box, right, bottom);
  });
  return {boxes: boxes.length, hidden: hidden.length, outside: outside.map(label => label.textContent)};
}"""


def drawn(parents: list[set[int]]) -> Graph:
    groups = [JobGroup(str(number), [], each) for number, each in enumerate(parents)]
    for number, each in enumerate(parents):
        for parent in each:
            groups[parent].children[number] = None
    return draw(groups)


def bends(path: str) -> list[tuple[tuple[int, int], tuple[int, int], int]]:
    """The start and the end of each curve, and how far a horizontal line continues it."""
    assert not BEND.sub("", path)
    found = [[int(number or 0) for number in numbers] for numbers in BEND.findall(path)]
    return [((x, y), (x + across, y + down), until or x + across) for x, y, across, down, until in found]


def assert_readable(parents: list[set[int]]) -> None:
    """Following the lines leads from each job to exactly its parents, and never behind a box."""
    graph = drawn(parents)
    for node in graph.nodes:
        assert all(graph.nodes[parent].x + WIDTH < node.x for parent in node.group.parents)
        assert 0 <= node.x <= graph.width - WIDTH
        assert 0 <= node.y <= graph.height - HEIGHT
    for one, other in combinations(graph.nodes, 2):
        assert abs(one.x - other.x) >= WIDTH or abs(one.y - other.y) >= HEIGHT

    exits = {(node.x + WIDTH, node.y + HEIGHT // 2): number for number, node in enumerate(graph.nodes)}
    entries = {(node.x, node.y + HEIGHT // 2): number for number, node in enumerate(graph.nodes)}
    lanes = [lane for path in graph.lanes for lane in bends(path)]
    curves = [curve for path in graph.arrows for curve in bends(path)]
    for left, right in {(start[0], end[0]) for start, end, _ in lanes + curves}:
        assert all(right <= node.x or node.x + WIDTH <= left for node in graph.nodes)
    for _, (left, y), right in lanes:
        assert 0 < y < graph.height
        passed = [node for node in graph.nodes if left <= node.x < right]
        assert all(y < node.y - 4 or node.y + HEIGHT + 4 < y for node in passed)
    for (one, (_, y), right), (other, (_, other_y), other_right) in combinations(lanes, 2):
        assert abs(y - other_y) > 4 or right < other[0] or other_right < one[0]

    found: list[set[int]] = [set() for _ in parents]
    for (x, y), end, _ in curves:
        sources = [start for start, (left, height), right in lanes if height == y and left < x <= right]
        [source] = sources or [(x, y)]
        found[entries[end]].add(exits[source])
    assert found == parents


@pytest.mark.parametrize("shape", SHAPES)
def test_every_line_can_be_followed(shape: str) -> None:
    assert_readable(SHAPES[shape])


@pytest.mark.parametrize("seed", range(20))
def test_every_line_of_a_random_workflow_can_be_followed(seed: int) -> None:
    chance = random.Random(seed)  # noqa: S311
    assert_readable([set(chance.sample(range(job), min(job, chance.randrange(4)))) for job in range(40)])


def test_the_largest_drawing_is_small() -> None:
    graph = drawn(SHAPES["each waits for all before it"])
    assert len("".join(graph.lanes + graph.arrows)) < 160_000
    assert graph.height < 1_000


def test_an_empty_workflow_has_an_empty_graph() -> None:
    assert draw([]).nodes == []


def test_a_browser_keeps_labels_inside_their_boxes_and_lines_outside(site: Site, chromium: str) -> None:
    chain = [f"drawn/drawn:{name}" for name in ("a", "W" * 27, "export-the-orders-of-acme", "m" * 90)]
    jobs = [{"job_id": job_id, "parents": chain[:number][-1:]} for number, job_id in enumerate(chain)]
    jobs.append({"job_id": "drawn/drawn:hook", "parents": chain, "mode": "OnFailure"})
    jobs = [{"wire_name": job["job_id"], **job} for job in jobs]
    for wire_name in ("請求書" * 40, "שלום " * 20, "<b>\n" * 20):  # similar jobs are labelled with their type
        jobs += [{"wire_name": wire_name, "queue": "drawn", "parents": chain[:1]}] * 20
    with site.api("drawing", "all") as api:
        for job in jobs:
            assert api.post("/api/v1/jobs", json={**job, "workflow_id": "drawn"}).is_success
    site.installation.run("workflow", "drawn")  # it waits for the tables
    link = site.installation.run("monitor", "link", "--port", site.address.rpartition(":")[2]).stdout.strip()
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium).new_page(base_url=site.address)
        page.goto(link)
        page.goto("/workflows/drawn")
        assert page.evaluate(MEASURE) == {"boxes": 8, "hidden": 0, "outside": []}
    site.installation.run("workflow", "drawn", "--cancel")
