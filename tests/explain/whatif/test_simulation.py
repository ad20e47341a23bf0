"""Recordings of the real core on virtual time, where the truth is known exactly."""

import random
from heapq import heappop, heappush
from itertools import count

import pytest

from tidelog.core.installation import Installation
from tidelog.explain.whatif.answer import compare
from tidelog.explain.whatif.question import BadQuestion, Question, parse_changes
from tidelog.explain.whatif.recording import Recorder, Recording
from tidelog_events.instants import SECOND, Instant, format_instant
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.specs import BatchCounts
from tidelog_events.states import JobState
from tidelog_events.transitions import BatchClosed, Leased, Transition

START = 1_767_225_600 * SECOND
SETTINGS = [{"limit": "2"}, {"key_limit": "1"}, {"rate": "10/20s"}, {"key_rate": "1/5s"}, {"fair": True}]
SETTINGS += [
    {"key": "a", "key_limit": "1"},
    {"key": "b", "key_rate": "1/9s"},
    {"rate": "0.5/s burst 3"},
    {"key": "a", "weight": 5, "fair": True},
]


def history(seed, slots, settings, seconds, controls=(), options=()):
    """The events of a worker that runs random jobs. The seed alone decides their arrivals and attempts."""
    rng = random.Random(seed)  # noqa: S311
    core, events, agenda, order = Installation(now=Instant(START)), [], [], count()
    runs, running = {}, 0

    def plan(at, **command):
        heappush(agenda, (at, next(order), command))

    def take(outputs):
        nonlocal running
        for event in outputs:
            if isinstance(event, Transition):
                events.append(event)
            if isinstance(event, Leased):
                running += 1
                left = runs[event.job_id][event.attempt - 1 :]
                outcome = {"outcome": "Failure", "error": "no"} if left[1:] else {"outcome": "Success"}
                row = {"job_id": event.job_id, "attempt": event.attempt, **outcome}
                plan(event.at + left[0], type="report", worker_id="w", outcomes=[row])

    def send(fields):
        command = parse_command(fields)
        assert not isinstance(command, Invalid), command
        take(core.command(command, ()))

    for change in parse_changes("q", **settings):
        take(core.command(change, ()))
    for number in range(60):
        at, job_id = START + rng.randrange(60 * SECOND), f"q/{number}"
        runs[job_id] = [rng.randrange(1, 6 * SECOND) for _ in range(rng.choice([1, 1, 1, 2, 3]))]
        more = rng.choice(
            [{}, {"priority": 3}, {"order_key": "o"}, {"due_time": format_instant(at + 9 * SECOND)}]
        )
        more = rng.choice(options) if options else more
        plan(at, type="enqueue", job_id=job_id, wire_name="j", concurrency_key=rng.choice("aaab"), **more)
    late = {"type": "enqueue", "wire_name": "j"}
    plan(START + 21 * SECOND, job_id="q/late0", expires_in=2, **late)
    plan(START + 21 * SECOND, job_id="q/late1", **late)
    plan(START + 21 * SECOND, job_id="q/late2", parents=["q/late1"], **late)
    for second, command in [(20, {"type": "pause_queue", "duration_seconds": 7}), *controls]:
        queue = {} if "queues" in command else {"queue": "q"}
        plan(START + second * SECOND, **queue | command)
    plan(START + 22 * SECOND, type="cancel", job_id="q/late1")

    until = START + seconds * SECOND
    while True:
        due = core.next_due("q") if running < slots else None
        now = min(filter(None, [until, due, core.next_timer(), agenda and agenda[0][0]]))
        take(core.pass_time(Instant(now)))
        if now == until:
            return events
        while agenda and agenda[0][0] <= now:
            command = heappop(agenda)[2]
            running -= command["type"] == "report"
            send(command)
        if running < slots:
            send({"type": "claim", "worker_id": "w", "queue": "q", "max_jobs": slots - running})


def answer(events, slots, seconds, new_slots=None, since=START, **changes):
    recording = Recording("q", Instant(since), Instant(START + seconds * SECOND), slots=slots)
    recorder = Recorder(recording)
    for event in events:
        if event.at >= since:
            recorder.add(event)
    recorder.finish()
    question = Question("q", recording.since, recording.until, new_slots, parse_changes("q", **changes))
    return compare(recording, question, lambda *_: None)


@pytest.mark.parametrize(("seed", "settings"), list(enumerate(SETTINGS)))
def test_it_predicts_what_the_core_does_with_other_settings(seed, settings):
    predicted = answer(history(seed, 3, {}, 900), 3, 900, 4, **settings)
    real = answer(history(seed, 4, settings, 900), 4, 900)
    assert predicted.simulated == real.recorded == real.unchanged != predicted.recorded
    assert {key.key: key.simulated for key in predicted.keys} == {key.key: key.recorded for key in real.keys}
    assert (real.recorded.missed_deadlines, real.recorded.waiting) == (1, 0)


