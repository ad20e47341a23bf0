"""Neither the memory of a partition nor one of its decisions grows with the payloads of its jobs."""

import gc
import tracemalloc
from contextlib import closing
from itertools import chain

import pytest
from tests.core.playing import (
    cancel,
    claim,
    dead,
    enqueue,
    lease,
    pause,
    report,
    requeue,
    resume,
    success,
    time_of,
)
from tests.core.stored import ArchivedPartition, StoredPartition, events_of

from tidelog.core.decide import decide, decide_rest, fire_timers, receive
from tidelog.core.decision import OutgoingReply
from tidelog.core.messages import ChildEnded, LinkParent, ParentEnded, ParentLinked
from tidelog.core.replay import START
from tidelog.core.state.retention import Retention
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.states import JobState
from tidelog_events.wire import derive

LARGE = "x" * 10_000
BUDGET = 160_000
"""Room for 15 large jobs. A part has room for one."""
IDS = [f"q/{number}" for number in range(40)]
DAY = 86_400


class _Partition(ArchivedPartition):
    now = START

    def do(self, command):
        """Decide a command, and commit and save all changes."""
        self.state.decision_bytes = BUDGET
        decision = decide(self.state, parse_command(command), self.now, (0,))
        self.commit()
        return decision

    def do_all(self, commands):
        for command in commands:
            decide(self.state, parse_command(command), self.now, (0,))
        self.commit()

    def timers(self, seconds=0):
        """Yield each decision of the timers that are due after some seconds."""
        self.now = Instant(self.now + seconds * SECOND)
        while (due := self.state.next_timer()) is not None and due <= self.now:
            self.state.decision_bytes = BUDGET
            decision = fire_timers(self.state, self.now)
            self.commit()
            yield decision

    def state_of(self, job_id):
        return self.state.jobs.load(job_id).state


@pytest.fixture
def partition(tmp_path):
    partition = _Partition(tmp_path / "store", Retention())
    yield partition
    partition.close()


def subjects(decision, kind):
    return [event.job_id for event in events_of(decision) if kind == event.TYPE]


def replies(decision):
    return [output.answer for output in decision.outputs if isinstance(output, OutgoingReply)]


def _plain(job_id):
    return [enqueue(job_id, payload=LARGE)]


def _asleep(job_id):
    step = {"type": "record_step", "worker_id": "w", **lease(job_id), "name": "step", "value": LARGE}
    sleep = lease(job_id, outcome="Returned", next_due=time_of(DAY), wait={"kind": "Sleep", "name": "nap"})
    return [enqueue(job_id), claim("q", "w"), step, report("w", sleep)]


def _behind_an_ended_parent(job_id):
    parent = job_id.replace("q", "p")
    return [
        enqueue(parent, payload=LARGE),
        enqueue(job_id, parents=[parent]),
        claim("p", "w"),
        report("w", success(parent)),
    ]


def _stopping_its_key(job_id):
    return [enqueue(job_id, payload=LARGE, order_key=job_id), claim("q", "w"), report("w", dead(job_id))]


def _bytes_per_job(partition, commands, prefix):
    """What a saved job keeps, and what it takes at the peak of a takeover."""

    def used():
        partition.commit()  # a thread may still refer to the entries of the last save
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    def add(numbers):
        partition.do_all(chain.from_iterable(commands(f"q/{prefix}{number}") for number in numbers))

    add(range(10))  # fills the caches of the decoders
    partition.restart()
    tracemalloc.start()
    try:
        before = used()
        for first in range(10, 310, 20):
            add(range(first, first + 20))
        kept = (used() - before) / 300
        tracemalloc.reset_peak()
        before = used()
        partition.restart()
        peak = (tracemalloc.get_traced_memory()[1] - before) / 300
    finally:
        tracemalloc.stop()
    assert len(partition.state.jobs) >= 310
    return kept, peak


@pytest.mark.parametrize(
    ("commands", "most"),
    [(_plain, 500), (_asleep, 500), (_behind_an_ended_parent, 1_500), (_stopping_its_key, 1_500)],
)
def test_a_saved_job_takes_little_memory_even_during_a_takeover(tmp_path, commands, most):
    # The whole process is traced. What the jobs take shows in both measurements, but not what another thread
    # allocates meanwhile, or a table of the interpreter that happens to grow.
    measured = []
    for prefix in "ab":  # with the same ids, a cache would fill only once
        with closing(_Partition(tmp_path / prefix, Retention())) as partition:
            measured.append(_bytes_per_job(partition, commands, prefix))
    kept, peak = map(min, *measured, strict=True)
    assert kept < most
    assert peak < 2 * most


def wide(partition, **fields):
    partition.do_all(
        [enqueue("q/parent"), *(enqueue(one, parents=["q/parent"], payload=LARGE, **fields) for one in IDS)]
    )


