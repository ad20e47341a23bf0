"""The changelog: which entries are written, and how they are read."""

import orjson
import pytest
from tests.core.futures import first_difference
from tests.core.playing import (
    cancel,
    claim,
    dead,
    enqueue,
    limit,
    pause,
    put_schedule,
    remove_schedule,
    report,
    requeue,
    resume,
    success,
    trigger,
)
from tests.core.stored import StoredPartition, events_of

from tidelog.core.changelog import InputPositions, decode_job, restore, take_changes
from tidelog.core.decide import decide, fire_timers, receive
from tidelog.core.entries import UnreadableState
from tidelog.core.messages import LinkParent
from tidelog.core.state.entities import Job
from tidelog.core.state.retention import Retention
from tidelog_events.identity import JobId, Partition, QueueName, Sequence, partition_of
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.jsontext import JsonBytes
from tidelog_events.parsing import parse_command
from tidelog_events.retry import RetryPolicy
from tidelog_events.states import DependencyMode, JobState
from tidelog_events.wire import Tags, WireObject, encode, to_wire

RETENTION = Retention(succeeded=Micros(10 * SECOND))


def run(stored: StoredPartition, at: int, *commands: WireObject) -> None:
    now = Instant(at * SECOND)
    for command in commands:
        decide(stored.state, parse_command(command), now, (0,))
    fire_timers(stored.state, now)
    stored.commit()


def test_each_entity_has_one_entry_until_it_is_gone() -> None:
    stored = StoredPartition(retention=RETENTION)
    run(
        stored,
        0,
        enqueue("q/a"),
        claim("q", "w"),
        pause("q"),
        limit("r", 2),
        put_schedule("q/s", "0 3 * * *"),
    )
    assert set(stored.changelog) == {"q/a", "q", "r", "%q/s", "~@w", "@position"}
    run(stored, 1, report("w", success("q/a")), resume("q"), limit("r", None), remove_schedule("q/s"))
    assert set(stored.changelog) == {"q/a", "~@w", "@position"}
    run(stored, 11)
    assert set(stored.changelog) == {"~@w", "@position"}


def test_a_job_that_went_to_the_end_of_its_line_stays_there_after_a_takeover() -> None:
    stored = StoredPartition()
    run(stored, 0, *(enqueue(f"q/{key}", order_key="line") for key in "abc"), claim("q", "w"))
    run(stored, 1, report("w", dead("q/a")), {"type": "skip", "job_id": "q/a"}, requeue("q/a"))
    living = stored.state
    assert first_difference(stored.restart().state, living) is None


def test_only_changed_entities_are_written() -> None:
    stored = StoredPartition()
    run(stored, 0, enqueue("q/p"), pause("q"))
    assert take_changes(stored.state) == []
    # A parent may have a large payload and thousands of dependents.
    decide(stored.state, parse_command(enqueue("q/c", parents=["q/p"])), Instant(0), (0,))
    decide(stored.state, parse_command(cancel("q/c")), Instant(0), (0,))
    assert [change.key for change in take_changes(stored.state)] == ["q/c"]


def test_only_a_release_by_an_order_key_writes_no_entry() -> None:
    """Release 0.2.0 has no order keys, and its takeover needs the entry of every other released job."""
    stored, now = StoredPartition(), Instant(0)
    for command in (
        enqueue("q/first", order_key="k"),
        enqueue("q/next", order_key="k"),
        enqueue("q/child", parents=["q/first"]),
        claim("q", "w"),
        report("w", success("q/first")),
    ):
        stored.commit(now=now)
        stored.events += events_of(decide(stored.state, parse_command(command), now, (0,)))
    stored.commit(now=now)
    assert set(stored.changelog) == {"q/first", "q/child", "~@w", "@position"}
    assert decode_job(stored.changelog["q/child"]).state is JobState.SCHEDULED
    jobs = stored.state.jobs
    assert jobs["q/next"].state is JobState.SCHEDULED
    assert stored.restart().state.jobs == jobs


def test_the_position_restores_time_sequence_and_offsets() -> None:
    stored = StoredPartition()
    assert stored.restart().positions is None
    run(stored, 7, enqueue("q/a"))
    stored.commit(commands=3)
    assert stored.restart().positions == InputPositions(3, 0)
    assert (stored.state.now, stored.state.sequence) == (7 * SECOND, 1)


def test_droppable_fields_of_a_later_release_are_ignored() -> None:
    here, elsewhere = (
        next(name for name in "abcdefgh" if partition_of(QueueName(name), 2) == partition)
        for partition in (0, 1)
    )
    stored = StoredPartition(partitions=2)
    link = LinkParent(
        child_id=JobId(f"{elsewhere}/c"),
        child_partition=Partition(1),
        pending_number=0,
        parent_id=JobId(f"{here}/a"),
    )
    run(
        stored,
        0,
        enqueue(f"{here}/a", retry={"max_attempts": 2}),
        claim(here, "w", command_id="c"),
        pause(here),
        put_schedule(f"{here}/s", "0 3 * * *"),
        enqueue(f"{here}/pending", parents=[f"{elsewhere}/p"], retry={"max_attempts": 2}),
        enqueue(f"{here}/pending", command_id="held"),
    )
    receive(stored.state, link, Instant(0))
    stored.commit()
    assert {key[0] for key in stored.changelog} == {here, "@", "%", "?", ">", "~"}

    def extended(value: WireObject) -> WireObject:
        parts = {name: extended(value[name]) for name in ("command", "retry", "message") if value.get(name)}
        held = {"held": [extended(one) for one in value["held"]]} if "held" in value else {}
        return {**value, **parts, **held, "_weather": "fair"}

    stored.restart()
    tables = stored.state.tables
    stored.changelog = {
        key: orjson.dumps(extended(orjson.loads(value))) for key, value in stored.changelog.items()
    }
    stored.restart()
    assert stored.state.tables == tables


