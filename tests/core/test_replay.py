"""`tidelog replay`: its input, its output and the order of timers (docs/how-to/testing.md)."""

import json

import pytest
from tests.core.playing import Script, cancel, claim, enqueue, put_schedule, time_of

from tidelog.core.replay import BadInput, Replay

DAY = 24 * 3_600


def run(*lines: object) -> list[bytes]:
    return list(Replay().run(json.dumps(line).encode() for line in lines))


@pytest.mark.parametrize(
    "bad",
    [
        "{",
        "[]",
        "{}",
        '{"at": 6, "extra": 1}',
        '{"at": true}',
        '{"at": "2026-01-01T00:00:00"}',
        '{"at": 1e308}',
        f'{{"at": -{"9" * 5_000}}}',
        '{"at": 9, "down_until": 8}',
        '{"at": 9, "down_until": null}',
        '{"at": 9, "down_until": 10, "command": {"type": "claim"}}',
        '{"at": 4}',
    ],
)
def test_an_invalid_line_is_named_after_the_output_of_the_earlier_ones(bad: str) -> None:
    good = json.dumps({"at": 5, "command": enqueue("q/a")}).encode()
    printed = Replay().run([good, b"  ", bad.encode()])
    assert [next(printed), next(printed)] == list(Replay().run([good]))
    with pytest.raises(BadInput, match=r"^line 3: "):
        next(printed)


@pytest.mark.parametrize("command", [[], "claim", {}, {"type": "unknown"}])
def test_an_invalid_command_gets_a_reply_with_the_number_of_its_line(command: object) -> None:
    reply = Script().do(0, command).reply
    assert (reply["result"], reply["field"], reply["command_id"]) == ("Invalid", "type", "1")
    assert reply["sequence"] == -1


def test_generated_job_ids_are_the_same_in_each_run() -> None:
    lines = [{"at": 0, "command": {"type": "enqueue", "wire_name": "w"}}] * 9
    output = run(*lines)
    assert output == run(*lines)
    assert len({json.loads(line)["reply"]["job_id"] for line in output if b'"reply"' in line}) == 9


def test_payloads_keep_all_digits() -> None:
    payload = [123456789012345678901234567890, 1.0, "\0"]
    output = b"".join(run({"at": 0, "command": enqueue("q/a", payload=payload)}))
    assert b'[123456789012345678901234567890,1.0,"\\u0000"]' in output


def test_a_record_has_every_field() -> None:
    script = Script()
    script.do(-1, enqueue("a/1"))
    assert script.record("a/1") == {
        "job_id": "a/1",
        "queue": "a",
        "wire_name": "work",
        "state": "Scheduled",
        "attempt": 0,
        "returned": 0,
        "expired": 0,
        "enqueue_sequence": 0,
        "due_time": "2025-12-31T23:59:59Z",
        "mode": "OnSuccess",
        "parents_remaining": 0,
        "lease_owner": None,
        "lease_expiry": None,
        "cancel_requested": False,
        "paused": False,
        "pinned_retry": False,
        "caller": None,
        "progress": None,
        "wait": None,
        "terminal_at": None,
        "terminal_cause": None,
        "payload": None,
        "output": None,
        "tags": [],
        "retry": {"max_attempts": 10, "delays": None},
        "trace_context": None,
        "workflow_id": None,
        "schedule_id": None,
        "priority": 2,
        "concurrency_key": None,
        "unique_key": None,
        "order_key": None,
        "order_position": None,
        "deadline": None,
        "cancel_at_deadline": False,
        "continue_on_failure": False,
        "debounce_until": None,
        "signal": None,
        "batch": None,
        "member_of": None,
        "enqueued_at": "2025-12-31T23:59:59Z",
        "updated_at": "2025-12-31T23:59:59Z",
        "partition": 0,
        "sequence": 0,
        "version": 0,
    }


def test_timers_of_one_instant_fire_in_the_order_of_the_contract() -> None:
    script = Script()
    script.do_all(0, [enqueue("q/1"), enqueue("q/2"), cancel("q/2"), cancel("q/1")])
    script.do(0, enqueue("r/1", due_time=time_of(DAY - 50)))
    script.do(0, enqueue("r/2", due_time=time_of(DAY - 60)))
    script.do(DAY - 50, claim("r", "w", max_jobs=2, lease_seconds=50))
    for name in "baC":
        script.do(DAY - 30, put_schedule(f"q/{name}", "0 0 * * *"))
    script.do(DAY - 30, claim("q", "w", wait_seconds=30))
    assert [step for step in script.wait(DAY).steps if not step.startswith("enqueued")] == [
        *("lease_expired r/1", "lease_expired r/2"),
        *("schedule_ticked q/C", "schedule_ticked q/a", "schedule_ticked q/b"),
        *("purged q/1", "purged q/2"),
        "leased q/C@20260102T000000Z",
    ]


class TestOutages:
    def test_timers_that_are_due_during_an_outage_fire_at_its_end(self) -> None:
        script = Script()
        script.do_all(0, [enqueue("q/a"), enqueue("q/b")])
        script.do(0, claim("q", "w", lease_seconds=1))
        script.do(0, claim("q", "w", lease_seconds=2))
        first, second = script.away(1, 60).transitions
        assert (first["at"], second["at"]) == (time_of(1), time_of(60))
        with pytest.raises(BadInput):
            script.wait(59)

    def test_a_claim_whose_wait_has_ended_gets_the_jobs_that_are_due(self) -> None:
        script = Script()
        script.do(0, claim("q", "w", wait_seconds=5, command_id="first"))
        script.do(0, claim("q", "v", wait_seconds=5, command_id="second"))
        script.do(0, enqueue("q/a", due_time=time_of(30)))
        first, second = script.away(1, 60).replies
        assert (first["command_id"], len(first["jobs"])) == ("first", 1)
        assert (second["command_id"], second["jobs"]) == ("second", [])
