"""Loops over all job fields, commands and events, so that a place that a new one misses is a failing test."""

import json
import re
from typing import get_args, get_type_hints

import pytest
from msgspec.structs import replace
from tests.core.playing import Script, claim, enqueue
from tests.events.samples import TRANSITIONS

import tidelog
from tidelog import Client, NewJob
from tidelog.client.building.job_options import CallOptions, JobOptions
from tidelog.client.errors import WITHOUT_EFFECT
from tidelog.core.state.entities import HeldCommand
from tidelog.log.postgres.session import read_schema
from tidelog.monitor.operations import OPERATIONS
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.codec import decode_transition
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.record import RECORD_FIELDS, JobRecord
from tidelog_events.specs import LATER_FIELDS, BatchCounts, JobSpec
from tidelog_events.transitions import (
    ALWAYS_CHANGED,
    CHANGING_FIELDS,
    JOB_EVENT_CLASSES,
    TRANSITION_CLASSES,
    Enqueued,
    QueueEvent,
)
from tidelog_events.wire import Tags, to_wire
from tidelog_projections.tables.fold import Changes
from tidelog_projections.versions import PROJECTION

EVENTS = {name: decode_transition(json.dumps(event).encode()) for name, event in TRANSITIONS.items()}
OF_OPERATORS = sorted(
    COMMANDS_BY_TYPE.keys()
    - {"enqueue", "claim", "heartbeat", "report", "record_step", "poll_steps", "watch_job", "expire_worker"}
    - {"declare_schedules", "declare_handlers", "withdraw_claims", "declare_limits"}
    - {"announce", "publish_roster", "describe_job_type", "describe_data_keys"}
    - {"reset_limits", "retire_application"}  # only clients send them, and the audit has what they change
)
JOB_FIELDS = {
    "payload": {"order": 17},
    "tags": ["urgent"],
    "retry": {"max_attempts": 2, "delays": [1]},
    "trace_context": "00-trace",
    "workflow_id": "import",
    "schedule_id": "q/nightly",
    "priority": 4,
    "concurrency_key": "tenant",
    "unique_key": "report",
    "order_key": "account",
    "deadline": "2036-01-01T00:00:00Z",
    "cancel_at_deadline": True,
    "continue_on_failure": True,
}
"""A value other than the default for each field of `JobSpec`. A new field needs one."""


@pytest.mark.parametrize("field", JobSpec.__struct_fields__)
def test_each_job_field_reaches_the_event_the_record_and_the_grant(field):
    value = JOB_FIELDS[field]
    assert value != to_wire(JobSpec())[field]
    script = Script()
    event = script.do(0, enqueue("q/a", **{field: value})).event
    (grant,) = script.do(0, claim("q", "w")).reply["jobs"]
    assert [event.get(field), script.record("q/a")[field], grant[field]] == [value] * 3


@pytest.mark.parametrize("field", sorted({*JobSpec.__struct_fields__} - {"payload", "schedule_id"}))
def test_each_job_field_is_an_option_of_the_client(field):
    assert field in get_type_hints(JobOptions)
    assert field in get_type_hints(CallOptions)
    if field not in ("tags", "retry", "deadline"):  # these have Python types of their own
        value = JOB_FIELDS[field]
        assert to_wire(NewJob("work", **{field: value}).command())[field] == value


def test_each_job_field_is_in_the_command_of_sql_and_has_its_columns():
    functions, tables = read_schema().functions, "".join(PROJECTION.migrations.values())
    for field in JobSpec.__struct_fields__:
        assert f'"{field}":' in functions or field == "schedule_id", f"tidelog.enqueue lacks {field}"
        for table in ("jobs", "jobs_archive") if field in LATER_FIELDS else ():
            assert re.search(rf"ALTER TABLE {table}\s[^;]*ADD COLUMN (IF NOT EXISTS )?{field} ", tables), (
                f"{table} lacks {field}"
            )