@pytest.mark.parametrize("seed", range(3))
def test_changes_that_waited_for_an_older_run_fit_the_model(seed):
    debounces = [{"debounce": {"key": key, "quiet_seconds": 1, "at_most_seconds": 3}} for key in "xyz"]
    found = answer(history(seed, 2, {}, 900, options=debounces), 2, 900)
    assert found.recorded == found.unchanged


def set_key(second, key, **values):
    return second, {"type": "set_key", "concurrency_key": key, **values}


PAUSES = [
    (5, {"type": "pause_key", "concurrency_key": "a", "duration_seconds": 10}),
    (30, {"type": "pause_key", "concurrency_key": "b", "queue": "*", "partition": 0}),
    (70, {"type": "resume_key", "concurrency_key": "b", "queue": "*", "partition": 0}),
]


def test_it_replays_the_recorded_controls_of_keys_except_for_the_one_that_it_changes():
    rate = {"limit": 1, "window_seconds": 2, "burst": 1}
    others = [*PAUSES, set_key(10, "b", limit=1), set_key(40, "a", rate=rate)]
    recorded = history(3, 4, {}, 900, [*others, set_key(12, "a", limit=1)])
    predicted = answer(recorded, 4, 900, key="a", key_limit="3")
    real = answer(history(3, 4, {"key": "a", "key_limit": "3"}, 900, others), 4, 900)
    assert predicted.unchanged == predicted.recorded != real.recorded == predicted.simulated


def declare(second, name, limit):
    limits = {name: {"limit": limit, "window_seconds": 60, "burst": limit}}
    return second, {"type": "declare_limits", "queues": {"q": limits}}


@pytest.mark.parametrize("name", ["rate", "key_rate"])
def test_it_replays_the_changes_of_a_rate(name):
    override = {"type": f"set_{name}_limit", "limit": 12, "window_seconds": 60}
    controls = [declare(0, name, 10), declare(40, name, 9), (100, override)]
    recorded = history(3, 4, {}, 900, controls)
    assert [event.keeps_tokens for event in recorded if "rate" in event.TYPE] == [True, True, True]
    predicted = answer(recorded, 4, 900, **{name: "30/min"})
    assert predicted.unchanged == predicted.recorded
    assert predicted.simulated == answer(history(3, 4, {name: "30/min"}, 900), 4, 900).recorded


def test_a_weight_can_be_tried_in_a_queue_without_fair_turns():
    predicted = answer(history(3, 4, {}, 900), 4, 900, key="a", weight=3)
    real = answer(history(3, 4, {}, 900, [set_key(0, "a", weight=3)]), 4, 900)
    assert predicted.unchanged != predicted.simulated == real.recorded


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key": "acne", "key_limit": "2"}, "No job with the concurrency key 'acne'"),
        ({"key": "a", "weight": 0, "fair": True}, "weight must be at least 1"),
        ({"weight": 2}, "Name that key"),
    ],
)
def test_a_change_of_a_key_that_would_show_nothing_is_refused(changes, message):
    with pytest.raises(BadQuestion, match=message):
        answer(history(7, 2, {}, 50), 2, 50, **changes)


def test_a_backlog_counts_until_the_end_of_the_period():
    found = answer(history(7, 2, {}, 50), 2, 50)
    assert found.recorded.waiting > 10
    assert found.unchanged == found.recorded
    assert "mean run time" in found.notes[0]


def test_jobs_from_before_the_period_take_slots():
    found = answer(history(7, 2, {}, 900), 2, 900, since=START + 40 * SECOND)
    assert found.unchanged.waits.p95 == pytest.approx(found.recorded.waits.p95, rel=0.1)
    assert "enqueued before the period" in found.notes[0]


def test_a_batch_that_a_worker_closes_has_not_been_running():
    """The event names the worker, like those of a job that ran when the period began."""
    closed = BatchClosed(
        at=START + SECOND,
        partition=0,
        sequence=0,
        job_id="q/batch",
        queue="q",
        wire_name="j",
        state=JobState.AWAITING_PARENT,
        attempt=0,
        worker_id="w",
        batch=BatchCounts(),
    )
    events = history(7, 2, {}, 50)
    assert answer([closed, *events], 2, 50) == answer(events, 2, 50)


def test_it_says_when_the_model_does_not_fit():
    assert "does not fit" in answer(history(7, 2, {}, 900), 20, 900).notes[0]
