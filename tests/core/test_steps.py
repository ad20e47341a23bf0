"""What the conformance cases cannot see of steps: what they write, and takeovers."""

from tests.core import playing
from tests.core.stored import StoredPartition, events_of

from tidelog.core.changelog import take_changes
from tidelog.core.decide import decide, fire_timers
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command


def send(partition, second, command):
    decision = decide(partition.state, parse_command(command), Instant(second * SECOND), (0,))
    partition.events += events_of(decision)
    return decision.outputs[-1].answer


def step(job_id, name, value=None):
    fence = {"job_id": job_id, "worker_id": "w", "attempt": 1}
    return {"type": "record_step", **fence, "name": name, "value": value}


def test_steps_and_cursors_write_no_entry_and_survive_a_takeover() -> None:
    partition = StoredPartition()
    send(partition, 0, playing.enqueue("q/a"))
    send(partition, 0, playing.claim("q", "w", command_id="c"))
    send(partition, 0, step("q/a", "checkpointed"))
    partition.commit()
    for number in range(999):
        send(partition, 1, step("q/a", str(number), number))
    send(partition, 1, playing.heartbeat("w", playing.lease("q/a", cursor=7)))
    assert take_changes(partition.state) == []
    partition.commit(now=Instant(SECOND))
    partition.restart()
    (grant,) = send(partition, 2, playing.claim("q", "w", command_id="c")).jobs
    assert [step.name for step in grant.steps] == ["checkpointed", *map(str, range(999))]
    assert grant.cursor == b"7"


def test_drops_marks_and_the_first_version_survive_a_takeover() -> None:
    partition = StoredPartition()
    send(partition, 0, playing.enqueue("q/a"))
    send(partition, 0, playing.claim("q", "w", command_id="c"))
    partition.commit()
    send(partition, 1, step("q/a", "failed#1:x") | {"handler_version": 1})
    send(partition, 1, step("q/a", "x") | {"handler_version": 2, "marks": ["undo"], "drops": ["failed#1:x"]})
    partition.commit(now=Instant(SECOND))
    for _ in ("from the events", "from the entry"):
        partition.restart()
        (grant,) = send(partition, 2, playing.claim("q", "w", command_id="c")).jobs
        steps = [(step.name, step.handler_version, step.marks) for step in grant.steps]
        assert (steps, grant.first_version) == ([("x", 2, ("undo",))], 1)
        partition.commit()


def test_a_signal_that_waited_in_the_log_during_a_takeover_is_in_time() -> None:
    partition = StoredPartition()
    wait = {
        "outcome": "Returned",
        "next_due": "1970-01-01T00:00:10Z",
        "wait": {"kind": "Signal", "name": "ok"},
    }
    for job_id in ("q/a", "q/b"):
        send(partition, 0, playing.enqueue(job_id))
        send(partition, 0, playing.claim("q", "w"))
        send(partition, 0, playing.report("w", playing.lease(job_id, **wait)))
    partition.commit()
    partition.restart()
    partition.state.has_backlog = True
    assert fire_timers(partition.state, Instant(20 * SECOND)).outputs == []
    assert send(partition, 20, {"type": "signal_job", "job_id": "q/a", "name": "ok"}).result == "Ok"
    partition.state.has_backlog = False  # no timer has fired yet
    assert send(partition, 20, {"type": "signal_job", "job_id": "q/b", "name": "ok"}).result == "Duplicate"


def test_a_job_does_not_run_in_a_loop_while_its_timeout_is_held_back() -> None:
    partition = StoredPartition()
    wait = {
        "outcome": "Returned",
        "next_due": "1970-01-01T00:00:10Z",
        "wait": {"kind": "Signal", "name": "ok"},
    }
    send(partition, 0, playing.enqueue("q/a"))
    send(partition, 0, playing.claim("q", "w"))
    send(partition, 0, playing.report("w", playing.lease("q/a", **wait)))
    partition.state.has_backlog = True
    assert send(partition, 20, playing.claim("q", "w")).jobs
    send(partition, 20, playing.report("w", playing.lease("q/a", 2, **wait)))
    assert not send(partition, 20, playing.claim("q", "w")).jobs
    assert send(partition, 20, {"type": "signal_job", "job_id": "q/a", "name": "ok"}).result == "Ok"
    assert send(partition, 20, playing.claim("q", "w")).jobs
    send(partition, 20, playing.report("w", playing.lease("q/a", 3, **wait)))
    assert send(partition, 20, playing.claim("q", "w")).jobs, "a wait that has its signal is not put off"


def test_a_claim_gets_fewer_jobs_if_their_steps_are_large() -> None:
    partition = StoredPartition()
    for number in range(130):
        send(partition, 0, playing.enqueue(f"q/{number}"))
        signal = {"type": "signal_job", "job_id": f"q/{number}", "name": "x", "payload": "x" * 65_533}
        send(partition, 0, signal)
    assert send(partition, 0, playing.claim("q", "w", max_jobs=500)).more_due
    assert partition.state.queue("q").leased == 128
