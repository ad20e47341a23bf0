"""Loops over all events, so that what-if, the timeline and the statistics cannot ignore a new one.

The engine and the tables follow `JobRecord`. These three keep their own picture of a job or a queue.
"""

import json

import pytest
from msgspec.structs import replace
from tests.events.samples import TRANSITIONS

from tidelog.explain.whatif.recording import RateChange, Recorder, Recording, initial_settings
from tidelog.explain.why import TimeKind
from tidelog.explain.why.accounting import Span, account
from tidelog_events import transitions as events
from tidelog_events.codec import decode_transition
from tidelog_events.instants import SECOND
from tidelog_events.parsing import parse_command
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_events.wire import to_wire
from tidelog_projections.read.queue_past import QueuePast
from tidelog_projections.tables.fold import Changes, QueueRow

EVENTS = {name: decode_transition(json.dumps(event).encode()) for name, event in TRANSITIONS.items()}
GATED = EVENTS["enqueued"]
SCHEDULED = replace(GATED, state=JobState.SCHEDULED, parents=(), parents_remaining=0)
START, QUEUE = SCHEDULED.at, QueueRow(queue=SCHEDULED.queue, partition=SCHEDULED.partition)
OF_QUEUES = [name for name, event in EVENTS.items() if isinstance(event, events.QueueEvent)]
OF_LIVE_JOBS = [
    name
    for name, event in EVENTS.items()
    if isinstance(event, events.JobEvent) and not event.state.is_terminal
]
MOVES = [
    name
    for name in OF_LIVE_JOBS
    if "due_time" in EVENTS[name].CHANGES and not isinstance(EVENTS[name], events.JobTransition)
]
"""The events that change a due time without changing the state."""

SIMULATED = {"due_time": "due", "paused": "is_paused", "priority": "priority", "deadline": "deadline"}
"""The fields of a job that what-if depends on, and their names in `RecordedJob`."""
NOT_SIMULATED = {
    *("lease_owner", "lease_expiry", "progress", "cancel_requested"),  # it replays the recorded run times
    *("retry", "returned", "expired", "wait"),  # and the recorded delays
    *("parents_remaining", "signal", "batch"),  # a job arrives when it is released
    *("tags", "terminal_at", "terminal_cause"),
}
RESTARTS = (events.Requeued, events.Revived)
"""What-if says in its notes that such a job only takes a slot."""
BEFORE = {
    events.Released: [GATED],
    events.CancelRequested: [replace(SCHEDULED, deadline=START + 600 * SECOND)],
    events.JobResumed: [SCHEDULED, EVENTS["job_paused"]],
    events.RetryScheduled: [SCHEDULED, EVENTS["leased"]],
    events.LeaseExpired: [SCHEDULED, EVENTS["leased"]],
    events.Returned: [SCHEDULED, EVENTS["leased"]],
}
"""The story of a job before an event, unless the event can follow the enqueue."""


def story(*examples):
    """The examples as events of one job, a second apart. Each sets a due time a minute after its own time."""
    told = []
    for number, example in enumerate(examples):
        at = START + number * SECOND
        event = replace(example, at=at, sequence=number, job_id=SCHEDULED.job_id, queue=SCHEDULED.queue)
        told.append(replace(event, due_time=at + 60 * SECOND) if hasattr(event, "due_time") else event)
    return told


def record_after(told):
    record = JobRecord.created(told[0])
    for event in told[1:]:
        record.apply(event)
    return record


def recording_of(told):
    recording = Recording(QUEUE.queue, START, START + 3_600 * SECOND)
    recorder = Recorder(recording)
    for event in told:
        recorder.add(event)
    return recording


def timeline_of(told, job, until):
    span = Span(job)
    for event in told:
        span.add(event)
    return account(span, QueuePast(START, QUEUE), until)


@pytest.mark.parametrize(
    ("name", "field"),
    [
        (name, field)
        for name in OF_LIVE_JOBS
        for field in EVENTS[name].CHANGES
        if field not in NOT_SIMULATED and not isinstance(EVENTS[name], RESTARTS)
        if getattr(EVENTS[name], "undo", True)  # other requests to cancel keep the deadline
    ],
)
def test_what_if_follows_each_change_of_a_job(name, field):
    assert field in SIMULATED, f"simulate {field} in whatif/recording.py, or add it to NOT_SIMULATED"
    told = story(*BEFORE.get(type(EVENTS[name]), [SCHEDULED]), EVENTS[name])
    before, after = (getattr(record_after(part), field) for part in (told[:-1], told))
    assert before != after, f"the golden example {name} must change {field}"
    (job,) = recording_of(told).jobs
    assert getattr(job, SIMULATED[field]) == after, f"whatif/recording.py ignores {name}"


@pytest.mark.parametrize("name", [name for name in OF_QUEUES if name != "limits_declared"])  # it sets nothing
def test_what_if_follows_each_setting_of_a_queue(name):
    event = EVENTS[name]
    # The end of a timed pause is an event of its own.
    own = to_wire(event).keys() - {
        "type",
        *events.QueueEvent.__struct_fields__,
        "worker_id",
        "automatic",
        "until",
    }
    ((_, command),) = recording_of([event]).settings
    for field in own:
        assert getattr(command, field) == getattr(event, field), f"whatif/recording.py ignores {field}"
    if isinstance(event, RateChange):  # it stays an event, but a period begins with commands
        rate = {field: to_wire(event)[field] for field in ("limit", "window_seconds", "burst")}
        command = parse_command({"type": event.AUDIT.action, "queue": event.queue, **rate})
    changes = Changes({})
    changes.add(event)
    assert (START, command) in initial_settings(START, changes.queues[event.queue])


@pytest.mark.parametrize("name", OF_QUEUES)
def test_the_timeline_knows_each_setting_of_a_queue(name):
    """`why/accounting.py` raises for one that it does not know."""
    told = [*story(SCHEDULED), replace(EVENTS[name], at=START, queue=QUEUE.queue)]
    assert timeline_of(told, record_after(told[:1]), START + SECOND).end == START + SECOND


@pytest.mark.parametrize(  # a signal, or the end of a call, makes a job due at once
    "name", [name for name in MOVES if not isinstance(EVENTS[name], events.JobSignalled)]
)
def test_the_timeline_ends_a_backoff_at_each_new_due_time(name):
    told = story(SCHEDULED, EVENTS["leased"], EVENTS["retry_scheduled"], EVENTS[name])
    job = record_after(told)
    parts = {part.kind: part.microseconds for part in timeline_of(told, job, job.due_time).after}
    assert parts[TimeKind.BACKOFF] == SECOND, f"why/accounting.py ignores {name}"


@pytest.mark.parametrize("name", MOVES)
def test_the_statistics_measure_a_wait_from_each_new_due_time(name):
    told, waits_since = story(SCHEDULED, EVENTS[name]), {}
    changes = Changes({}, due_or_leased_at=waits_since)
    for event in told:
        changes.add(event)
    assert waits_since == {SCHEDULED.job_id: record_after(told).due_time}, f"fold.py ignores {name}"
