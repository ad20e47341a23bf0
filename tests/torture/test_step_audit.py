"""The audit finds a step that ran again, and a signal that was lost."""

from __future__ import annotations

import orjson
from msgspec.structs import replace
from tests.core.playing import Script, claim, enqueue, lease, report, time_of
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
