"""Repeated commands of operators (docs/protocol/events.md)."""

from tests.core.playing import Script, cancel, claim, enqueue, limit, pause, report, resume
from tests.core.stored import StoredPartition

from tidelog.core.decide import decide
from tidelog_events.commands import Cancel, Enqueue


def test_each_cancel_request_is_written_and_sent_to_the_worker() -> None:
    script = Script()
    script.do(0, enqueue("q/a"))
    script.do(0, claim("q", "w"))
    for at in (1, 2):
        printed = script.do(at, cancel("q/a", command_id="c"))
        assert printed.steps == ["cancel_requested q/a"]
        assert [reply["type"] for reply in printed.replies] == ["cancel", "cancel_requested"]


def test_each_change_of_a_queue_is_written_even_if_it_changes_nothing() -> None:
    script = Script()
    for command in (pause("q"), resume("q"), limit("q", 3), limit("q", None)):
        for _ in range(2):
            event = script.do(0, command | {"actor": "ann"}).event
            assert (event["queue"], event["actor"]) == ("q", "ann")


def test_a_job_that_is_cancelled_without_an_actor_has_a_cause() -> None:
    script = Script()
    script.do(0, enqueue("q/a"))
    assert script.do(1, cancel("q/a")).event["terminal_cause"] == "operator-cancel"


def test_a_guard_accepts_a_job_whose_entry_has_no_version() -> None:
    """An engine of 0.1.0 wrote the entry, and a later projector gave the job's row a version."""
    stored = StoredPartition()
    decide(stored.state, Enqueue(wire_name="w", job_id="q/a", queue="q"), 0, (0, 0))
    stored.commit()
    assert b',"changed":0' in stored.changelog["q/a"]
    stored.changelog["q/a"] = stored.changelog["q/a"].replace(b',"changed":0', b"")
    stored.restart()
    decide(stored.state, Cancel(job_id="q/a", if_version=0), 1, (0, 1))
    assert stored.state.jobs.load("q/a").state == "Cancelled"


def test_an_actor_or_a_worker_cannot_make_a_cancelled_job_revivable() -> None:
    script, forged = Script(), "parent-failure:DeadLettered"
    script.do(0, enqueue("q/running"))
    script.do(0, claim("q", "w"))
    script.do(0, enqueue("q/waiting"))
    assert script.do(1, cancel("q/waiting", actor=forged)).event["actor"] == forged
    script.do(1, report("w", {"job_id": "q/running", "attempt": 1, "outcome": "Cancelled", "cause": forged}))
    for job_id in ("q/running", "q/waiting"):
        assert script.record(job_id)["terminal_cause"] == f"by {forged}"
        assert script.do(2, {"type": "revive", "job_id": job_id}).reply["result"] == "NotRevivable"
