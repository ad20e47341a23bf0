"""What keys cost in a queue with fair turns and a rate for each key."""

import gc
import sys

from tests.core import playing
from tests.core.stored import StoredPartition, events_without_roster

from tidelog.core.changelog import take_changes
from tidelog.core.decide import decide, fire_timers
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command


def run_a_job_of_each(partition, tenants, now):
    """Returns how many Python functions one of the claims has called."""

    def do(command):
        return events_without_roster(
            decide(partition.state, parse_command(command), now, (partition.state.sequence,))
        )

    for tenant in range(tenants):
        do(playing.enqueue(f"q/{now}-{tenant}", concurrency_key=str(tenant)))
    leased, calls = do(playing.claim("q", "w")), []
    gc.disable()  # finalizers of other tests' objects would be counted
    sys.setprofile(lambda *event: calls.append(event))
    try:
        leased += do(playing.claim("q", "w"))
    finally:
        sys.setprofile(None)
        gc.enable()
    leased += do(playing.claim("q", "w", max_jobs=500))
    do(playing.report("w", *(playing.success(event.job_id, 1) for event in leased)))
    assert len(leased) == tenants
    return len(calls)


def test_a_grant_visits_no_other_keys_and_idle_keys_leave_nothing_behind():
    partition = StoredPartition()
    for fields in ({"type": "set_fairness", "fair": True}, {"type": "set_key_rate_limit", "limit": 1}):
        decide(partition.state, parse_command({**fields, "queue": "q"}), Instant(0), ())
    few = run_a_job_of_each(partition, 5, Instant(0))
    fire_timers(partition.state, Instant(SECOND))  # both runs begin without buckets
    assert run_a_job_of_each(partition, 500, Instant(SECOND)) <= few + 10

    partition.commit()
    assert len(partition.restart().state.key_buckets) == 500
    fire_timers(partition.state, Instant(SECOND))  # the roster continues
    assert partition.state.next_timer() == 2 * SECOND
    fire_timers(partition.state, Instant(2 * SECOND))
    partition.commit()
    assert {key for key in partition.changelog if not key.startswith("q/")} == {"q", "~@w", "@position"}


def test_only_the_keys_that_were_idle_for_the_shortest_time_are_remembered(monkeypatch):
    monkeypatch.setattr("tidelog.core.state.turns._MAX_IDLE_KEYS", 1)
    script = playing.Script()
    script.do(0, {"type": "set_fairness", "queue": "q", "fair": True})
    script.do_all(0, [playing.enqueue(f"q/{key}1", concurrency_key=key) for key in "abc"])
    script.do(0, playing.claim("q", "w", max_jobs=3))
    script.do(1, playing.report("w", playing.success("q/b1"), playing.success("q/a1")))
    script.do_all(2, [playing.enqueue(f"q/{key}2", concurrency_key=key) for key in "abd"])
    assert script.do(2, playing.claim("q", "w", max_jobs=3)).granted == ["q/b2", "q/d2", "q/a2"]


def test_cancelled_jobs_do_not_pile_up_behind_one_that_waits():
    partition = StoredPartition()

    def do(command):
        return events_without_roster(decide(partition.state, parse_command(command), Instant(0), ()))

    do({"type": "set_fairness", "queue": "q", "fair": True})
    do(playing.enqueue("q/first"))
    for number in range(300):
        do(playing.enqueue(f"q/{number}", unique_key="u", on_conflict="Replace"))
    (lane,) = partition.state.queue("q").turns._lanes.values()  # noqa: SLF001
    assert len(lane.due) < 100
    assert [event.job_id for event in do(playing.claim("q", "w", max_jobs=9))] == ["q/first", "q/299"]


def test_an_idle_key_saves_up_no_turns():
    state = StoredPartition().state

    def do(command):
        return events_without_roster(decide(state, parse_command(command), Instant(0), ()))

    def add(key, count):
        for _ in range(count):
            do(playing.enqueue(f"q/{key}-{state.sequence}", concurrency_key=key))

    def next_key():
        (lease,) = do(playing.claim("q", "w"))
        do(playing.report("w", playing.success(lease.job_id)))
        return lease.job_id[2]

    do({"type": "set_key", "queue": "q", "concurrency_key": "premium", "weight": 3})
    add("a", 1)
    add("b", 40)
    assert [next_key() for _ in range(20)].count("a") == 1
    add("a", 10)
    assert [next_key() for _ in range(8)].count("a") <= 5


def test_a_job_behind_a_long_backlog_is_written_at_once(monkeypatch):
    monkeypatch.setattr("tidelog.core.state.checkpoint._MAX_EVENTS", 6)
    state = StoredPartition().state
    decide(state, parse_command({"type": "set_fairness", "queue": "q", "fair": True}), Instant(0), ())
    for number in range(4):
        decide(state, parse_command(playing.enqueue(f"q/{number}")), Instant(0), ())
    assert {change.key for change in take_changes(state)} == {"q", "q/3"}


def test_full_buckets_are_forgotten_in_portions():
    partition = StoredPartition()
    rate = {"type": "set_key_rate_limit", "limit": 1, "queue": "q"}
    decide(partition.state, parse_command(rate), Instant(0), ())
    run_a_job_of_each(partition, 5, Instant(0))
    fire_timers(partition.state, Instant(SECOND), limit=2)
    assert (len(partition.state.key_buckets), partition.state.next_timer()) == (3, SECOND)


def test_the_rate_of_a_key_holds_after_a_takeover():
    partition = StoredPartition()

    def do(command, now=0):
        return events_without_roster(decide(partition.state, parse_command(command), Instant(now), ()))

    do({"type": "set_key_rate_limit", "limit": 1, "queue": "q"})
    for key in "ab":
        do(playing.enqueue(f"q/{key}", concurrency_key="k"))
    assert len(do(playing.claim("q", "w", max_jobs=2))) == 1
    partition.commit()
    partition.restart()
    assert do(playing.claim("q", "w")) == []
    assert [event.job_id for event in do(playing.claim("q", "w"), SECOND)] == ["q/b"]
