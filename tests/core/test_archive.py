"""What a partition keeps in memory and on the disk once its ended jobs are in an archive."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.core.playing import cancel, claim, dead, enqueue, report, requeue, revive, success
from tests.core.stored import ArchivedPartition

from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.retention import Retention
from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.parsing import parse_command
from tidelog_events.states import JobState
from tidelog_events.wire import WireObject

DAY = 24 * 3_600 * SECOND
EVER = Instant(1_000 * DAY)


class _Partition(ArchivedPartition):
    now = Instant(0)

    def play(self, *commands: WireObject) -> None:
        """Decide commands in one transaction."""
        for command in commands:
            decide(self.state, parse_command(command), self.now, (0,))
        self.commit()

    def advance_to(self, day: int, limit: int = 1_000) -> None:
        """Fire the timers that are due then."""
        self.now = Instant(day * DAY)
        fire_timers(self.state, self.now, limit)
        self.commit()


@pytest.fixture
def partition(tmp_path: Path) -> Iterator[_Partition]:
    partition = _Partition(tmp_path / "store", Retention(remember=Micros(90 * DAY)))
    yield partition
    partition.close()


def test_a_parent_leaves_memory_when_its_last_child_has_ended(partition: _Partition) -> None:
    partition.play(enqueue("q/parent"), enqueue("q/child", parents=["q/parent"]))
    partition.play(claim("q", "w"), report("w", success("q/parent")))
    assert list(partition.state.jobs) == ["q/parent", "q/child"]
    partition.play(cancel("q/child"))
    assert not partition.state.jobs


def test_a_job_with_a_reused_id_replaces_the_earlier_one(partition: _Partition) -> None:
    partition.play(enqueue("q/a"), claim("q", "w"), report("w", dead("q/a")))
    partition.play({"type": "purge", "job_id": "q/a"}, enqueue("q/a"))
    partition.restart()
    assert partition.state.failed[QueueName("q"), JobState.DEAD_LETTERED] == 0


def test_successful_members_are_not_read_when_their_batch_is_revived(partition: _Partition) -> None:
    partition.play(enqueue("q/batch", batch=True))
    partition.play(*(enqueue(f"q/{number}", member_of="q/batch") for number in range(2)))
    partition.play(claim("q", "w", max_jobs=2), report("w", success("q/0"), dead("q/1")))
    partition.play({"type": "close_batch", "job_id": "q/batch"})
    assert [job.job_id for job in partition.store.members(JobId("q/batch"))] == ["q/1"]
    partition.play(revive("q/batch"), requeue("q/1"))
    partition.play(claim("q", "w"), report("w", success("q/1")), claim("q", "w"))
    assert partition.state.jobs[JobId("q/batch")].state is JobState.LEASED


def test_ids_that_are_free_again_take_no_space(partition: _Partition) -> None:
    for number, day in enumerate([0, 2, 4, 60, 95]):
        partition.advance_to(day)
        partition.play(enqueue(f"q/{number}"), cancel(f"q/{number}"))
        partition.advance_to(day + 2)
    partition.restart()
    assert len(partition.store.take_purges(EVER, 9)) == 2


def _results(partition: _Partition, *commands: WireObject) -> list[str]:
    decisions = [decide(partition.state, parse_command(each), partition.now, (0,)) for each in commands]
    return [decision.outputs[-1].answer.result for decision in decisions]


def test_the_disk_remembers_the_type_of_each_purged_id(partition: _Partition) -> None:
    for day, names in ((0, "ab"), (2, "cd")):
        partition.play(*(enqueue(f"q/{name}", wire_name=name) for name in names))
        partition.play(*(cancel(f"q/{name}") for name in names))
        partition.advance_to(day + 2)
    partition.restart()
    assert not partition.state.jobs.purged
    repeats = [enqueue(f"q/{name}", wire_name=name) for name in "acbd"]
    assert _results(partition, *repeats) == ["Duplicate"] * 4
    assert _results(partition, *(enqueue(f"q/{name}", wire_name="a") for name in "bcd")) == ["Invalid"] * 3


def test_an_id_that_is_remembered_without_its_work_is_no_member_of_a_new_batch(partition: _Partition) -> None:
    partition.play(enqueue("q/a"), enqueue("q/b"), cancel("q/a"), cancel("q/b"))
    decide(partition.state, parse_command({"type": "purge", "job_id": "q/a", "keep_key": True}), 0, (0,))
    fire_timers(partition.state, partition.now)
    [entry] = partition.state.jobs.purged.values()
    entry.works = b""  # as 0.12.0 writes it
    decide(partition.state, parse_command({"type": "purge", "job_id": "q/b", "keep_key": True}), 0, (0,))
    fire_timers(partition.state, partition.now)
    partition.play(enqueue("q/open", batch=True), enqueue("q/ended", batch=True), cancel("q/ended"))
    partition.restart()
    others = [enqueue(job_id, wire_name="other") for job_id in ("q/a", "q/b")]
    assert _results(partition, *others) == ["Duplicate", "Invalid"]
    members = [enqueue("q/a", member_of=batch_id) for batch_id in ("q/open", "q/ended", "q/purged")]
    assert _results(partition, *members) == ["Invalid", "Duplicate", "Duplicate"]


def test_ids_do_not_pile_up_if_only_commands_purge(partition: _Partition) -> None:
    for number, day in enumerate([0, 2, 4, 60, 95]):
        partition.advance_to(day)
        partition.play(enqueue(f"q/{number}"), cancel(f"q/{number}"))
        partition.play({"type": "purge", "job_id": f"q/{number}", "keep_key": True})
    partition.restart()
    assert [partition.state.is_taken(JobId(f"q/{number}")) for number in (2, 3)] == [False, True]
    assert len(partition.store.take_purges(EVER, 9)) == 2


def test_a_backlog_of_purges_is_not_read_into_memory(partition: _Partition) -> None:
    partition.play(*(enqueue(f"q/{number}") for number in range(6)))
    partition.play(claim("q", "w", max_jobs=3), *(cancel(f"q/{number}") for number in range(3, 6)))
    partition.play(report("w", *(success(f"q/{number}") for number in range(3))))
    assert not partition.state.jobs
    partition.now = Instant(2 * DAY)
    fire_timers(partition.state, partition.now, 2)
    assert not partition.state.jobs
    for _ in range(2):
        partition.advance_to(2, limit=2)
    assert partition.state.next_timer() is None


def test_ids_that_nobody_chose_are_not_remembered(partition: _Partition) -> None:
    partition.play(enqueue("q/chosen"), {"type": "enqueue", "wire_name": "work", "queue": "q"})
    job_ids = list(partition.state.jobs)
    partition.play(*map(cancel, job_ids))
    partition.advance_to(2)
    assert [partition.state.is_taken(job_id) for job_id in job_ids] == [True, False]


def test_a_member_that_its_batch_keeps_after_a_purge_is_not_in_memory(partition: _Partition) -> None:
    partition.play(enqueue("q/batch", batch=True), enqueue("q/member", member_of="q/batch"))
    partition.play(cancel("q/member"), {"type": "purge", "job_id": "q/member"})
    partition.restart()
    partition.advance_to(0)
    assert list(partition.state.jobs) == ["q/batch"]


def test_a_takeover_leaves_the_ids_of_purged_jobs_on_the_disk(partition: _Partition) -> None:
    partition.play(enqueue("q/a"), cancel("q/a"))
    partition.advance_to(2)
    partition.restart()
    assert not any(partition.state.tables)
    assert partition.state.is_taken(JobId("q/a"))


def test_a_batch_finds_a_member_that_has_ended_again_during_a_save(partition: _Partition) -> None:
    partition.play(enqueue("q/batch", batch=True), enqueue("q/member", member_of="q/batch"))
    partition.play(claim("q", "w"), report("w", dead("q/member")))
    for command in (requeue("q/member"), cancel("q/member")):
        decide(partition.state, parse_command(command), partition.now, (0,))
    partition.begin_commit()
    partition.save()  # without the transaction in flight
    jobs = partition.state.jobs
    assert [member.state for member in jobs.members(jobs.whole(JobId("q/batch")))] == [JobState.CANCELLED]
    partition.commit()
    assert list(jobs) == ["q/batch"]


def test_a_failed_job_that_stops_its_order_key_is_counted_once_and_kept(partition: _Partition) -> None:
    partition.play(enqueue("q/a", order_key="k"), claim("q", "w"), report("w", dead("q/a")))
    partition.restart()
    assert partition.state.failed[QueueName("q"), JobState.DEAD_LETTERED] == 1
    partition.advance_to(1_000)
    assert list(partition.state.jobs) == ["q/a"]


def test_a_cold_job_that_is_skipped_is_purged_although_a_later_one_was_purged_before_its_save(
    partition: _Partition,
) -> None:
    partition.play(enqueue("q/a", order_key="k"), claim("q", "w"), report("w", dead("q/a")))
    partition.now = Instant(SECOND)
    partition.play(enqueue("q/b"), claim("q", "w"), report("w", dead("q/b")))
    decide(partition.state, parse_command({"type": "skip", "job_id": "q/a"}), partition.now, (0,))
    partition.advance_to(15)
    partition.advance_to(16)
    assert partition.state.jobs.load(JobId("q/a")) is None


def test_a_batch_is_not_revived_in_the_transaction_that_purges_its_member(partition: _Partition) -> None:
    partition.play(enqueue("q/batch", batch=True), enqueue("q/member", member_of="q/batch"))
    partition.play(
        {"type": "close_batch", "job_id": "q/batch"}, claim("q", "w"), report("w", dead("q/member"))
    )
    partition.play({"type": "purge", "job_id": "q/member"}, revive("q/batch"))
    assert partition.state.jobs.load(JobId("q/batch")).state is JobState.CANCELLED
