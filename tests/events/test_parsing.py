"""Validation of commands (docs/protocol/commands.md)."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET, structs
from tests.events.samples import COMMANDS

from tidelog_events.bounds import cut_text
from tidelog_events.commands import Claim, Command, Enqueue, Heartbeat
from tidelog_events.jsontext import Json
from tidelog_events.parsing import COMMANDS_BY_TYPE, Invalid, NotACommand, parse_command, read_object

JsonObject = dict[str, Json]


def enqueue(**fields: Json) -> JsonObject:
    return {"type": "enqueue", "wire_name": "w", **fields}


def claim(**fields: Json) -> JsonObject:
    return {"type": "claim", "worker_id": "w1", "queue": "q", **fields}


def heartbeat(*rows: Json, **fields: Json) -> JsonObject:
    return {"type": "heartbeat", "worker_id": "w1", "leases": list(rows), **fields}


def report(*rows: Json) -> JsonObject:
    return {"type": "report", "worker_id": "w1", "outcomes": list(rows)}


def put_schedule(**fields: Json) -> JsonObject:
    return {"type": "put_schedule", "schedule_id": "q/s", "cron": "* * * * *", "wire_name": "w", **fields}


def row(outcome: Json = None, **fields: Json) -> JsonObject:
    return {"job_id": "q/1", "attempt": 1, **({} if outcome is None else {"outcome": outcome}), **fields}


def limit(**fields: Json) -> JsonObject:
    return {"type": "set_concurrency_limit", "queue": "q", **fields}


def parse(fields: JsonObject) -> Command | Invalid:
    return parse_command(read_object(json.dumps(fields).encode()))


def nested(levels: int) -> Json:
    value: Json = 1
    for _ in range(levels):
        value = [value]
    return value


INVALID: list[tuple[str, JsonObject]] = [
    ("type", {}),
    ("type", {"type": 5}),
    ("type", {"type": "new", "zone": 1, "command_id": 5}),
    # Unknown fields come first, in the order sent.
    ("zone", enqueue(zone=1, payload_=2, command_id=5, wire_name="")),
    ("colour", enqueue(colour=None)),
    ("", enqueue(**{"": 1})),
    # Then the common fields, and the others in the order of the contract.
    ("command_id", enqueue(command_id=5, reply_to="", actor=5)),
    ("command_id", enqueue(command_id="c" * 101)),
    ("command_id", enqueue(command_id="a\x85b")),
    ("reply_to", enqueue(reply_to="", actor=5)),
    ("reply_to", enqueue(reply_to="r" * 201)),
    ("reply_to", enqueue(reply_to="a\tb")),
    ("actor", enqueue(actor=["ann"], queue="")),
    ("actor", enqueue(actor="a" * 201)),
    ("queue", enqueue(queue="", wire_name=5)),
    ("queue", enqueue(queue="a/b")),
    ("queue", enqueue(queue="q" * 101)),
    ("queue", enqueue(queue="ü")),
    ("queue", enqueue(queue=5)),
    ("wire_name", {"type": "enqueue"}),
    ("wire_name", enqueue(wire_name=None, job_id="x")),
    ("wire_name", enqueue(wire_name="")),
    ("job_id", enqueue(job_id="plain", due_time=5)),
    ("job_id", enqueue(job_id="q/a/b")),
    ("job_id", enqueue(job_id="q/" + "k" * 101)),
    ("due_time", enqueue(due_time="2026-01-01T10:00:00", parents=5)),
    ("due_time", enqueue(due_time=60)),
    ("parents", enqueue(parents="q/1", mode="x")),
    ("parents[1]", enqueue(parents=["q/1", "plain"])),
    ("parents[0]", enqueue(parents=["q/" + "k" * 256])),
    ("mode", enqueue(mode="onsuccess", tags=5)),
    ("tags", enqueue(tags="a", retry=5)),
    ("tags[1]", enqueue(tags=["a", ""])),
    ("tags[0]", enqueue(tags=[{}])),
    ("tags[0]", enqueue(tags=[{"a": "b", "c": "d"}])),
    ("tags[0]", enqueue(tags=[{"a": 1}])),
    ("tags[0]", enqueue(tags=[{"a": "t" * 201}])),
    ("retry", enqueue(retry=5, trace_context=5)),
    ("retry.", enqueue(retry={"": 1})),
    ("retry.zone", enqueue(retry={"max_attempts": 0, "zone": 1})),
    ("retry.max_attempts", enqueue(retry={"max_attempts": 0, "delays": 5})),
    ("retry.max_attempts", enqueue(retry={"max_attempts": 1001})),
    ("retry.delays", enqueue(retry={"delays": []})),
    ("retry.delays", enqueue(retry={"delays": [1] * 21})),
    ("retry.delays[1]", enqueue(retry={"delays": [5, -1]})),
    ("trace_context", enqueue(trace_context="t" * 451, workflow_id=5)),
    ("workflow_id", enqueue(workflow_id="w" * 201, schedule_id=5)),
    ("schedule_id", enqueue(schedule_id="plain")),
    ("worker_id", {"type": "claim", "queue": 5}),
    ("worker_id", claim(worker_id="w" * 201)),
    ("worker_id", claim(worker_id="a\nb")),
    ("queue", claim(queue=None, max_jobs=0)),
    ("max_jobs", claim(max_jobs=0, lease_seconds=0)),
    ("max_jobs", claim(max_jobs="5")),
    ("max_jobs", claim(max_jobs=True)),
    ("lease_seconds", claim(lease_seconds=0, wait_seconds=-1)),
    ("lease_seconds", claim(lease_seconds=1_000_000_000.000001)),
    ("lease_seconds", claim(lease_seconds=True)),
    ("lease_seconds", claim(lease_seconds="60")),
    ("wait_seconds", claim(wait_seconds=-0.000001)),
    ("leases", heartbeat(leases=None, lease_seconds=0)),
    ("leases", heartbeat(leases={})),
    ("leases[0]", heartbeat(5)),
    ("leases[1].worker", heartbeat(row(), row(worker=1, job_id=5))),
    ("leases[0].attempt", heartbeat({"job_id": "q/1", "lease": "x"}, lease_seconds=0)),
    ("leases[0].lease", heartbeat(row(lease="5"))),
    ("lease_seconds", heartbeat(lease_seconds=0)),
    ("outcomes[0]", report(5)),
    ("outcomes[0].outcome", report({"zone": 1})),
    ("outcomes[0].outcome", report(row("Done"))),
    ("outcomes[0].zone", report(row("Success", zone=1, job_id=5))),
    ("outcomes[0].job_id", report(row("Success", job_id=5), row("Success", zone=1))),
    ("outcomes[0].add_tags[0]", report(row("Success", add_tags=[""]))),
    ("outcomes[0].error", report(row("Failure", next_due=5))),
    ("outcomes[0].failure_detail", report(row("Failure", error="e", failure_detail=5, next_due=5))),
    ("outcomes[0].next_due", report(row("Failure", error="e", next_due="tomorrow", add_tags=5))),
    ("outcomes[0].cause", report(row("Cancelled", cause=5))),
    ("outcomes[0].reason", report(row("Unroutable"))),
    ("outcomes[0].error", report(row("Success", error="e"))),
    ("outcomes[0].add_tags", report(row("Returned", add_tags=[]))),
    ("job_id", {"type": "cancel"}),
    ("job_id", {"type": "requeue", "job_id": "q/" + "k" * 256}),
    ("queue", {"type": "pause_queue"}),
    ("queue", {"type": "resume_queue", "queue": "a b"}),
    ("limit", limit()),
    ("limit", limit(limit=0)),
    ("limit", limit(limit=2**53)),
    ("schedule_id", put_schedule(schedule_id="plain", cron=5)),
    ("schedule_id", {"type": "remove_schedule", "schedule_id": "q/" + "k" * 101}),
    ("schedule_id", {"type": "trigger_schedule"}),
    ("cron", put_schedule(cron=5, time_zone=5)),
    ("time_zone", put_schedule(time_zone=2, wire_name="")),
    ("wire_name", put_schedule(wire_name="w" * 129, payload="p" * 65_535)),
    ("tags[0]", put_schedule(tags=[""], retry=5)),
    ("retry.max_attempts", put_schedule(retry={"max_attempts": 0}, catch_up="Never")),
    ("catch_up", put_schedule(catch_up="skip", no_overlap=1)),
    ("no_overlap", put_schedule(no_overlap=1)),
]
"""Invalid commands, and the first invalid field."""

INVALID_IN_SCHEMA: list[tuple[str, JsonObject]] = [
    ("command_id", enqueue(command_id="\ud800")),
    ("queue", enqueue(queue="q\n")),
    ("payload", enqueue(payload=["\ud800"], job_id="x")),
    ("payload", enqueue(payload=nested(513))),
    ("tags", enqueue(tags=[f"t{n}" for n in range(33)])),
    ("max_jobs", claim(max_jobs=1.0)),
    ("outcomes[0].output", report(row("Success", output=nested(513)))),
    ("cron", put_schedule(cron="60 * * * *", time_zone="Nowhere")),
    ("time_zone", put_schedule(time_zone="Nowhere", wire_name="")),
    ("payload", put_schedule(payload="p" * 65_535, tags=5)),
    # Contradictions between fields come last.
    ("job_id", enqueue(queue="billing", job_id="mail/x")),
    ("schedule_id", enqueue(schedule_id="billing/nightly")),
    ("schedule_id", enqueue(job_id="mail/1", schedule_id="billing/nightly")),
    ("workflow_id", enqueue(queue="billing", job_id="mail/x", workflow_id=5)),
]
"""The same, where a JSON Schema cannot say so."""


@pytest.mark.parametrize(("field", "command"), INVALID + INVALID_IN_SCHEMA)
def test_the_first_invalid_field_is_named(field: str, command: JsonObject) -> None:
    invalid = parse(command)

    assert isinstance(invalid, Invalid)
    assert invalid.field == field
    assert invalid.message.startswith(f"{field} ")


VALID: list[JsonObject] = [
    put_schedule(time_zone=None, payload=None, tags=None, retry=None, catch_up=None, no_overlap=None),
    put_schedule(cron=" 0/20\t*  3-5 * JAN  sun#1 ", time_zone="EST", catch_up="Coalesce", no_overlap=True),
    put_schedule(wire_name="w" * 128, payload="p" * 65_534, tags=["a", {"b": "c"}]),
    {"type": "remove_schedule", "schedule_id": "q/" + "k" * 100},
    enqueue(queue="q" * 100, job_id="q" * 100 + "/" + "k" * 100),
    enqueue(job_id="default/A.b_C:d@e+f=g-9"),
    enqueue(command_id="c" * 100, reply_to="r" * 200, actor="a" * 200),
    enqueue(command_id="", actor="", workflow_id="", trace_context=""),
    enqueue(actor="a\x00\n\x85", wire_name="\x00", tags=["\x00", {"\n": "\x1b"}]),
    enqueue(payload=nested(512)),
    enqueue(parents=["q/" + "k" * 255, "q/1", "q/1"]),
    enqueue(parents=[f"q/{n}" for n in range(17)]),  # the result is TooManyParents, not Invalid
    enqueue(wire_name="w" * 10_000),  # WireNameTooLong
    enqueue(tags=[*(f"t{n}" for n in range(32)), "t0", "t31"]),
    enqueue(tags=["t" * 200, {"k" * 200: "v" * 200}]),
    enqueue(retry={"max_attempts": 1000, "delays": [0] * 20}),
    enqueue(retry={"max_attempts": 1, "delays": [1_000_000_000, 0.5]}),
    enqueue(retry={"max_attempts": None, "delays": None}),
    enqueue(trace_context="t" * 450, workflow_id="w" * 200, schedule_id="default/nightly"),
    claim(worker_id="w" * 200, max_jobs=10**40, lease_seconds=1_000_000_000, wait_seconds=0.25),
    heartbeat(),
    heartbeat(row(attempt=-5, lease=-(10**40)), row(lease=None)),
    report(),
    report(row("Success", output=nested(512), add_tags=None), row("Failure", error="e", next_due=None)),
    report(row("Cancelled", cause=None), row("Returned", lease=0)),
    limit(limit=None),
    limit(limit=2**53 - 1),
]


@pytest.mark.parametrize("command", VALID)
def test_values_at_their_bounds_are_valid(command: JsonObject) -> None:
    assert isinstance(parse(command), Command)


@pytest.mark.parametrize("kind", COMMANDS_BY_TYPE)
def test_null_means_absent_in_optional_fields(kind: str) -> None:
    fields = structs.fields(COMMANDS_BY_TYPE[kind])
    sample = next(command for command in COMMANDS if command["type"] == kind)
    required = {"type": kind, **{field.name: sample[field.name] for field in fields if field.required}}
    nulls = dict.fromkeys({field.name for field in fields} - required.keys())

    command = parse({**required, **nulls})
    assert isinstance(command, Command)
    removed = {field.name: None for field in fields if field.default is UNSET}  # there, null is a value
    assert command == structs.replace(parse(required), **removed)


def test_values_are_converted() -> None:
    job = parse(
        enqueue(tags=["b", {"k": "v"}, "a", "b", {"k": "v"}, {"k": "w"}], parents=["q/2", "q/1", "q/2"])
    )
    assert isinstance(job, Enqueue)
    assert job.tags == ("b", ("k", "v"), "a", ("k", "w"))
    assert job.parents == ("q/2", "q/1")
    leases = [parse(claim(lease_seconds=seconds)) for seconds in (1.5, 0.0000001)]
    assert [lease.lease_seconds for lease in leases if isinstance(lease, Claim)] == [1_500_000, 1]


def test_integers_with_thousands_of_digits() -> None:
    huge = b"9" * 6_000
    claimed = parse_command(read_object(b'{"type":"claim","worker_id":"w","queue":"q","max_jobs":%s}' % huge))
    renewed = parse_command(
        read_object(b'{"type":"heartbeat","worker_id":"w","leases":[{"job_id":"q/1","attempt":-%s}]}' % huge)
    )
    limited = parse_command(read_object(b'{"type":"set_concurrency_limit","queue":"q","limit":%s}' % huge))

    assert isinstance(claimed, Claim)
    assert claimed.max_jobs > 500
    assert isinstance(renewed, Heartbeat)
    assert renewed.leases[0].attempt < 0
    assert isinstance(limited, Invalid)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (enqueue(command_id="c", reply_to="r", zone=1), ("enqueue", "c", "r")),
        (enqueue(command_id="c" * 101, reply_to="r"), ("enqueue", None, "r")),
        (enqueue(command_id="c", reply_to=""), ("enqueue", "c", None)),
        ({"type": 5, "command_id": 5}, (None, None, None)),
        ({"type": "\ud800"}, ("?", None, None)),
    ],
)
def test_invalid_commands_are_identified(command: JsonObject, expected: tuple[str | None, ...]) -> None:
    invalid = parse(command)

    assert isinstance(invalid, Invalid)
    assert (invalid.type, invalid.command_id, invalid.reply_to) == expected


@pytest.mark.parametrize("raw", [None, b"", b"\xff", b"{", b"[]", b"null", b'{"a":NaN}', b'{"a":1e999}'])
def test_records_that_are_not_json_objects(raw: bytes | None) -> None:
    with pytest.raises(NotACommand):
        read_object(raw)


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=8,
)


@given(st.sampled_from(COMMANDS), st.data())
def test_any_value_is_accepted_or_its_field_is_named(sample: dict[str, Any], data: st.DataObject) -> None:
    field = data.draw(st.sampled_from(sorted(sample)))
    command = parse({**sample, field: data.draw(json_values)})

    if isinstance(command, Invalid) and field != "type":
        # Without a `job_id`, the batch may be in another queue.
        named = (field, "member_of") if field == "job_id" else (field,)
        assert command.field in named or command.field.startswith((f"{field}[", f"{field}."))


@given(st.text(), st.integers(0, 40))
def test_texts_are_truncated_at_a_character_boundary(text: str, bound: int) -> None:
    cut = cut_text(text, bound)

    assert text.startswith(cut)
    assert len(cut.encode()) <= bound
    assert cut == text or len(text[: len(cut) + 1].encode()) > bound
