"""The outcomes of a report (docs/protocol/commands.md)."""

import pytest
from tests.core.playing import (
    Script,
    cancel,
    claim,
    dead,
    enqueue,
    failure,
    lease,
    report,
    requeue,
    returned,
    success,
    time_of,
    unroutable,
)

from tidelog_events.wire import WireObject


def leased(**fields: object) -> Script:
    """A script in which the worker w holds q/a from 0 to 60."""
    script = Script()
    script.do(0, enqueue("q/a", **fields))
    script.do(0, claim("q", "w"))
    return script


def test_the_fence_is_checked_before_the_size_of_the_output() -> None:
    printed = leased().do(1, report("v", success("q/a", output="x" * 70_000)))
    assert printed.reply["results"] == ["StaleLease"]


def test_a_time_for_the_retry_overrides_the_policy_and_may_be_in_the_past() -> None:
    script = leased(retry={"max_attempts": 1})
    event = script.do(9, report("w", failure("q/a", next_due=time_of(3)))).event
    assert (event["type"], event["due_time"]) == ("retry_scheduled", time_of(3))
    assert script.do(9, claim("q", "w")).granted == ["q/a"]


def test_returned_attempts_do_not_count_until_a_requeue() -> None:
    script = leased(retry={"max_attempts": 2, "delays": [7, 50]})
    script.do(1, report("w", returned("q/a")))
    assert script.do(1, claim("q", "w")).reply["jobs"][0]["returned"] == 1
    assert script.do(3, report("w", failure("q/a", 2))).event["due_time"] == time_of(10)
    script.do(10, claim("q", "w"))
    assert script.do(11, report("w", failure("q/a", 3))).event["type"] == "dead_lettered"
    script.do(12, requeue("q/a"))
    script.do(12, claim("q", "w"))
    assert script.do(12, report("w", failure("q/a"))).event["due_time"] == time_of(19)


def test_a_cancelled_outcome_needs_no_request_and_may_have_a_cause() -> None:
    event = leased().do(1, report("w", lease("q/a", outcome="Cancelled", cause="ann"))).event
    assert (event["type"], event["terminal_cause"]) == ("cancelled", "ann")


@pytest.mark.parametrize("row", [failure("q/a"), returned("q/a"), None])
def test_a_cancel_request_stays_until_the_job_ends(row: WireObject | None) -> None:
    """Without a report, the leases expire."""
    script = leased(retry={"max_attempts": 2, "delays": [0]})
    script.do(1, cancel("q/a"))
    if row is not None:
        script.do(59, report("w", row))
    assert script.do(60, claim("q", "v")).reply["jobs"][0]["cancel_requested"] is True
    if row is not None:
        script.do(61, report("v", dead("q/a", 2)))
    script.wait(120)
    record = script.record("q/a")
    assert (record["state"], record["cancel_requested"]) == ("DeadLettered", False)


def test_each_outcome_is_followed_by_its_cascade() -> None:
    script = Script()
    for key in "ab":
        script.do(0, enqueue(f"q/{key}"))
        script.do(0, enqueue(f"q/child-of-{key}", parents=[f"q/{key}"]))
    script.do(0, claim("q", "w", max_jobs=2))
    printed = script.do(1, report("w", success("q/a"), unroutable("q/b"), command_id="r"))
    assert printed.steps == [
        "succeeded q/a",
        "released q/child-of-a",
        "quarantined q/b",
        "cancelled q/child-of-b",
    ]
    assert {event["cause_command_id"] for event in printed.transitions} == {"r"}
    assert printed.reply["sequence"] == printed.transitions[-1]["sequence"]


def test_outcomes_of_several_partitions_are_invalid() -> None:
    script = Script(partitions=4)
    for queue in "acd":
        script.do(0, enqueue(f"{queue}/1"))
        script.do(0, claim(queue, "w"))
    printed = script.do(1, report("w", *(success(f"{queue}/1") for queue in "acd")))
    assert (printed.reply["result"], printed.reply["field"]) == ("Invalid", "outcomes")
    assert printed.transitions == []