def test_the_entry_of_a_job_has_only_the_fields_that_differ_from_their_default() -> None:
    job = Job(
        job_id=JobId("q/a"),
        queue=QueueName("q"),
        wire_name="w",
        state=JobState.SCHEDULED,
        enqueue_sequence=Sequence(3),
        due_time=Instant(7 * SECOND),
        enqueued_at=Instant(7 * SECOND),
        updated_at=Instant(7 * SECOND),
        partition=Partition(0),
        sequence=Sequence(3),
    )
    entry = {
        "version": 2, "job_id": "q/a", "queue": "q", "wire_name": "w", "state": "Scheduled",
        "enqueue_sequence": 3, "due_time": "1970-01-01T00:00:07Z", "enqueued_at": "1970-01-01T00:00:07Z",
        "updated_at": "1970-01-01T00:00:07Z", "partition": 0, "sequence": 3,
    }  # fmt: skip
    assert to_wire(job) == entry

    job.mode = DependencyMode.ON_ANY_TERMINAL
    job.lease_expiry = Instant(0)
    job.terminal_cause = ""
    job.output = JsonBytes(b'""')
    job.tags = Tags(["a", ("k", "v")])
    job.retry = RetryPolicy(10, (Micros(SECOND),))
    job.lease = Sequence(0)
    job.parents = {JobId("q/p"): Sequence(0)}
    job.open_parents = {JobId("q/p"): None}
    assert to_wire(job) == entry | {
        "mode": "OnAnyTerminal", "lease_expiry": "1970-01-01T00:00:00Z", "terminal_cause": "", "output": "",
        "tags": ["a", {"k": "v"}], "retry": {"max_attempts": 10, "delays": [1]}, "lease": 0,
        "parents": {"q/p": 0}, "open_parents": {"q/p": None},
    }  # fmt: skip
    assert decode_job(encode(job)) == job


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("q/a", b"{", "q/a .*not JSON"),
        ("q/a", b'{"version": 3}', "the job q/a .*Invalid value 3"),
        ("q", b'{"version": 1}', "missing"),
        ("@position", b'{"version": 1, "sequence": 1, "now": 5, "commands": 0, "links": 0}', "the position"),
    ],
)
def test_an_unreadable_entry_is_named(key: str, value: bytes, message: str) -> None:
    with pytest.raises(UnreadableState, match=message):
        restore([(key, value)], Partition(0), 1, RETENTION)


def test_retry_policies_survive_a_takeover() -> None:
    """The handler's policy is only in a deferred event, and the pin of a schedule only in its entry."""
    stored, now = StoredPartition(), Instant(0)

    def do(command: dict[str, object]) -> None:
        stored.events += events_of(decide(stored.state, parse_command(command), now, ()))
        stored.commit(now=now)

    do(enqueue("q/a"))
    do(claim("q", "w", policies={"work": {"max_attempts": 1}}))
    do(put_schedule("q/s", "0 0 * * *"))
    do(put_schedule("q/s", "0 0 * * *", retry={}))
    stored.restart()
    do(trigger("q/s", command_id="t"))
    assert stored.state.jobs["q/a"].retry.max_attempts == 1
    assert stored.state.jobs["q/s@trigger-t"].pinned_retry


def test_a_checkpoint_is_urgent_after_two_minutes_or_many_events() -> None:
    stored = StoredPartition()
    state = stored.state
    assert not state.dirty.is_urgent(Instant(1_000 * SECOND), Sequence(1_000_000))
    decide(state, parse_command(enqueue("q/a")), Instant(10 * SECOND), (0,))
    assert not state.dirty.is_urgent(Instant(130 * SECOND - 1), Sequence(199_999))
    assert state.dirty.is_urgent(Instant(130 * SECOND), Sequence(1))
    assert state.dirty.is_urgent(Instant(10 * SECOND), Sequence(200_000))


def test_a_line_keeps_its_order_after_a_takeover() -> None:
    stored = StoredPartition()
    run(stored, 0, *(enqueue(f"q/{key}", order_key="k") for key in "abc"))
    stored.changelog = dict(sorted(stored.changelog.items()))  # a restart reads them backwards
    stored.restart()
    run(stored, 1, claim("q", "w"), report("w", success("q/a")))
    states = [stored.state.jobs[JobId(f"q/{key}")].state for key in "abc"]
    assert states == [JobState.SUCCEEDED, JobState.SCHEDULED, JobState.AWAITING_PARENT]


def test_the_ends_of_waits_survive_a_takeover_although_they_have_no_event() -> None:
    stored, now = StoredPartition(), Instant(0)
    poll = {"type": "poll_steps", "job_id": "q/a", "worker_id": "w", "attempt": 1}
    for command in (enqueue("q/a"), claim("q", "w"), poll | {"wait_ends": {"k": "1970-01-01T00:00:07Z"}}):
        stored.events += events_of(decide(stored.state, parse_command(command), now, ()))
        stored.commit(now=now)
    stored.restart()
    assert stored.state.jobs["q/a"].wait_ends == {"k": 7 * SECOND}