def deep(partition):
    parents = ["q/parent", *IDS]
    links = (enqueue(one, parents=[parent], payload=LARGE) for one, parent in zip(IDS, parents, strict=False))
    partition.do_all([enqueue("q/parent"), *links])


@pytest.mark.parametrize("has_takeovers", [False, True])
@pytest.mark.parametrize("family", [wide, deep])
def test_a_large_cascade_continues_in_order_with_the_timers(partition, family, has_takeovers):
    family(partition)
    parts = [subjects(partition.do(cancel("q/parent")), "cancelled")]
    for _ in IDS:
        if has_takeovers:
            partition.restart()
        if (decision := next(partition.timers(), None)) is not None:
            parts.append(subjects(decision, "cancelled"))
    assert list(chain.from_iterable(parts)) == ["q/parent", *IDS]
    assert [len(part) for part in parts] == [16, *[1] * 25]
    assert not partition.state.jobs


def test_a_small_cascade_is_one_decision_while_a_large_one_continues(partition):
    wide(partition)
    partition.do_all([enqueue("r/parent"), enqueue("r/child", parents=["r/parent"])])
    partition.do(cancel("q/parent"))
    assert subjects(partition.do(cancel("r/parent")), "cancelled") == ["r/parent", "r/child"]


def test_a_batch_counts_each_member_that_a_cut_cascade_ends(partition):
    partition.do(enqueue("q/batch", batch=True, mode="OnAnyTerminal"))
    wide(partition, member_of="q/batch")
    partition.do({"type": "close_batch", "job_id": "q/batch"})
    partition.do(cancel("q/parent"))
    partition.restart()
    list(partition.timers())
    batch = partition.state.jobs.load("q/batch")
    assert (batch.state, batch.batch.cancelled) == (JobState.SCHEDULED, len(IDS))


@pytest.mark.parametrize("has_takeover", [False, True])
def test_the_remaining_dependents_of_a_requeued_parent_wait_for_its_next_end(partition, has_takeover):
    wide(partition)
    partition.do(claim("q", "w"))
    cancelled = subjects(partition.do(report("w", dead("q/parent"))), "cancelled")
    partition.do(requeue("q/parent"))
    if has_takeover:
        partition.restart()
    assert not any(map(events_of, partition.timers()))
    partition.do(claim("q", "w"))
    decisions = [partition.do(report("w", success("q/parent"))), *partition.timers()]
    assert cancelled + [one for each in decisions for one in subjects(each, "released")] == IDS


def test_a_cascade_ends_if_its_parent_is_purged_and_the_id_is_used_again(partition):
    wide(partition)
    partition.do(cancel("q/parent"))
    partition.do_all([*map(cancel, IDS), {"type": "purge", "job_id": "q/parent"}])
    partition.do_all(
        [{"type": "purge", "job_id": IDS[-1]}, enqueue("q/parent"), enqueue(IDS[-1], parents=["q/parent"])]
    )
    list(partition.timers())
    assert partition.state_of(IDS[-1]) is JobState.AWAITING_PARENT


def test_many_dependents_in_other_partitions_are_told_in_parts(partition):
    partition.do(enqueue("q/parent"))
    children = [f"elsewhere/{number}" for number in range(400)]
    for number, child in enumerate(children):
        link = LinkParent(child_id=child, child_partition=1, pending_number=number, parent_id="q/parent")
        receive(partition.state, link, partition.now)
    parts = [partition.do(cancel("q/parent")).messages]
    partition.restart()
    parts += [decision.messages for decision in partition.timers()]
    assert max(map(len, parts)) < 160
    assert [(type(each), each.child_id) for part in parts for each in part] == [
        (ParentEnded, one) for one in children
    ]


@pytest.mark.parametrize(
    ("fields", "command", "event"),
    [
        ({"deadline": time_of(5)}, pause("q"), "cancelled"),
        ({"signal": {"timeout_seconds": 5}}, pause("q"), "dead_lettered"),
        ({}, claim("q", "w", max_jobs=40, lease_seconds=5), "lease_expired"),
    ],
)
def test_timers_that_are_due_together_fire_in_parts(partition, fields, command, event):
    partition.do_all([*(enqueue(one, payload=LARGE, **fields) for one in IDS), command])
    assert [subjects(decision, event) for decision in partition.timers(5)] == [[one] for one in IDS]


def test_large_jobs_are_purged_in_parts(partition):
    partition.do_all([*(enqueue(one, payload=LARGE) for one in IDS), *map(cancel, IDS)])
    parts = [subjects(decision, "purged") for decision in partition.timers(2 * DAY)]
    assert (sorted(chain.from_iterable(parts)), max(map(len, parts))) == (sorted(IDS), 1)


