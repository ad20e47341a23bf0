"""The conformance cases, and the code that runs them."""

from pathlib import Path
from typing import Any

import pytest
from tests.core.case_runner import load, run
from tests.core.case_syntax import mismatch
from tests.core.case_validation import BadCase

from tidelog_events.wire import WireObject

CASES = load(Path(__file__).parents[1] / "cases")


@pytest.mark.parametrize("case", CASES, ids=[f"{case['id']}: {case['title']}" for case in CASES])
def test_case(case: WireObject) -> None:
    run(case)


@pytest.mark.parametrize(
    "check",
    [
        {"exit": 2},
        {"stderr_contains": ["line 7"]},
        {"expect": [{"transition": {"type": "leased"}}]},
        {"expect": [{"reply": {"result": "Ok"}}, {"reply": {"result": "Ok"}}]},
        {"order": [{"reply": {"result": "Ok"}}, {"transition": {"type": "enqueued"}}]},
        {"contains": [{"reply": {"result": "Duplicate"}}]},
        {"never": [{"transition": {}}]},
        {"count": [[{"transition": {}}, 2]]},
        {"history": {"default/a": [["enqueued", "Leased", 0]]}},
        {"state": {"default/a": {"state": "Leased"}}},
        {"state": {"default/none": {}}},
        {"absent": ["default/a"]},
        {"audit": [["cancel", "default/a", "CancelledImmediately"]]},
        {"any_of": [{"exit": 2}, {"absent": ["default/a"]}]},
    ],
    ids=lambda check: next(iter(check)),
)
def test_each_check_can_fail(check: WireObject) -> None:
    script = [{"at": 0, "command": {"type": "enqueue", "wire_name": "w", "job_id": "default/a"}}]
    with pytest.raises(AssertionError):
        run({"id": "x", "title": "x", "script": script, **check})


@pytest.mark.parametrize(
    ("pattern", "fitting", "other"),
    [
        ({"a": 1}, {"a": 1.0, "b": 2}, {"a": True}),
        ({"a": None}, {"b": 1}, {"a": 0}),
        ([1, 2], [1, 2], [1]),
        ("2026-01-01T00:00:01Z", "2026-01-01T00:00:01.000000Z", "2026-01-01T00:00:02Z"),
        ({"$t": 1.5}, "2026-01-01T00:00:01.500000Z", "2026-01-01T00:00:01.500001Z"),
        ({"$any": True}, 0, None),
        ({"$len": 2}, [1, 2], [1]),
        ({"$re": "^b"}, "ba", "ab"),
        ({"$set": [{"a": 1}, 2]}, [2, {"a": 1, "b": 3}], [2, 2]),
        ({"$mentions": ["zone", "queue"]}, {"message": "the queue is wrong"}, {"type": "queue"}),
    ],
)
def test_patterns(pattern: Any, fitting: Any, other: Any) -> None:
    assert mismatch(pattern, fitting) is None
    assert mismatch(pattern, other) is not None


@pytest.mark.parametrize(
    "entries",
    [
        {},
        {"expects": [{"reply": {}}]},
        {"expect": []},
        {"expect": [{"type": "claim"}]},
        {"expect": [{"job": {}}]},
        {"never": [{"event": {}}]},
        {"never": [{"reply": {}, "transition": {}}]},
        {"never": [{"transition": {"type": "enqueud"}}]},
        {"never": [{"reply": {"result": {"$regex": "Ok"}}}]},
        {"never": [{"reply": {"result": {"$re": "Ok", "$len": 2}}}]},
        {"never": [{"reply": {"result": {"$any": False}}}]},
        {"count": [[{"transition": {"jobid": "default/a"}}, 0]]},
        {"state": {"default/a": {"leese": None}}},
        {"absent": "default/a"},
        {"exit": 1},
        {"any_of": [{"exits": 2}]},
        {"any_of": [{}]},
        {"exit": 2, "any_of": [{"exit": 0}]},
        {"exit": 0, "args": ["--seed", "1"]},
        {"exit": 0, "script": [{"for": "i", "from": 2, "to": 1, "do": []}]},
        {"exit": 0, "script": [{"raw": "", "at": 0}]},
    ],
    ids=str,
)
def test_an_entry_that_would_check_nothing_is_refused(entries: WireObject) -> None:
    with pytest.raises(BadCase):
        run({"id": "x", "title": "x", "script": [], **entries})


def test_a_repeated_key_is_refused(tmp_path: Path) -> None:
    (tmp_path / "cases.json").write_text('[{"id": "x", "title": "x", "script": [], "exit": 2, "exit": 0}]')
    with pytest.raises(BadCase, match="repeated"):
        load(tmp_path)
