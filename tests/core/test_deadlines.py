"""Deadlines on an engine, which fires only so many timers at once."""

import pytest
from tests.core import playing
from tests.core.stored import events_of

from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.partition import PartitionState
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command


@pytest.mark.parametrize("fair", [False, True])
def test_no_overdue_job_starts_while_many_are_cancelled_step_by_step(fair):
    state, deadline = PartitionState(Partition(0), 1), Instant(5 * SECOND)

    def do(command, now=deadline):
        decision = decide(state, parse_command(command), now, (state.sequence,))
        return [(event.TYPE, event.job_id) for event in events_of(decision)]

    decide(state, parse_command({"type": "set_fairness", "queue": "q", "fair": fair}), Instant(0), ())
    for number in range(1_500):
        do(playing.enqueue(f"q/{number}", expires_in=5), Instant(0))
    do(playing.enqueue("q/in-time", expires_in=6), Instant(0))
    cancelled = events_of(fire_timers(state, deadline, limit=100))
    assert len(cancelled) == 100
    assert do(playing.claim("q", "w", max_jobs=9)) == []  # a claim takes a bounded time, too
    assert do(playing.claim("q", "w", max_jobs=9)) == [("leased", "q/in-time")]
    while state.next_timer() <= deadline:
        cancelled += events_of(fire_timers(state, deadline, limit=100))
    assert [event.job_id for event in cancelled] == [f"q/{number}" for number in range(1_500)]
