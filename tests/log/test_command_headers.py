"""Some fields of commands travel in a header, and arrive unchanged."""

import orjson
import pytest
from tests.core.playing import claim, lease, report, success

from tidelog.log.command_headers import CAN_WAIT, add_new_fields, command_record
from tidelog.log.port import NewRecord, join_commands
from tidelog_events.codec import encode_command, values_in
from tidelog_events.parsing import parse_command, read_object

FENCE = {"job_id": "q/a", "worker_id": "w", "attempt": 1}
UNSTARTED = lease("q/c", outcome="Returned", unstarted=True)
CHILD = {"job_id": "q/child", "wire_name": "work", "payload": {"unvalidated": ["an argument"]}}
UNVALIDATED = CHILD | {"unvalidated": ["key", "tags"]}
CALL = {"type": "record_step", **FENCE, "name": "call#1:c", "kind": "Call"}


def waits_to_call(*children):
    next_calls = [{"name": f"call#1:{number}", "value": child} for number, child in enumerate(children)]
    wait = {"name": "c", "kind": "Call"}
    return lease("q/c", outcome="Returned", wait=wait, next_calls=next_calls)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"type": "record_step", **FENCE, "name": "b", "value": 1}, {"follows": "a"}),
        ({"type": "poll_steps", **FENCE}, {"follows": "a"}),
        ({"type": "poll_steps", **FENCE}, {"wait_ends": {"k": "2026-01-01T00:00:00Z"}}),
        (claim("q", "w"), {"prefetch": 5, "start_within": 0.5}),
        (
            report("w", success("q/a"), success("q/b"), lease("q/c", outcome="Returned")),
            {"outcomes": [success("q/a"), success("q/b", waited=0.012345), UNSTARTED]},
        ),
        (
            report("w", lease("q/c", outcome="Returned")),
            {"outcomes": [lease("q/c", outcome="Returned", pause_key=True)]},
        ),
    ],
    ids=["record_step", "poll_steps", "wait_ends", "claim", "report", "pause_key"],
)
def test_only_an_engine_that_reads_the_header_sees_the_new_fields(old, new):
    command = parse_command(read_object(orjson.dumps(old | new)))
    record = command_record("commands", 0, b"q", command)
    assert record.value == encode_command(parse_command(read_object(orjson.dumps(old))))
    add_new_fields(given := read_object(record.value), record.headers)
    assert encode_command(parse_command(given)) == encode_command(command) != record.value


@pytest.mark.parametrize(
    ("known", "new"),
    [
        ({"type": "poll_steps", **FENCE, "follows": "a"}, {"wait_ends": {}}),
        (CALL | {"follows": "a", "value": CHILD}, {"value": UNVALIDATED}),
        ({"type": "record_step", **FENCE, "name": "no call", "value": UNVALIDATED}, {}),
        (
            report("w", success("q/a", follow_ups=[CHILD] * 2, waited=1), waits_to_call(CHILD, CHILD)),
            {
                "outcomes": [
                    success("q/a", follow_ups=[CHILD, UNVALIDATED], waited=1),
                    waits_to_call(UNVALIDATED, CHILD),
                ]
            },
        ),
        (
            report("w", success("q/a", waited=1), success("q/b"), success("q/c", follow_ups=[CHILD])),
            {
                "outcomes": [
                    success("q/a", waited=1, worked=0.012345),
                    success("q/b"),
                    success("q/c", follow_ups=[UNVALIDATED], worked=0),
                ]
            },
        ),
    ],
    ids=["wait_ends", "call", "step", "follow-ups and next calls", "worked"],
)
def test_an_engine_of_0_12_0_gets_no_field_that_it_would_refuse(known, new):
    def as_read(*names):
        headers = [(name, value) for name, value in record.headers if name in names]
        add_new_fields(given := read_object(record.value), headers)
        return parse_command(given)

    record = command_record("commands", 0, b"q", parse_command(known | new))
    assert as_read("new-fields") == parse_command(known)
    assert as_read("new-fields", "new-fields-13") == parse_command(known | new)


def test_commands_are_joined_in_order_and_keep_their_headers():
    headers = [(), (), (CAN_WAIT,), (CAN_WAIT,), ()]
    records = [NewRecord("commands", 0, b"q", b'{"n":%d}' % n, each) for n, each in enumerate(headers)]
    joined = [
        (record.headers, [orjson.loads(value)["n"] for value in values_in(record.value)])
        for record in join_commands(records)
    ]
    assert joined == [((), [0, 1]), ((CAN_WAIT,), [2, 3]), ((), [4])]


def test_a_command_that_stays_alone_keeps_its_key():
    records = [NewRecord("commands", 0, b"mail", b"{}"), NewRecord("commands", 0, b"img", b"{}", (CAN_WAIT,))]
    assert join_commands(records) == records
