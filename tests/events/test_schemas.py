"""The JSON Schemas in `docs/schemas`."""

from pathlib import Path

import pytest
from jsonschema import Draft202012Validator, FormatChecker
from tests.events.samples import COMMANDS, LIFE, RECORD, REPLIES, TRANSITIONS, LaterEnqueued
from tests.events.test_parsing import INVALID, VALID, JsonObject

from tidelog_events.schemas import as_text, schemas, transition_schema
from tidelog_events.wire import to_wire

FOLDER = Path(__file__).parents[2] / "docs" / "schemas"
SCHEMAS = schemas()
COMMAND, TRANSITION, REPLY, JOB_RECORD = (
    Draft202012Validator(SCHEMAS[name], format_checker=FormatChecker())
    for name in ("commands.json", "transitions.json", "replies.json", "job-record.json")
)


def test_the_files_are_up_to_date() -> None:
    files = {file.name: file.read_text(encoding="utf-8") for file in FOLDER.iterdir()}
    del files["asyncapi.json"]  # `test_asyncapi.py` checks it

    assert files == {name: as_text(schema) for name, schema in SCHEMAS.items()}, "run `make schemas`"
    for schema in SCHEMAS.values():
        Draft202012Validator.check_schema(schema)


@pytest.mark.parametrize("command", COMMANDS + VALID)
def test_valid_commands_match(command: JsonObject) -> None:
    COMMAND.validate(command)


@pytest.mark.parametrize("command", [command for _, command in INVALID])
def test_invalid_commands_do_not_match(command: JsonObject) -> None:
    assert not COMMAND.is_valid(command)


@pytest.mark.parametrize("name", TRANSITIONS)
def test_events_match(name: str) -> None:
    event = TRANSITIONS[name]
    optional = {"actor", "cause_command_id", "follow_ups", "member_of", "progress", "reply_to"}
    optional |= {"kept_steps", "wait", "order_key", "order_position", "deadline", "until", "automatic"}
    optional |= {
        "caller",
        "child",
        "started_at",
        "dropped_steps",
        "retry_steps",
        "cleaned_up_after",
        "handler_version",
        "marks",
        "notes",
    }
    optional |= {"unique_key", "cancel_at_deadline", "replaces", "replaces_half_done", "undo", "keep_key"}
    optional |= {"extra", "unstarted", "keeps_tokens", "debounce_until"}
    optional |= {"job_type", "arrived_at", "enqueued_at", "enqueue_sequence", "wait_seconds", "work_seconds"}
    if "job_id" in event:
        optional.add("concurrency_key")
    if event["type"] == "worker_joined":
        optional |= {"application", "digest", "slots"}
    elif event["type"] == "steps_dropped":
        optional.remove("dropped_steps")
    elif event["type"] not in ("leased", "lease_renewed", "lease_expired") and "worker_" not in event["type"]:
        optional.add("worker_id")
    if event["type"] in {"enqueued", "revived"}:
        optional.add("batch")
    optional.add("retry" if event["type"] == "leased" else "pinned_retry")
    if event["type"] == "job_signalled":
        optional.add("due_time")

    TRANSITION.validate(event | {"new_field": 1})
    for field in event.keys() - optional:
        assert not TRANSITION.is_valid({key: value for key, value in event.items() if key != field}), field


@pytest.mark.parametrize("name", REPLIES)
def test_replies_match(name: str) -> None:
    reply = REPLIES[name]

    REPLY.validate(reply | {"new_field": 1})
    assert not REPLY.is_valid({key: value for key, value in reply.items() if key != "partition"})


def test_defaults_are_json_values() -> None:
    claim = SCHEMAS["commands.json"]["$defs"]["Claim"]["properties"]

    assert (claim["max_jobs"]["default"], claim["lease_seconds"]["default"]) == (1, 60)


def test_job_records_match() -> None:
    JOB_RECORD.validate(RECORD)


def test_types_of_later_releases_match() -> None:
    TRANSITION.validate({"type": "new", "at": "now"})
    REPLY.validate({"command_id": "c", "type": "new", "result": "New", "partition": 0, "sequence": 1})


def test_a_reply_must_have_the_fields_of_its_kind() -> None:
    reply = {"command_id": "c", "type": "enqueue", "result": "Ok", "partition": 0, "sequence": 1}

    assert not REPLY.is_valid(reply | {"job_id": 7})
    for kind in ("enqueue", "new", None):
        invalid = reply | {"type": kind, "result": "Invalid"}
        assert not REPLY.is_valid(invalid)
        REPLY.validate(invalid | {"field": "type", "message": "wrong"})


def test_fields_of_later_releases_are_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidelog_events.schemas.TRANSITION_CLASSES", (LaterEnqueued,))
    schema = transition_schema()

    assert schema["$defs"]["LaterEnqueued"]["properties"]["priority"] == {"type": "integer", "default": 2}
    Draft202012Validator(schema).validate(to_wire(LIFE[0]))
