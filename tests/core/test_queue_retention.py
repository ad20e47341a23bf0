"""The retention of single queues, with ended jobs on the disk, and takeovers."""

from random import Random

import pytest
from tests.core.playing import cancel, claim, dead, enqueue, report, success
from tests.core.stored import ArchivedPartition, StoredPartition, events_of

from tidelog.client.building.ids import new_id
from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.retention import Retention
from tidelog.roles.engine import store
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.transitions import Purged

HOUR = 3_600
DAY = 24 * HOUR


def declarations(queue, seconds):
    """Workers declare this for long enough to end any other declaration."""
    limits = {} if seconds is None else {"retention_seconds": seconds}
    return [{"type": "declare_limits", "actor": "app", "queues": {queue: limits}}] * 8


def play(partition, at, *commands):
    """Decide commands ten seconds apart."""
    for number, command in enumerate(commands):
        decide(partition.state, parse_command(command), Instant((at + 10 * number) * SECOND), (0,))
    partition.commit()


def test_the_generated_ids_of_early_purges_leave_the_state_after_the_time_of_the_engine(tmp_path):
    partition, start = ArchivedPartition(tmp_path / "store", Retention(remember=90 * DAY * SECOND)), 100 * DAY
    generated = f"q/{new_id()}"
    play(partition, start, *declarations("q", HOUR))
    for job_id in ("q/keyed", generated):
        play(partition, start + 100, enqueue(job_id), cancel(job_id))
    assert purged_by(partition, start + 2 * HOUR) == {"q/keyed", generated}
    for hours, is_taken in ((25, True), (28, False)):
        play(partition, start + (hours - 2) * HOUR, enqueue(f"q/{hours}"), cancel(f"q/{hours}"))
        purged_by(partition, start + hours * HOUR)  # old ids go when a new one comes
        assert (partition.state.is_taken("q/keyed"), partition.state.is_taken(generated)) == (True, is_taken)
    assert partition.state.jobs.archive.find(generated) is None
    partition.close()


def purged_by(partition, at):
    now, purged = Instant(at * SECOND), set()
    while True:
        purged |= {
            each.job_id for each in events_of(fire_timers(partition.state, now)) if type(each) is Purged
        }
        partition.commit()
        if (partition.state.next_timer() or now + 1) > now:
            return purged


@pytest.fixture
def archived(tmp_path):
    partition = ArchivedPartition(tmp_path / "store", Retention())
    yield partition
    partition.close()


@pytest.mark.parametrize("seed", range(5))
def test_the_disk_and_takeovers_change_no_purge(archived, monkeypatch, seed):
    monkeypatch.setattr(store, "_MAX_PASSED", 2)
    random, in_memory = Random(seed), StoredPartition()  # noqa: S311
    purged = set()
    for number in range(60):
        at, queue = number * 5 * HOUR, random.choice("abc")
        job_id = f"{queue}/{number}"
        outcome = random.choice([success, success, dead])(job_id)
        commands = [enqueue(job_id), claim(queue, "w"), report("w", outcome)]
        if random.random() < 0.3:
            commands += declarations(random.choice("ab"), random.choice([None, HOUR, 3 * DAY, 20 * DAY]))
        for partition in (in_memory, archived):
            play(partition, at, *commands)
        if random.random() < 0.2:
            archived.restart()
        expected = purged_by(in_memory, at + 4 * HOUR + 1_800)
        assert purged_by(archived, at + 4 * HOUR + 1_800) == expected
        assert not archived.state.jobs
        purged |= expected
    rest = purged_by(archived, 40 * DAY)
    assert (rest, len(purged | rest)) == (purged_by(in_memory, 40 * DAY), 60)


def test_jobs_that_a_queue_keeps_take_no_memory_even_after_a_rollback(archived):
    play(archived, 0, *declarations("q", 90 * DAY), enqueue("q/a"), cancel("q/a"))
    play(archived, DAY, *declarations("q", None))
    archived.restart()
    archived.state.jobs.loaded_bytes = 0
    assert (purged_by(archived, 89 * DAY), archived.state.jobs.loaded_bytes) == (set(), 0)
    assert purged_by(archived, 91 * DAY) == {"q/a"}
