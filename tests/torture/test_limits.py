"""The audit of order keys, deadlines, limits and pauses accepts the engine's events, and no others."""

import orjson
import pytest
from tests.core.playing import Script, claim, dead, enqueue, pause, report, success, time_of
from tests.torture.limits import Limits

from tidelog_events.codec import decode_transition


def correct_run():
    script, events = Script(), []
    for at, command in (
        (0, {"type": "set_key_limit", "queue": "q", "limit": 2}),
        (0, {"type": "set_key_rate_limit", "queue": "q", "limit": 1, "window_seconds": 1, "burst": 2}),
        (0, {"type": "set_rate_limit", "queue": "q", "limit": 4, "window_seconds": 1, "burst": 3}),
        (0, pause("q", duration_seconds=1)),
        (0, enqueue("q/first", order_key="a", expires_in=2)),
        (0, enqueue("q/second", order_key="a")),
        (0, enqueue("q/dropped", expires_in=0.5)),
        *((0, enqueue(f"q/{number}", concurrency_key="t")) for number in range(2)),
        (1, claim("q", "w", max_jobs=9)),
        (2, report("w", dead("q/first"), success("q/0"))),
        (2, {"type": "skip", "job_id": "q/first"}),
        (2, claim("q", "w")),
    ):
        events += script.do(at, command).transitions
    return events


def problems_in(events):
    limits = Limits()
    return [problem for event in events for problem in limits.check(decode_transition(orjson.dumps(event)))]


@pytest.mark.parametrize(
    ("kind", "change", "problem"),
    [
        ("job_skipped", None, "q/second started before an earlier job of its key had ended"),
        ("queue_resumed", None, "q/first started in a paused queue"),
        ("queue_resumed", {"at": time_of(0)}, "the pause of q ended too early"),
        ("leased", {"at": time_of(2)}, "q/first started after its deadline"),
        ("cancelled", {"at": time_of(0)}, "q/dropped was dropped before its deadline"),
        ("key_limit_set", {"limit": 1}, "q/1 started above the limit of its key"),
        ("key_rate_limit_set", {"burst": 1}, "q/1 started above the rate of its key"),
        ("key_rate_limit_set", {"burst": 1}, "q/1 started although the window of its key was full"),
        ("rate_limit_set", {"limit": 2, "burst": 1}, "q/1 started although the window of its queue was full"),
    ],
)
def test_each_broken_rule_is_found(kind, change, problem):
    events = correct_run()
    assert problems_in(events) == []
    changed = [event | change if event["type"] == kind and change else event for event in events]
    assert problem in problems_in([event for event in changed if change or event["type"] != kind])
