"""The time for which an extra job waits in its worker is waiting, and not running."""

import pytest
from tests.projections.story import START, Story

from tidelog.explain.whatif.answer import compare
from tidelog.explain.whatif.question import Question
from tidelog.explain.whatif.recording import Attempt, Recorder, Recording
from tidelog.explain.why.accounting import Span, account
from tidelog_events.instants import SECOND
from tidelog_projections.read.queue_past import QueuePast
from tidelog_projections.tables.fold import QueueRow

TENTH = SECOND // 10


def leased_ahead():
    """After a second, a worker with one slot claims `a`, and `b` as an extra job."""
    story = Story()
    story.enqueue("default/a")
    story.enqueue("default/b")
    story.pass_time(1)
    story.claim(prefetch=1, start_within=0.5)
    return story


def started_in_its_turn():
    story = leased_ahead()
    story.pass_time(0.2)
    story.report("default/a")
    story.pass_time(0.1)
    story.report("default/b", waited=0.2)
    return story


def released():
    """The engine takes `b` back while `a` runs."""
    story = leased_ahead()
    story.pass_time(4)
    story.report("default/a")
    story.claim()
    story.pass_time(0.1)
    story.report("default/b")
    return story


with_both_ends = pytest.mark.parametrize(("play", "tenths"), [(started_in_its_turn, 12), (released, 50)])


@with_both_ends
def test_what_if_records_one_attempt_with_its_whole_wait(play, tenths):
    story = play()
    recording = Recording("default", START, START + 60 * SECOND, slots=1)
    recorder = Recorder(recording)
    for event in story.events:
        recorder.add(event)
    recorder.finish()
    assert (recording.jobs[1].attempts, recording.peak) == ([Attempt(0, tenths * TENTH, TENTH)], 1)
    answer = compare(recording, Question("default", recording.since, recording.until), lambda *_: None)
    assert answer.recorded.waits.attempts == 2


@with_both_ends
def test_a_timeline_begins_the_attempt_when_the_job_gets_a_slot(play, tenths):
    story = play()
    span = Span(story.state.jobs.whole("default/b"))
    for event in story.events:
        span.add(event)
    timeline = account(span, QueuePast(START, QueueRow(queue="default", partition=0)), story.state.now)
    assert timeline.started_at == START + tenths * TENTH
    assert [(part.kind, part.microseconds) for part in timeline.before] == [
        ("no_worker", SECOND),
        ("behind_jobs", tenths * TENTH - SECOND),
    ]
    assert [(part.kind, part.microseconds, part.times) for part in timeline.after] == [("running", TENTH, 1)]
