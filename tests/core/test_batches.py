"""Batches and follow-ups: what the cases do not have, above all retention and other partitions."""

import pytest
from tests.core.playing import Script, cancel, claim, dead, enqueue, report, requeue, revive, success

from tidelog_events.identity import partition_of
from tidelog_events.wire import WireObject

DAY = 86_400


def close(job_id: str) -> WireObject:
    return {"type": "close_batch", "job_id": job_id}


def purge(job_id: str) -> WireObject:
    return {"type": "purge", "job_id": job_id}


def run(script: Script, at: float, queue: str, **follow_ups: list[WireObject]) -> None:
    """Run all due jobs of a queue. Those with follow-ups are named by their key."""
    jobs = script.do(at, claim(queue, "w", max_jobs=500)).granted
    for job in jobs:
        attempt = script.record(job)["attempt"]
        row = success(job, attempt, follow_ups=follow_ups.get(job.partition("/")[2], []))
        assert script.do(at, report("w", row)).reply["results"] == ["Applied"]


def test_the_purge_of_a_member_waits_until_its_batch_ends_for_the_first_time() -> None:
    script = Script()
    script.do_all(0, [enqueue("q/b", batch=True, retry={"max_attempts": 1})])
    script.do_all(0, [enqueue(f"q/{name}", member_of="q/b") for name in "acd"])
    run(script, 1, "q")
    assert script.do(2, purge("q/d")).steps == ["purge_requested q/d"]
    assert script.wait(2 * DAY).steps == []
    script.do(2 * DAY, close("q/b"))
    assert script.do(2 * DAY, claim("q", "w")).granted == ["q/b"]
    assert script.do(2 * DAY, report("w", dead("q/b"))).steps == ["dead_lettered q/b"]
    assert script.wait(2 * DAY + 1).steps == ["purged q/d"], "the others stay as long as the batch"
    script.do(2 * DAY + 2, requeue("q/b"))
    run(script, 2 * DAY + 3, "q")
    assert script.record("q/b")["state"] == "Succeeded"


def test_a_revived_batch_keeps_the_members_that_it_waits_for() -> None:
    script = Script()
    script.do_all(0, [enqueue("q/b", batch=True), enqueue("q/a", member_of="q/b"), close("q/b")])
    script.do(1, claim("q", "w"))
    script.do(1, report("w", dead("q/a")))
    assert script.do(2, revive("q/b")).steps == ["revived q/b"]
    assert script.do(3, purge("q/a")).steps == ["purge_requested q/a"]
    assert script.wait(20 * DAY).steps == []
    script.do(20 * DAY, requeue("q/a"))
    run(script, 20 * DAY, "q")
    run(script, 20 * DAY, "q")
    assert script.record("q/b")["state"] == "Succeeded"


def test_a_requeued_member_counts_once() -> None:
    script = Script()
    script.do_all(0, [enqueue("q/b", batch=True, mode="OnAnyTerminal")])
    script.do_all(0, [enqueue(f"q/{name}", member_of="q/b") for name in "ac"])
    script.do(1, cancel("q/c"))
    script.do(1, claim("q", "w"))
    script.do(1, report("w", dead("q/a")))
    script.do(1, requeue("q/a"))
    assert script.do(2, close("q/b")).steps == ["batch_closed q/b", "released q/b"]
    run(script, 3, "q")
    assert script.record("q/b")["batch"]["failed"] == 1


def test_an_id_that_was_a_batch_before_has_no_old_members() -> None:
    script = Script()
    script.do_all(
        0, [enqueue("q/b", batch=True), enqueue("q/a", member_of="q/b"), cancel("q/b"), purge("q/b")]
    )
    script.do_all(0, [enqueue("q/b", batch=True), close("q/b")])
    assert script.do(1, cancel("q/a")).steps == ["cancelled q/a"]
    assert script.record("q/b")["batch"]["members"] == 0


def test_a_batch_is_closed_after_members_that_wait_for_other_partitions() -> None:
    """As every command that a replay decides, this one comes after the messages of the one before."""
    script = Script(partitions=4)
    assert partition_of("q", 4) != partition_of("r", 4)
    script.do_all(0, [enqueue("r/parent"), enqueue("q/b", batch=True)])
    printed = script.do_all(1, [enqueue("q/a", parents=["r/parent"], member_of="q/b"), close("q/b")])
    assert printed.steps == ["enqueued q/a", "batch_closed q/b"]
    assert printed.transitions[-1]["batch"]["members"] == 1


