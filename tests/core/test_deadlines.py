"""Deadlines on an engine, which fires only so many timers at once."""

import pytest
from msgspec.structs import replace
from tests.core import playing
from tests.core.stored import ArchivedPartition, StoredPartition, events_without_roster

from tidelog.core.changelog import JobIndex
from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command


@pytest.mark.parametrize("fair", [False, True])
def test_no_overdue_job_starts_while_many_are_cancelled_step_by_step(fair):
    state, deadline = PartitionState(Partition(0), 1), Instant(5 * SECOND)

    def do(command, now=deadline):
        decision = decide(state, parse_command(command), now, (state.sequence,))
        return [(event.TYPE, event.job_id) for event in events_without_roster(decision)]

    decide(state, parse_command({"type": "set_fairness", "queue": "q", "fair": fair}), Instant(0), ())
    for number in range(1_500):
        do(playing.enqueue(f"q/{number}", expires_in=5), Instant(0))
    do(playing.enqueue("q/in-time", expires_in=6), Instant(0))
    cancelled = events_without_roster(fire_timers(state, deadline, limit=100))
    assert len(cancelled) == 100
    assert do(playing.claim("q", "w", max_jobs=9)) == []  # a claim takes a bounded time, too
    assert do(playing.claim("q", "w", max_jobs=9)) == [("leased", "q/in-time")]
    while state.next_timer() <= deadline:
        cancelled += events_without_roster(fire_timers(state, deadline, limit=100))
    assert [event.job_id for event in cancelled] == [f"q/{number}" for number in range(1_500)]


DEADLINE = Instant(600 * SECOND)
UNDOING = ["requeued", "cancel_requested", "job_signalled"]


def fail_with_an_undo(state):
    undo = {"job_id": "q/a", "worker_id": "w", "attempt": 1, "name": "on-cancel:x", "marks": ["on_cancel"]}
    for command in (
        playing.enqueue("q/a", expires_in=600),
        playing.claim("q", "w"),
        {"type": "record_step", "value": {}, **undo},
        playing.report("w", playing.dead("q/a")),
    ):
        decide(state, parse_command(command), Instant(0), ())


def at_the_deadline(state):
    assert not events_without_roster(fire_timers(state, Instant(DEADLINE - 1)))
    return [event.TYPE for event in events_without_roster(fire_timers(state, DEADLINE))]


@pytest.fixture
def archived(tmp_path):
    partition = ArchivedPartition(tmp_path / "store", Retention())
    yield partition
    partition.close()


@pytest.mark.parametrize("takeovers", [0, 1, 2])
def test_an_archived_dead_letter_starts_its_undos_at_its_deadline(archived, takeovers):
    fail_with_an_undo(archived.state)
    archived.commit()
    for _ in range(takeovers):
        archived.restart()
        archived.commit()
    assert archived.state.failed.total() == 1
    assert at_the_deadline(archived.state) == UNDOING
    archived.restart()
    assert archived.state.failed.total() == 0


def test_the_deadline_holds_in_a_store_that_an_engine_of_0_12_0_has_copied(archived, monkeypatch):
    fail_with_an_undo(archived.state)
    with monkeypatch.context() as patch:
        patch.setattr(JobIndex, "stays_in_memory", False)
        archived.commit()
    archived.commit()
    archived.store.write({}, replace(archived.store.checkpoint, knows_deadlines=False))
    archived.reopen()
    assert archived.state.failed.total() == 1
    assert at_the_deadline(archived.state) == UNDOING


def test_a_dead_letter_of_0_12_0_is_left_to_its_owner():
    stored = StoredPartition()
    fail_with_an_undo(stored.state)
    stored.commit()
    stored.changelog["q/a"] = stored.changelog["q/a"].replace(b',"_undoes_at_deadline":true', b"")
    stored.restart()
    assert at_the_deadline(stored.state) == []