@pytest.mark.parametrize("cls", [cls for cls in JOB_EVENT_CLASSES if cls is not Enqueued])
def test_each_event_changes_exactly_the_fields_that_it_declares(cls):
    written = []

    class Watched(JobRecord):
        def __setattr__(self, name, value):
            written.append(name)
            super().__setattr__(name, value)

    events = [event for event in EVENTS.values() if type(event) is cls]
    records = [replace(Watched.created(EVENTS["enqueued"]), batch=BatchCounts()) for _ in events]
    written.clear()
    for record, event in zip(records, events, strict=True):
        record.apply(replace(event, add_tags=Tags(["added"])) if hasattr(event, "add_tags") else event)
    assert written, f"{cls.__name__} needs a golden example, and an effect in record.py"
    assert {*written} - {*ALWAYS_CHANGED} == {*cls.CHANGES}


def test_each_command_of_an_operator_has_an_event_for_the_audit():
    audited = {cls.AUDIT.action for cls in TRANSITION_CLASSES if cls.AUDIT is not None}
    assert audited == {*OF_OPERATORS}


@pytest.mark.parametrize("kind", OF_OPERATORS)
def test_each_command_of_an_operator_is_in_the_api_and_the_client(kind):
    assert COMMANDS_BY_TYPE[kind] in OPERATIONS
    assert hasattr(Client, {"set_key_rate_limit": "set_rate_limit"}.get(kind, kind))


@pytest.mark.parametrize("error", WITHOUT_EFFECT.values())
def test_applications_can_import_the_error_of_each_refusal(error):
    assert error.__name__ in tidelog.__all__, f"add {error.__name__} to tidelog/__init__.py"


@pytest.mark.parametrize("name", [name for name, event in EVENTS.items() if isinstance(event, QueueEvent)])
def test_each_queue_event_reaches_the_row_of_its_queue_and_the_audit(name):
    event, changes = EVENTS[name], Changes({})
    changes.add(event)
    assert changes.queues[event.queue].sequence == event.sequence
    own_fields = TRANSITIONS[name].keys() - {"type", *QueueEvent.__struct_fields__, "keeps_tokens"}
    if own_fields & {"worker_id", "automatic", "declared"}:
        assert not changes.audit  # no operator has sent a command
        return
    (row,) = changes.audit
    assert json.loads(row.detail or "{}") == {field: TRANSITIONS[name][field] for field in own_fields}


def test_no_event_changes_a_field_that_is_the_key_of_an_index():
    """`evolve` would have to move the job in that index. It does so only for `ORDER_FIELDS`."""
    keys = {
        "job_id",
        "queue",
        "enqueue_sequence",
        "unique_key",
        "concurrency_key",
        "order_key",
        "schedule_id",
        "member_of",
    }
    assert CHANGING_FIELDS.issubset({*RECORD_FIELDS} - keys)


def test_each_command_with_a_guard_can_be_held_for_a_pending_enqueue():
    guarded = {cls for cls in COMMANDS_BY_TYPE.values() if "if_version" in cls.__struct_fields__}
    assert guarded <= {*get_args(HeldCommand)}


STORED_CAUSES = {
    "operator-cancel": CancelCause(CancelKind.UNNAMED),
    "parent-failure:DeadLettered": CancelCause(CancelKind.PARENT_FAILURE, "DeadLettered"),
    "no-parent-failed": CancelCause(CancelKind.NO_PARENT_FAILED),
    "member-failure:Cancelled": CancelCause(CancelKind.MEMBER_FAILURE, "Cancelled"),
    "no-member-failed": CancelCause(CancelKind.NO_MEMBER_FAILED),
    "replaced-by:q/a:1": CancelCause(CancelKind.REPLACED, "q/a:1"),
    "deadline-passed": CancelCause(CancelKind.DEADLINE_PASSED),
    "caller-ended:q/a": CancelCause(CancelKind.CALLER_ENDED, "q/a"),
    "enqueue-refused:q/a is taken": CancelCause(CancelKind.REFUSED, "q/a is taken"),
    "no-parent-failed, said ann": CancelCause(CancelKind.NAMED, "no-parent-failed, said ann"),
}


@pytest.mark.parametrize("kind", CancelKind)
def test_each_cause_keeps_its_stored_text_and_no_actor_can_pose_as_the_engine(kind):
    (text,) = (text for text, cause in STORED_CAUSES.items() if cause.kind is kind)
    assert (CancelCause.parse(text), STORED_CAUSES[text].text) == (STORED_CAUSES[text], text)
    assert not CancelCause.parse(CancelCause.given(text).text).is_automatic
