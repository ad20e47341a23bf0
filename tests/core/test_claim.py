"""Claims: grants, parked claims, and replies that are split (docs/how-to/queues.md)."""

import orjson
import pytest
from tests.core.playing import (
    Script,
    cancel,
    claim,
    dead,
    enqueue,
    failure,
    heartbeat,
    lease,
    limit,
    pause,
    report,
    requeue,
    resume,
    returned,
    success,
    time_of,
)

from tidelog.core.decide import decide
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.queue import ORDER_FIELDS
from tidelog_events.bounds import MAX_REPLY_BYTES
from tidelog_events.identity import Partition, QueueName
from tidelog_events.instants import Instant
from tidelog_events.parsing import parse_command
from tidelog_events.wire import WireObject


def park(script: Script, at: float, queue: str, worker: str, **fields: object) -> None:
    assert script.do(at, claim(queue, worker, **{"wait_seconds": 100, **fields})).lines == []


def test_a_grant_has_everything_that_a_handler_needs() -> None:
    script = Script()
    fields: WireObject = {
        "payload": {"n": 1},
        "tags": ["x", {"k": "v"}],
        "retry": {"max_attempts": 2, "delays": [0.5]},
        "trace_context": "00-1",
        "workflow_id": "flow",
        "schedule_id": "q/s",
        "priority": 3,
        "concurrency_key": "acme",
        "unique_key": "one",
    }
    script.do(0, enqueue("q/a", **fields))
    printed = script.do(1, claim("q", "w", lease_seconds=9))
    assert printed.reply["jobs"] == [
        {
            "job_id": "q/a",
            "queue": "q",
            "wire_name": "work",
            "attempt": 1,
            "lease": printed.event["sequence"],
            "lease_expiry": time_of(10),
            "cancel_requested": False,
            "due_time": time_of(0),
            "enqueue_sequence": 0,
            **fields,
            "signal": None,
            "batch": None,
            "member_of": None,
        }
    ]


def test_next_due_is_the_first_due_time_in_a_queue_that_is_not_paused() -> None:
    script = Script()
    for due in (9, 7, 3):
        script.do(0, enqueue(f"q/{due}", due_time=time_of(due)))
    script.do(0, cancel("q/3"))
    assert script.do(1, claim("q", "w")).reply["next_due"] == time_of(7)
    script.do(1, pause("q"))
    assert script.do(8, claim("q", "w")).reply["next_due"] is None


def test_cancelled_jobs_do_not_stay_in_the_heap_of_their_queue() -> None:
    state = PartitionState(Partition(0), 1)
    for number in range(1_000):
        for command in (enqueue(f"q/{number}", due_time=time_of(9)), cancel(f"q/{number}")):
            decide(state, parse_command(command), Instant(0), (number,))
    assert state.queue(QueueName("q")).heap_size < 200


@pytest.mark.parametrize("field", sorted(ORDER_FIELDS))
def test_the_old_heap_entry_of_a_changed_job_is_not_granted(field: str) -> None:
    state = PartitionState(Partition(0), 1)
    for job_id in ("q/first", "q/second"):
        decide(state, parse_command(enqueue(job_id)), Instant(0), (0,))
    queue, first = state.queue(QueueName("q")), state.jobs["q/first"]
    setattr(first, field, {"due_time": 1, "priority": 0, "paused": True}[field])
    queue.reorder(first)
    taken = [job.job_id for job in iter(lambda: queue.take_due(Instant(1)), None)]
    assert taken == (["q/second"] if first.paused else ["q/second", "q/first"])


def test_a_job_that_is_often_rescheduled_is_not_many_times_in_the_heap() -> None:
    state = PartitionState(Partition(0), 1)
    decide(state, parse_command(enqueue("q/1")), Instant(0), (0,))
    for _ in range(1_000):
        same_time = {"type": "reschedule", "job_id": "q/1", "due_time": "2030-01-01T00:00:00Z"}
        decide(state, parse_command(same_time), Instant(0), (0,))
    assert state.queue(QueueName("q")).heap_size < 200