def test_a_signal_reaches_fewer_large_jobs_and_says_that_more_wait(partition):
    partition.do_all(enqueue(one, payload=LARGE, signal={"key": "go"}) for one in IDS)
    answers = [replies(partition.do({"type": "signal", "queue": "q", "key": "go"}))[0] for _ in range(3)]
    assert [(each.count, each.more) for each in answers] == [(15, True), (15, True), (10, None)]


def test_a_claim_gets_fewer_large_jobs_and_learns_that_more_are_due(partition):
    partition.do_all(enqueue(one, payload=LARGE) for one in IDS)
    [answer] = replies(partition.do(claim("q", "w", max_jobs=40)))
    assert (len(answer.jobs), answer.more_due) == (15, True)


def test_many_parked_claims_are_served_in_parts_and_in_order(partition):
    claims = (claim("q", f"w{number}", wait_seconds=30) for number in range(40))
    partition.do_all([pause("q"), *(enqueue(one, payload=LARGE) for one in IDS), *claims])
    parts = [events_of(each) for each in (partition.do(resume("q")), *partition.timers())]
    leases = [[(one.job_id, one.worker_id) for one in part if one.TYPE == "leased"] for part in parts]
    assert leases == [[(f"q/{number}", f"w{number}")] for number in range(40)]


def test_a_watch_that_is_left_for_the_next_part_counts_as_told_only_once(partition):
    watches = (claim("r", f"w{number}", wait_seconds=30, watch=True) for number in range(20))
    jobs = (enqueue(one, payload=LARGE, due_time=time_of(1)) for one in ("q/1", "r/1"))
    partition.do_all([claim("q", "w", wait_seconds=30), *watches, *jobs])
    assert [len(replies(each)) for each in partition.timers(1)] == [1, 1]
    assert sum(len(replies(each)) for each in partition.timers(1)) == 4


def test_a_large_report_is_applied_in_parts_and_has_one_reply(partition):
    partition.do_all([*(enqueue(one, payload=LARGE) for one in IDS), claim("q", "w", max_jobs=40)])
    parts = [partition.do(report("w", *map(success, IDS), success("q/unknown")))]
    while parts[-1].rest is not None:
        parts.append(decide_rest(parts[-1]))
    assert [subjects(part, "succeeded") for part in parts] == [*([one] for one in IDS), []]
    [answer] = chain.from_iterable(map(replies, parts))
    assert answer.results == (*["Applied"] * 40, "StaleLease")


def test_large_callers_learn_through_the_log_that_many_children_have_ended(partition):
    for one in IDS:
        child = {"job_id": f"c/{one[2:]}", "wire_name": "work", "deadline": time_of(5)}
        call = {"type": "record_step", "worker_id": "w", "name": "call#1:c", "kind": "Call", "value": child}
        partition.do_all([enqueue(one, payload=LARGE * 3), claim("q", "w"), {**call, **lease(one)}])
    decisions = list(partition.timers(5))
    assert max(len(subjects(each, "step_recorded")) for each in decisions) <= 5
    messages = [message for each in decisions for message in each.messages]
    assert {type(message) for message in messages} == {ChildEnded}
    decisions += [receive(partition.state, message, partition.now) for message in messages]
    assert sorted(one for each in decisions for one in subjects(each, "step_recorded")) == sorted(IDS)


@pytest.mark.parametrize("has_takeovers", [False, True])
@pytest.mark.parametrize("result", ["Ok", "UnknownParent"])
def test_enqueues_that_waited_for_a_pending_parent_are_decided_in_parts(result, has_takeovers):
    stored = StoredPartition(partition_of("q", 2), 2)
    remote = next(f"{queue}/a" for queue in "abcdef" if not stored.state.owns(f"{queue}/a"))
    commands = [enqueue(one, parents=["q/parent"], payload=LARGE, command_id=one) for one in IDS]
    [link] = decide(stored.state, parse_command(enqueue("q/parent", parents=[remote])), START, (0,)).messages
    for command in commands:
        decide(stored.state, parse_command(command), START, (0,))
    stored.state.decision_bytes, parts, now = BUDGET, [], Instant(START + 30 * SECOND)
    if result == "Ok":
        linked = derive(ParentLinked, link, state=JobState.SUCCEEDED, parent_sequence=0)
        parts.append(receive(stored.state, linked, START))
    while stored.state.pending.keys() - {"q/parent"}:
        assert stored.state.next_timer() <= now
        parts.append(fire_timers(stored.state, now))
        stored.commit()
        if has_takeovers:
            stored.restart().state.decision_bytes = BUDGET
    answers = [[(one.command_id, one.result) for one in replies(part) if one.command_id] for part in parts]
    assert list(chain.from_iterable(answers)) == [(one, result) for one in IDS]
    assert max(map(len, answers)) == 8