def test_follow_ups_in_other_partitions() -> None:
    """One waits for nothing, one depends on the success, and a batch is closed after its member."""
    script = Script(partitions=4)
    script.do(0, enqueue("q/a"))
    follow_ups: list[WireObject] = [
        {"wire_name": "work", "job_id": "r/plain"},
        {"wire_name": "work", "job_id": "r/child", "parents": ["q/a"]},
        {"wire_name": "work", "job_id": "r/sorry", "parents": ["q/a"], "mode": "OnFailure"},
        {"wire_name": "work", "job_id": "r/batch", "batch": True},
        {"wire_name": "work", "job_id": "r/member", "member_of": "r/batch", "parents": ["q/a"]},
        {"wire_name": "work", "job_id": "r/late", "member_of": "r/none"},
    ]
    script.do(1, claim("q", "w"))
    printed = script.do(2, report("w", success("q/a", follow_ups=follow_ups), command_id="done", actor="ann"))
    refused = printed.transitions[-2]
    assert printed.steps == [
        "succeeded q/a",
        "enqueued r/plain",
        "enqueued r/child",
        "enqueued r/sorry",
        "enqueued r/batch",
        "enqueued r/member",
        f"enqueued {refused['job_id']}",
        "batch_closed r/batch",
    ]
    assert refused["terminal_cause"] == "enqueue-refused:r/none is not an open batch"
    assert printed.transitions[0]["follow_ups"] == [each["job_id"] for each in follow_ups]
    assert {event["cause_command_id"] for event in printed.transitions} == {"done"}
    assert {(event["worker_id"], event["actor"]) for event in printed.transitions} == {("w", "ann")}
    assert script.record("r/sorry")["terminal_cause"] == "no-parent-failed"
    assert script.record("r/child")["state"] == "Scheduled"
    assert script.do(3, purge("q/a")).steps == ["purge_requested q/a"], "its dependents may read its output"
    run(script, 4, "r")
    assert script.wait(5).steps == ["purged q/a"]


def test_the_unique_key_of_the_job_does_not_block_its_follow_ups() -> None:
    script = Script()
    script.do(0, enqueue("q/a", unique_key="k"))
    entry: WireObject = {"wire_name": "work", "unique_key": "k"}
    run(script, 1, "q", a=[{**entry, "job_id": "q/next"}, {**entry, "job_id": "q/conflict"}])
    assert script.record("q/next")["state"] == "Scheduled"
    assert "q/conflict" not in script.records()


@pytest.mark.parametrize(
    "follow_ups",
    [
        [{"wire_name": "work"}] * 101,
        [{"wire_name": "work", "payload": "x" * 60_000}] * 9,
        [{"wire_name": "work", "payload": "\ud800"}],
        [{"wire_name": "work", "payload": [[[]]] * 3, "tags": ["\ud800"]}],
        [{"wire_name": "work", "batch": True, "parents": ["q/a"]}],
        [{"wire_name": "x" * 129}],
    ],
)
def test_a_refused_follow_up(follow_ups: list[WireObject]) -> None:
    script = Script()
    script.do_all(0, [enqueue("q/a"), claim("q", "w")])
    printed = script.do(1, report("w", success("q/a", follow_ups=follow_ups)))
    assert printed.reply["results"] == ["FollowUpRefused"]
    assert printed.steps == []


def test_the_largest_list_of_follow_ups() -> None:
    """Its JSON has 524,288 bytes. With one more, it is refused."""
    script = Script()
    script.do_all(0, [enqueue("q/a"), claim("q", "w")])
    entries = [{"wire_name": "work", "payload": "x" * 65_000}] * 8
    rest = 524_288 - len("[]") - sum(len('{"wire_name":"work","payload":""},') + 65_000 for _ in entries)
    last = {"wire_name": "work", "payload": "x" * (rest - len('{"wire_name":"work","payload":""}'))}
    larger = {**last, "payload": f"{last['payload']}x"}
    for follow_ups, result in (([*entries, larger], "FollowUpRefused"), ([*entries, last], "Applied")):
        printed = script.do(1, report("w", success("q/a", follow_ups=follow_ups)))
        assert printed.reply["results"] == [result]
    assert len(script.records()) == 10