class TestParking:
    def test_a_command_is_answered_before_the_claims_that_it_serves(self) -> None:
        script = Script()
        park(script, 0, "q", "w", command_id="c")
        printed = script.do(5, enqueue("q/a", command_id="e"))
        assert printed.steps == ["enqueued q/a", "leased q/a"]
        assert [(reply["command_id"], reply["sequence"]) for reply in printed.replies] == [("e", 0), ("c", 1)]
        assert [event["cause_command_id"] for event in printed.transitions] == ["e", "c"]

    def test_claims_are_served_in_the_order_of_parking_across_queues(self) -> None:
        script = Script()
        for queue, worker in ("bx", "ay", "bz", "bw"):
            park(script, 0, queue, worker, max_jobs=2, command_id=worker)
        for job_id in ("a/1", "b/1", "b/2", "b/3"):
            script.do(1, enqueue(job_id, due_time=time_of(5)))
        served = {reply["command_id"]: len(reply["jobs"]) for reply in script.wait(5).replies}
        assert list(served.items()) == [("x", 2), ("y", 1), ("z", 1)]

    def test_a_new_valid_claim_of_the_same_worker_and_queue_replaces_the_parked_one(self) -> None:
        script = Script()
        park(script, 0, "q", "w", command_id="old")
        park(script, 0, "q", "v", command_id="other")
        park(script, 1, "r", "w")
        assert script.do(1, claim("q", "w", max_jobs=0)).reply["result"] == "Invalid"
        replaced = script.do(1, claim("q", "w", wait_seconds=100, command_id="new"))
        assert (replaced.reply["command_id"], replaced.granted) == ("old", [])
        assert script.do(2, enqueue("q/a")).to("other")["jobs"], "the new claim is the last in line"
        both = script.do(3, claim("q", "w", command_id="newest"))
        assert [reply["command_id"] for reply in both.replies] == ["new", "newest"]

    def test_a_job_that_is_due_when_the_wait_ends_is_granted_but_a_later_command_is_too_late(self) -> None:
        script = Script()
        script.do(0, enqueue("q/a", due_time=time_of(5)))
        park(script, 0, "r", "w", wait_seconds=5, command_id="first")
        park(script, 1, "q", "v", wait_seconds=4, command_id="second")
        park(script, 2, "q", "w", wait_seconds=3, command_id="third")
        printed = script.do(5, enqueue("r/b", command_id="e"))
        assert [(reply["command_id"], len(reply.get("jobs", ()))) for reply in printed.replies] == [
            ("second", 1),
            ("first", 0),
            ("third", 0),
            ("e", 0),
        ]

    @pytest.mark.parametrize(
        ("setup", "event"),
        [
            (limit("q", 1), limit("q", 2)),
            (limit("q", 1), limit("q", None)),
            (limit("q", 1), report("w", success("q/a"))),
            (limit("q", 1), report("w", returned("q/a"))),
            (limit("q", 1), report("w", failure("q/a"))),
            (pause("q"), resume("q")),
            (report("w", dead("q/a")), requeue("q/a")),
            (report("w", failure("q/a", next_due=time_of(60))), None),
            (limit("q", 1), None),  # the lease expires after 60 s
        ],
    )
    def test_whatever_makes_a_job_available_serves_a_parked_claim(
        self, setup: WireObject, event: WireObject | None
    ) -> None:
        script = Script()
        script.do(0, enqueue("q/a", retry={"delays": [0]}))
        script.do(0, claim("q", "w"))
        script.do(0, setup)
        if setup["type"] in ("set_concurrency_limit", "pause_queue"):
            script.do(0, enqueue("q/b"))
        park(script, 1, "q", "v")
        assert script.wait(59).lines == []
        assert len((script.wait(60) if event is None else script.do(59, event)).granted) == 1


def replies_to(command: WireObject, *before: WireObject) -> list[WireObject]:
    """The replies to a command, which are split if one would be too large (docs/protocol/events.md)."""
    script = Script()
    script.do_all(0, before)
    replies = script.do(0, command).replies
    sizes = [len(orjson.dumps(reply)) for reply in replies]
    assert max(sizes) <= MAX_REPLY_BYTES
    assert min(sizes[:-1]) > MAX_REPLY_BYTES * 0.8, "no part is smaller than necessary"
    assert [reply.get("more") for reply in replies] == [True] * (len(replies) - 1) + [None]
    assert {reply["command_id"] for reply in replies} == {command["command_id"]}
    return replies


@pytest.mark.parametrize(
    "fields",
    [
        {"payload": "x" * 65_534},
        {"tags": [{f"{number:03}" + "\x01" * 197: "\x02" * 200} for number in range(32)]},
    ],
)
def test_a_large_grant_is_split_and_a_repeat_gets_all_parts(fields: WireObject) -> None:
    jobs = [enqueue(f"q/{number}", **fields) for number in range(40)]
    command = claim("q", "w", max_jobs=40, command_id="c" * 100)
    replies = replies_to(command, *jobs)
    assert [job["job_id"] for reply in replies for job in reply["jobs"]] == [job["job_id"] for job in jobs]
    assert replies_to(command, *jobs, command) == replies


def test_a_heartbeat_may_have_more_rows_than_fit_into_one_reply() -> None:
    rows = [lease(f"q/{number}") for number in range(28_000)]
    replies = replies_to(heartbeat("w", *rows, command_id="c"))
    assert [row["job_id"] for reply in replies for row in reply["leases"]] == [row["job_id"] for row in rows]
