"""Messages as JSON, and their compatibility with earlier and later releases (docs/protocol/events.md)."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.core.case_syntax import mismatch
from tests.events.samples import COMMANDS, LIFE, RECORD, REPLIES, TRANSITIONS, LaterEnqueued

from tidelog_events.bounds import MAX_REPLY_BYTES
from tidelog_events.codec import (
    Undecodable,
    UnknownVersion,
    arrays_of,
    decode_reply,
    decode_transition,
    encode_command,
    encode_transition,
    values_in,
)
from tidelog_events.commands import Command
from tidelog_events.identity import CommandId, JobId, Partition, QueueName, ScheduleId, Sequence
from tidelog_events.instants import Instant, Micros
from tidelog_events.jsontext import JsonBytes, dumps
from tidelog_events.parsing import COMMANDS_BY_TYPE, parse_command, read_object
from tidelog_events.record import JobRecord
from tidelog_events.replies import Reply
from tidelog_events.retry import RetryPolicy
from tidelog_events.states import DependencyMode, JobState
from tidelog_events.transitions import TRANSITION_CLASSES, Enqueued, Succeeded
from tidelog_events.wire import NO_TAGS, Tags, decode, encode, to_wire


def as_record(value: Any) -> bytes:
    return json.dumps(value).encode()


@pytest.mark.parametrize("name", TRANSITIONS)
def test_golden_event(name: str) -> None:
    golden = TRANSITIONS[name]
    event = decode_transition(as_record(golden))

    assert event is not None
    assert to_wire(event) == golden
    assert decode_transition(as_record(golden | {"new_field": 1, "version": 1})) == event
    with pytest.raises(UnknownVersion, match=f"'{event.TYPE}' event has version 2.*Upgrade"):
        decode_transition(as_record(golden | {"version": 2}))


@pytest.mark.parametrize("name", REPLIES)
def test_golden_reply(name: str) -> None:
    golden = REPLIES[name]
    reply = decode_reply(as_record(golden))

    assert reply is not None
    assert mismatch(golden, to_wire(reply)) is None  # jobs may have later fields
    later = as_record(golden | {"new_field": 1}).replace(b'{"job_id"', b'{"new_field": 1, "job_id"')
    assert decode_reply(later) == reply


@pytest.mark.parametrize("golden", COMMANDS, ids=lambda golden: golden["type"])
def test_golden_command(golden: dict[str, Any]) -> None:
    command = parse_command(golden)

    assert isinstance(command, Command)
    assert parse_command(read_object(encode_command(command))) == command


def test_golden_job() -> None:
    created, *later = LIFE
    assert isinstance(created, Enqueued)
    record = JobRecord.created(created)
    for event in later:
        record.apply(event)

    assert to_wire(record).items() >= RECORD.items()
    assert decode(JobRecord, encode(record)) == record


def test_each_type_has_a_golden_example() -> None:
    assert {event["type"] for event in TRANSITIONS.values()} == {cls.TYPE for cls in TRANSITION_CLASSES}
    assert {command["type"] for command in COMMANDS} == set(COMMANDS_BY_TYPE)
    assert {reply["type"] for reply in REPLIES.values()} >= set(COMMANDS_BY_TYPE)


def test_values_of_an_event() -> None:
    assert decode_transition(as_record(TRANSITIONS["enqueued"])) == Enqueued(
        at=Instant(1_769_860_807_000_000),
        partition=Partition(1),
        sequence=Sequence(7),
        cause_command_id=CommandId("c-1"),
        actor="ann",
        job_id=JobId("billing/invoice-2026-17"),
        queue=QueueName("billing"),
        wire_name="send-invoice",
        state=JobState.AWAITING_PARENT,
        attempt=0,
        ordinal=0,
        payload=JsonBytes('{"order_id":"42","huge":123456789012345678901234567890,"text":"é"}'.encode()),
        due_time=Instant(1_769_860_801_500_000),
        parents=(
            JobId("billing/0199f3c2a7d47e8fb2b1c9d0e1f2a3b4"),
            JobId("billing/0199f3c2a7d47e8fb2b1c9d0e1f2a3b5"),
        ),
        mode=DependencyMode.ON_ANY_TERMINAL,
        parents_remaining=2,
        tags=Tags(("urgent", ("customer", "17"))),
        retry=RetryPolicy(5, (Micros(1_000_000), Micros(500_000))),
        trace_context="00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        workflow_id="month-end",
        schedule_id=ScheduleId("billing/nightly"),
        terminal_at=None,
        terminal_cause=None,
    )


def test_a_new_field_does_not_change_events_that_do_not_use_it() -> None:
    old = encode_transition(LIFE[0])
    event = decode(LaterEnqueued, old)

    assert (event.weight, event.hints) == (2, NO_TAGS)
    assert encode_transition(event) == old
    changed = replace(event, weight=0, hints=Tags(["a"]))
    assert decode(LaterEnqueued, encode_transition(changed)) == changed
    assert decode_transition(encode_transition(changed)) == LIFE[0]


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_any_text_is_encoded(text: str) -> None:
    succeeded = LIFE[-1]
    assert isinstance(succeeded, Succeeded)
    event = replace(succeeded, actor=text, output=dumps(text), add_tags=Tags((("k", text), text)))

    assert decode_transition(encode_transition(event)) == event


@pytest.mark.parametrize(
    "raw",
    [
        None,
        b"",
        b"{",
        b"[]",
        b"\xff",
        b"{}",
        b'{"type":5}',
        as_record({"type": "leased"}),
        as_record(TRANSITIONS["leased"] | {"at": "yesterday"}),
        as_record(TRANSITIONS["leased"] | {"at": 5}),
        as_record(TRANSITIONS["leased"] | {"state": "Asleep"}),
        as_record(TRANSITIONS["enqueued"] | {"retry": {"max_attempts": 0, "delays": None}}),
        as_record(TRANSITIONS["enqueued"] | {"tags": [{}]}),
        as_record(TRANSITIONS["enqueued"] | {"payload": ["\ud800"]}),
    ],
)
def test_invalid_events(raw: bytes | None) -> None:
    with pytest.raises(Undecodable):
        decode_transition(raw)


@pytest.mark.parametrize("raw", [None, b"{", b"[]", b'{"type":"hello"}', b'{"type":"claim","result":"Ok"}'])
def test_invalid_replies(raw: bytes | None) -> None:
    with pytest.raises(Undecodable):
        decode_reply(raw)


def test_types_of_later_releases() -> None:
    assert decode_transition(b'{"type":"new","version":7}') is None
    assert decode_reply(b'{"type":"new","partition":1}') is None
    assert decode_reply(b'{"type":"enqueue","result":"New"}') is None
    reply = decode_reply(b'{"command_id":"c","type":"new","result":"Ok","partition":1,"sequence":4,"new":1}')
    assert type(reply) is Reply
    assert reply.sequence == 4


def test_ordinals_of_states_never_change() -> None:
    assert {state.value: state.ordinal for state in JobState} == {
        "Scheduled": 0,
        "AwaitingParent": 1,
        "Leased": 2,
        "Succeeded": 3,
        "Cancelled": 4,
        "DeadLettered": 5,
        "Quarantined": 6,
    }


def test_an_array_of_commands_is_at_most_as_large_as_a_reply() -> None:
    """At the bound, the next command is in another record."""
    command = b'"%b"' % (b"x" * 1_000)
    exact = MAX_REPLY_BYTES % (len(command) + 1)
    for size in range(exact - 3, exact + 3):
        commands = [b"1" * size, *[command] * 1_000]
        arrays = list(arrays_of(commands))
        assert [value for array in arrays for value in values_in(array)] == commands
        assert max(map(len, arrays)) <= MAX_REPLY_BYTES
