"""The edges of the rule of repeats, such as pending enqueues and messages that come twice."""

import pytest
from tests.core.playing import Script, claim, enqueue, report, success

from tidelog.core.decide import decide, receive
from tidelog.core.decision import Decision, OutgoingReply
from tidelog.core.messages import DependentEnded, ParentLinked
from tidelog.core.state.partition import PartitionState
from tidelog_events.identity import partition_of
from tidelog_events.instants import Instant
from tidelog_events.parsing import parse_command
from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued, Succeeded
from tidelog_events.wire import WireObject, derive

NOW = Instant(0)


def partition_with(queue: str) -> PartitionState:
    return PartitionState(partition_of(queue, 4), 4)


def play(state: PartitionState, *commands: WireObject) -> Decision:
    return [decide(state, parse_command(command), NOW, (0,)) for command in commands][-1]


def follow_up_from_elsewhere(**fields: object):
    follow_ups = [{"wire_name": "work", "job_id": "r/x", **fields}]
    sender = partition_with("q")
    decision = play(
        sender, enqueue("q/a"), claim("q", "w"), report("w", success("q/a", follow_ups=follow_ups))
    )
    return decision.messages[0]


def refusals(decision: Decision) -> list[str]:
    replies = [each for each in decision.outputs if isinstance(each, OutgoingReply)]
    return [each.answer.message for each in replies if each.is_refusal]


@pytest.mark.parametrize(
    ("fields", "count"), [({}, 0), ({"wire_name": "other"}, 1), ({"member_of": "r/b"}, 1)]
)
def test_a_pending_enqueue_holds_its_id_as_a_job_does(fields: dict, count: int) -> None:
    state = partition_with("r")
    play(state, enqueue("r/b", batch=True), enqueue("r/x", parents=["q/parent"]))
    assert "r/x" in state.pending
    assert len(refusals(receive(state, follow_up_from_elsewhere(**fields), NOW))) == count


@pytest.mark.parametrize(("batch_id", "count"), [("r/b", 0), ("r/c", 1)])
def test_a_pending_member_belongs_to_its_batch(batch_id: str, count: int) -> None:
    state = partition_with("r")
    play(state, enqueue("r/b", batch=True), enqueue("r/c", batch=True))
    play(state, enqueue("r/x", parents=["q/parent"], member_of="r/b"))
    assert len(refusals(receive(state, follow_up_from_elsewhere(member_of=batch_id), NOW))) == count


def test_follow_ups_without_ids_from_two_partitions_are_no_repeats_of_each_other() -> None:
    ids = set()
    for queue in ("q", "r"):
        row = success(f"{queue}/a", follow_ups=[{"wire_name": "work", "queue": "mail"}])
        state = partition_with(queue)
        decision = play(state, enqueue(f"{queue}/a"), claim(queue, "w"), report("w", row))
        [succeeded] = [each for each in decision.outputs if isinstance(each, Succeeded)]
        ids.update(succeeded.follow_ups)
    assert len(ids) == 2


def test_an_enqueue_that_was_held_is_refused_too() -> None:
    state = partition_with("r")
    [link] = play(state, enqueue("r/x", parents=["q/parent"])).messages
    assert not play(state, enqueue("r/x", wire_name="other")).outputs
    decision = receive(state, derive(ParentLinked, link, state=JobState.SCHEDULED, parent_sequence=0), NOW)
    [reason] = refusals(decision)
    assert reason.startswith("r/x is taken by a job of the type 'work'")


def test_a_refused_follow_up_that_comes_twice_is_reported_once_and_releases_its_parent() -> None:
    state, message = partition_with("r"), follow_up_from_elsewhere(parents=["q/a"])
    play(state, enqueue("r/x", wire_name="other"))
    first, second = (receive(state, message, NOW) for _ in range(2))
    assert [type(each) for each in first.outputs] == [Enqueued, OutgoingReply]
    assert not second.outputs
    assert [type(each) for each in first.messages] == [DependentEnded]


def test_the_id_of_a_record_is_a_repeat_for_any_job_type() -> None:
    script, job_id = Script(), "q/orders:0:7:0123456789abcdef"
    script.do_all(0, [enqueue(job_id, unique_key="k"), enqueue("q/b", batch=True)])
    assert script.do(1, enqueue(job_id, wire_name="other")).reply["result"] == "Duplicate"
    assert script.do(1, enqueue(job_id, member_of="q/b")).reply["result"] == "Invalid"
    state = PartitionState(0, 1)
    decision = play(state, enqueue(job_id, unique_key="k"), enqueue("q/a", wire_name="other", unique_key="k"))
    assert refusals(decision)


def test_a_declared_key_never_takes_over_a_text_that_another_type_holds() -> None:
    script = Script()
    script.do_all(0, [enqueue("q/running", unique_key="1"), claim("q", "w")])
    script.do(1, enqueue("q/other", wire_name="other", unique_key="1", on_conflict="Replace"))
    assert script.do(2, enqueue("q/new", unique_key="work:1", on_conflict="Replace")).steps == [
        "enqueued q/new"
    ]
    assert script.do(3, enqueue("q/old", unique_key="1")).reply["job_id"] == "q/running"
