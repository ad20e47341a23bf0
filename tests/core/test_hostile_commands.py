"""Any command is decided or rejected, and everything that follows from it fits into the log."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs
from tests.core.playing import (
    cancel,
    claim,
    enqueue,
    failure,
    heartbeat,
    lease,
    limit,
    put_schedule,
    report,
    success,
)
from tests.events.samples import COMMANDS

from tidelog.core.changelog import take_changes
from tidelog.core.decide import decide
from tidelog.core.decision import OutgoingReply
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import MAX_REPLY_BYTES
from tidelog_events.codec import encode_reply, encode_transition
from tidelog_events.commands import Cancel
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import Instant
from tidelog_events.parsing import COMMANDS_BY_TYPE, parse_command, read_object
from tidelog_events.replies import Reply, Result, WatchReply
from tidelog_events.wire import WireObject

MAX_VALUE_BYTES = 999_000
"""What the log accepts, less the key and the headers. The core does not know this bound."""


def reply_to(command: WireObject, state: PartitionState) -> Reply:
    """Decide a command as an engine does, and check the size of everything that is written."""
    decision = decide(state, parse_command(read_object(json.dumps(command).encode())), state.now, (0,))
    replies = []
    for output in decision.outputs:
        if isinstance(output, OutgoingReply):
            assert len(encode_reply(output.answer)) <= MAX_REPLY_BYTES
            replies.append(output.answer)
        else:
            assert len(encode_transition(output)) < MAX_VALUE_BYTES
    if state.watches:  # the reply comes when the job ends
        [job_id] = state.watches
        decide(state, parse_command(enqueue(job_id)), state.now, (1,))
        ended = decide(state, Cancel(job_id=job_id), state.now, (2,)).outputs
        replies = [each.answer for each in ended if isinstance(getattr(each, "answer", None), WatchReply)]
    assert all(len(change.value or b"") < MAX_VALUE_BYTES for change in take_changes(state))
    reply = replies[-1]
    assert isinstance(reply, Reply)
    return reply


ODD_TEXTS = ["q/a", "q", "w", "", "\x00", "\ud800", "😀" * 300, "a" * 20_000, "2026-01-01T00:00:00Z"]
ODD_NUMBERS = [0, 1, -1, 0.5, 1e300, 5e-324, 2**63, 2**64, -(2**64), 10**400, 10**4_000]
TEXTS = st.text(max_size=5) | st.sampled_from(ODD_TEXTS)
NUMBERS = st.sampled_from(ODD_NUMBERS)
VALUES = st.recursive(
    st.none() | st.booleans() | NUMBERS | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=4),
    max_leaves=8,
)
FUZZED: list[WireObject] = [
    claim("q", "w"),
    limit("q", 1),
    enqueue("q/a", retry={"max_attempts": 1, "delays": [1]}, tags=["t"]),
    heartbeat("w", lease("q/a")),
    report("w", failure("q/a", add_tags=["t"])),
]
"""Commands for the generated values, which are also put into their rows."""


@pytest.mark.parametrize("kind", COMMANDS_BY_TYPE)
def test_every_command_gets_a_reply_with_odd_values_in_each_field(kind: str) -> None:
    sample = next(command for command in COMMANDS if command["type"] == kind)
    if kind == "claim":
        sample = {**sample, "wait_seconds": 0}
    assert reply_to(sample, state_for(sample)).result is not Result.INVALID
    for field in structs.fields(COMMANDS_BY_TYPE[kind]):
        for value in (None, True, [], {}, *ODD_TEXTS, *ODD_NUMBERS):
            reply_to({**sample, field.encode_name: value}, state_for(sample))


def state_for(command: WireObject) -> PartitionState:
    """A partition in which the job or schedule of a command exists, and its queue has a due job."""
    state = PartitionState(Partition(0), 1)
    reply_to(enqueue(f"{command.get('queue', 'default')}/due"), state)
    if "job_id" in command and command["type"] != "enqueue":
        reply_to(enqueue(command["job_id"]), state)
    if "schedule_id" in command:
        reply_to(put_schedule(command["schedule_id"], "0 3 * * *"), state)
    return state


@settings(deadline=None, max_examples=300)
@given(st.sampled_from(FUZZED), st.data())
def test_a_command_with_a_generated_value_gets_a_reply(command: WireObject, data: st.DataObject) -> None:
    name = data.draw(st.sampled_from(sorted(command)))
    value = command[name]
    if isinstance(value, list) and isinstance(value[0], dict) and data.draw(st.booleans()):
        key = data.draw(st.sampled_from(sorted(value[0])))
        changed: object = [{**value[0], key: data.draw(VALUES)}]
    else:
        changed = data.draw(VALUES)
    reply_to({**command, name: changed}, PartitionState(Partition(0), 1))


@pytest.mark.parametrize("number", [2**63, 10**4_000, -(10**4_000)])
def test_an_attempt_or_a_lease_of_any_size_is_stale(number: int) -> None:
    state = PartitionState(Partition(0), 1)
    reply_to(enqueue("q/a"), state)
    reply_to(claim("q", "w"), state)
    for row in (lease("q/a", number), lease("q/a", lease=number)):
        assert reply_to(heartbeat("w", row), state).result is Result.OK
        assert reply_to(report("w", {**row, "outcome": "Returned"}), state).result is Result.OK
    assert state.jobs[JobId("q/a")].state == "Leased"


def test_a_report_may_have_thousands_of_rows() -> None:
    rows = [success("q/a") for _ in range(15_000)]
    assert reply_to(report("w", *rows), PartitionState(Partition(0), 1)).result is Result.OK


def test_the_largest_job_fits_into_the_log_in_every_state() -> None:
    state = PartitionState(Partition(0), 1)
    state.now = Instant(1)
    queue, worker, control = "q" * 100, "😀" * 200, "\x01"
    parents = [f"{queue}/{number:0100}" for number in range(16)]
    for parent in parents:
        reply_to(enqueue(parent), state)
    job_id = JobId(f"{queue}/{'k' * 100}")
    largest = enqueue(
        job_id,
        wire_name=control * 128,
        payload="x" * 65_534,
        parents=parents,
        mode="OnAnyTerminal",
        tags=[{f"{number:02}" + control * 198: control * 200} for number in range(32)],
        retry={"max_attempts": 1_000, "delays": [999_999_999.123456] * 20},
        trace_context=control * 450,
        workflow_id=control * 200,
        schedule_id=f"{queue}/{'s' * 100}",
        actor=control * 200,
        command_id="c" * 100,
        reply_to="r" * 200,
    )
    assert reply_to(largest, state).result is Result.OK
    for parent in parents:
        reply_to(cancel(parent), state)
    for attempt in range(1, 6):
        assert reply_to(claim(queue, worker, reply_to=worker), state).result is Result.OK
        row = failure(
            job_id,
            attempt,
            error=control * 8_192,
            failure_detail=control * 8_192,
            next_due="1970-01-01T00:00:00Z" if attempt < 5 else None,
            add_tags=[{f"{attempt}-{number:02}" + control * 196: control * 200} for number in range(32)],
        )
        assert reply_to(report(worker, row, actor=control * 200), state).result is Result.OK
    job = state.jobs[job_id]
    assert (job.state, len(job.tags)) == ("DeadLettered", 128)
