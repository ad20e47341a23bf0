"""The audit finds a step that ran again, a signal that was lost, and a child that was created twice."""

import orjson
from msgspec.structs import replace
from tests.core.playing import Script, claim, enqueue, lease, report, success, time_of
from tests.torture.calls import CallAudit
from tests.torture.history import History, check_steps
from tests.torture.jobs import SIGNAL, Kind

from tidelog_events.codec import decode_transition

JOB = f"q/{Kind.STEPPED}.1"
RUN = {"step": "a", "attempt": 1}


def test_each_rule_of_steps_can_be_broken() -> None:
    wait = {"outcome": "Returned", "next_due": time_of(60), "wait": {"kind": "Signal", "name": SIGNAL}}
    commands = [
        enqueue(JOB),
        claim("q", "w"),
        {"type": "record_step", "worker_id": "w", **lease(JOB), "name": "a", "value": 1},
        {"type": "signal_job", "job_id": JOB, "name": SIGNAL},
        report("w", lease(JOB, **wait)),
    ]
    events = [decode_transition(orjson.dumps(event)) for event in Script().do_all(0, commands).transitions]
    *_, step, _, returned = events

    def problems(events, runs=(RUN,)):
        return " ".join(check_steps(History(JOB, events), runs))

    assert problems(events) == ""
    assert "ran again in attempt 2" in problems(events, [RUN, {**RUN, "attempt": 2}])
    assert "did not return" in problems(events, [])
    assert "recorded twice" in problems([*events, replace(step)])
    assert "has not got its signal" in problems(events[:3])
    assert "a signal that it has" in problems([*events[:-1], replace(returned, due_time=returned.at + 1)])


def test_each_rule_of_calls_can_be_broken() -> None:
    child = {"job_id": "q/child", "wire_name": "work"}
    call = {"type": "record_step", "worker_id": "w", "kind": "Call", "name": "call#1:a", "value": child}
    commands = [enqueue("q/a"), claim("q", "w"), call | lease("q/a"), claim("q", "w")]
    printed = Script().do_all(0, [*commands, report("w", success("q/child", output=7))])
    events = [decode_transition(orjson.dumps(event)) for event in printed.transitions]
    _, _, begun, created, _, _, output = events

    def problems(events):
        audit = CallAudit()
        for event in events:
            audit.take(event)
        return " ".join([*audit.finish(), *check_steps(History("q/a", events), ())])

    assert problems(events) == ""
    assert problems([*events[3:6], *events[:3], output]) == "", "partitions are read in any order"
    assert "created twice" in problems([*events, created])
    assert "created without a call" in problems([*events, replace(created, job_id="q/other")])
    assert "began again without a requeue" in problems([*events, replace(begun, name="call#2:a")])
    assert "did not return" in problems([*events[:-1], replace(output, value=b"8")])
    assert "not its child" in problems([*events[:2], output])
    failure = replace(output, name="ended#1:a", kind="CallFailed", value=b'{"state":"Cancelled"}')
    assert "was never Cancelled" in problems([*events[:-1], failure])
